//! IKE SAs between IKE_SA_INIT and the end of IKE_AUTH: in the owner's memory only, bounded, and gone after 30 s.
//!
//! Strangers can make entries here, so nothing of it is ever written to the log (I11), and nobody's take the room of all
//! others: one place has a part of the table, and when that is full the oldest of the most crowded place gives way (RFC 8019).
//! A retransmitted IKE_SA_INIT is known by the hash of the whole message and its sender (CL-26).

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crypto::cipher::{OpenKey, SealKey};
use crypto::kex::Group;

use crate::datagram::Datagram;
use crate::limits;
use crate::record::{IkeKeys, IkeSuite, Path};
use crate::types::{MessageId, Millis, Spi};
use crate::wire::{HashId, Header, NotifyType, Payloads};

use crate::ike::authentication::PeerAuthenticated;
use crate::ike::eap::radius::Pending;
use crate::ike::eap::{Eap, Stage};
use crate::ike::keys::{IntAuth, Nonces};

/// All that IKE_AUTH needs of the exchange before it.
pub(in crate::ike) struct HalfOpen {
    pub spi: Spi,
    pub peer_spi: Spi,
    pub path: Path,
    pub suite: IkeSuite,
    pub keys: IkeKeys,
    pub seal: SealKey,
    pub open: OpenKey,
    /// The peer's last IKE_SA_INIT request and our reply: both are authenticated in IKE_AUTH.
    pub request: Vec<u8>,
    pub reply: Vec<u8>,
    pub nonce_i: Vec<u8>,
    pub nonce_r: Vec<u8>,
    pub int_auth: IntAuth,
    pub created: Millis,
    pub announced: Announced,
    /// The length of the longest fragment of the peer's IKE_AUTH, where it came in some.
    pub longest: Option<usize>,
    pub busy: bool,
    /// A RADIUS server is asked.
    pub pending: Option<Box<Pending>>,
    /// What is on its way through the log.
    pub decided: Option<Box<Decided>>,
    pub progress: Progress,
}

/// The IKE_AUTH of a peer that is who it says. Proofs cost more than all that is left to be decided, so they are kept until
/// that counts.
pub(in crate::ike) struct Decided {
    pub header: Header,
    /// Where it came from; its octets are not needed any more.
    pub datagram: Datagram,
    /// What it asked for.
    pub payloads: Payloads,
    pub connection: String,
    /// What it is told of us.
    pub proof: Payloads,
    pub peer: PeerAuthenticated,
    /// How often it was decided anew.
    pub anew: u32,
}

impl Decided {
    pub fn new(
        header: &Header,
        datagram: &Datagram,
        payloads: Payloads,
        (connection, proof): (String, Payloads),
        peer: PeerAuthenticated,
    ) -> Decided {
        let datagram = datagram.reply(Vec::new());
        Decided { header: *header, datagram, payloads, connection, proof, peer, anew: 0 }
    }
}

impl HalfOpen {
    /// The additional key exchange that is to come next; `None`: the next request is IKE_AUTH.
    pub fn next_group(&self) -> Option<Group> {
        let done = self.progress.expected.0.checked_sub(Progress::FIRST.0)?;
        self.suite.additional.groups().nth(usize::try_from(done).ok()?)
    }

    pub fn nonces(&self) -> Nonces<'_> {
        Nonces { initiator: &self.nonce_i, responder: &self.nonce_r }
    }
}

/// How far the exchanges behind IKE_SA_INIT have come: further key exchanges and EAP take several requests.
#[derive(Debug)]
pub(in crate::ike) struct Progress {
    pub expected: MessageId,
    /// The answer to the request before: its retransmissions get the same octets.
    pub answer: Option<Vec<u8>>,
    /// It has failed: nothing is expected any more.
    pub over: bool,
    pub eap: Option<Eap>,
}

impl Progress {
    /// IKE_SA_INIT has the message ID 0.
    pub const FIRST: MessageId = MessageId(1);

    /// Octets of TLS in it.
    fn tls_len(&self) -> usize {
        match &self.eap {
            Some(Eap { stage: Stage::Tls(talk), .. }) => talk.len(),
            _ => 0,
        }
    }
}

impl Default for Progress {
    fn default() -> Progress {
        Progress { expected: Progress::FIRST, answer: None, over: false, eap: None }
    }
}

/// What the peer told in IKE_SA_INIT that it can do.
//= IK-29
#[derive(Clone, Debug, Default)]
pub(in crate::ike) struct Announced {
    /// It takes messages in fragments (RFC 7383).
    pub fragmentation: bool,
    /// It knows IKE_INTERMEDIATE (RFC 9242).
    pub intermediate: bool,
    /// It can mix a post-quantum pre-shared key into the keys (RFC 8784).
    pub ppk: bool,
    /// What it verifies digital signatures with (RFC 7427); empty: it knows the old methods only.
    pub hashes: Vec<HashId>,
}

impl Announced {
    pub fn of(payloads: &Payloads) -> Announced {
        let hashes = payloads.notify(NotifyType::SIGNATURE_HASH_ALGORITHMS);
        Announced {
            fragmentation: payloads.has_notify(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED),
            intermediate: payloads.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED),
            ppk: payloads.has_notify(NotifyType::USE_PPK),
            hashes: hashes.map(|notify| notify.hashes().collect()).unwrap_or_default(),
        }
    }
}

/// All addresses that one host may have.
fn place(peer: SocketAddr) -> IpAddr {
    match peer.ip().to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !u128::from(u64::MAX)).into(),
        ip => ip,
    }
}

/// Who sent which IKE_SA_INIT: source address and hash of the message.
pub(in crate::ike) type InitKey = (SocketAddr, [u8; 32]);

#[derive(Default)]
pub(in crate::ike) struct HalfOpenTable {
    by_spi: HashMap<Spi, (HalfOpen, InitKey)>,
    by_init: HashMap<InitKey, Spi>,
    by_age: BTreeMap<(Millis, Spi), ()>,
    /// Not told to the standby yet.
    fresh: Vec<Spi>,
}

impl HalfOpenTable {
    pub fn len(&self) -> usize {
        self.by_spi.len()
    }

    /// True from where on a cookie is asked for.
    pub fn under_load(&self) -> bool {
        self.len() >= limits::HALF_OPEN_BEFORE_COOKIE
    }

    /// One that a peer has just made. Under load the standby is spared: it could not keep up with strangers either.
    pub fn make(&mut self, key: InitKey, half_open: HalfOpen) {
        self.changed(half_open.spi);
        self.insert(key, half_open);
    }

    /// One that has changed in a way that the standby should know.
    pub fn changed(&mut self, spi: Spi) {
        if !self.under_load() {
            self.fresh.push(spi);
        }
    }

    /// Those made or changed since the last call that are still there.
    pub fn take_fresh(&mut self) -> Vec<Spi> {
        let fresh = std::mem::take(&mut self.fresh);
        fresh.into_iter().filter(|&spi| self.contains(spi)).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &HalfOpen> {
        self.by_spi.values().map(|(half_open, _)| half_open)
    }

    pub fn get(&self, spi: Spi) -> Option<&HalfOpen> {
        self.by_spi.get(&spi).map(|(half_open, _)| half_open)
    }

    /// Whether one more from there may begin, which costs a key exchange.
    //= EX-14
    pub fn has_room(&self, peer: SocketAddr, now: Millis) -> bool {
        let settled = |oldest: &HalfOpen| now.since(oldest.created) >= limits::HALF_OPEN_CHANCE_MS;
        self.len() < limits::HALF_OPEN_PER_PLACE
            || self.crowds().get(&place(peer)).is_none_or(|crowd| {
                crowd.len() < limits::HALF_OPEN_PER_PLACE || crowd.first().is_some_and(|it| settled(it))
            })
    }

    /// Who has to go for one more from there.
    //= EX-14
    fn gives_way(&self, peer: SocketAddr) -> Option<Spi> {
        let mut crowds = self.crowds();
        let own = crowds.remove(&place(peer)).unwrap_or_default();
        let crowd = if own.len() >= limits::HALF_OPEN_PER_PLACE {
            own
        } else if self.len() >= limits::HALF_OPEN_PER_SEGMENT {
            crowds.into_values().chain([own]).max_by_key(Vec::len)?
        } else {
            return None;
        };
        crowd.iter().find(|half_open| !half_open.busy).map(|half_open| half_open.spi)
    }

    /// By place, the oldest first.
    fn crowds(&self) -> BTreeMap<IpAddr, Vec<&HalfOpen>> {
        let mut crowds: BTreeMap<IpAddr, Vec<&HalfOpen>> = BTreeMap::new();
        for half_open in self.by_age.keys().filter_map(|&(_, spi)| self.get(spi)) {
            crowds.entry(place(half_open.path.peer)).or_default().push(half_open);
        }
        crowds
    }

    pub fn insert(&mut self, key: InitKey, half_open: HalfOpen) {
        if self.len() >= limits::HALF_OPEN_PER_PLACE
            && let Some(oldest) = self.gives_way(half_open.path.peer)
        {
            self.remove(oldest);
        }
        let spi = half_open.spi;
        self.by_init.insert(key, spi);
        self.by_age.insert((half_open.created, spi), ());
        self.by_spi.insert(spi, (half_open, key));
    }

    /// The oldest handshakes in TLS give way to that of `spi` where all together have become too long.
    //= TL-4
    pub fn make_room(&mut self, spi: Spi) {
        let mut taken: usize = self.iter().map(|half_open| half_open.progress.tls_len()).sum();
        while taken > limits::EAP_TLS_PER_SEGMENT {
            let mut by_age =
                self.by_age.keys().map(|&(_, spi)| (spi, self.by_spi[&spi].0.progress.tls_len()));
            let Some((oldest, len)) = by_age.find(|&(it, len)| it != spi && len > 0) else { return };
            self.remove(oldest);
            taken -= len;
        }
    }

    pub fn get_mut(&mut self, spi: Spi) -> Option<&mut HalfOpen> {
        self.by_spi.get_mut(&spi).map(|(half_open, _)| half_open)
    }

    pub fn contains(&self, spi: Spi) -> bool {
        self.by_spi.contains_key(&spi)
    }

    /// The one that this very request has made.
    pub fn made_by(&self, key: &InitKey) -> Option<&HalfOpen> {
        self.by_init.get(key).and_then(|spi| self.by_spi.get(spi)).map(|(half_open, _)| half_open)
    }

    pub fn remove(&mut self, spi: Spi) -> Option<HalfOpen> {
        let (half_open, key) = self.by_spi.remove(&spi)?;
        self.by_init.remove(&key);
        self.by_age.remove(&(half_open.created, spi));
        Some(half_open)
    }

    /// The decision is over; what it answered, for who wants to decide it anew.
    pub fn free(&mut self, spi: Spi) -> Option<Box<Decided>> {
        let half_open = self.get_mut(spi)?;
        half_open.busy = false;
        half_open.decided.take()
    }

    pub fn expire(&mut self, now: Millis) {
        while let Some((&(created, spi), ())) = self.by_age.first_key_value() {
            let half_open = &self.by_spi[&spi].0;
            if now.since(created) < limits::HALF_OPEN_MS || half_open.busy {
                break;
            }
            self.remove(spi);
        }
    }

    pub fn next_expiry(&self) -> Option<Millis> {
        let (&(created, spi), ()) = self.by_age.first_key_value()?;
        (!self.by_spi[&spi].0.busy).then(|| created.after(limits::HALF_OPEN_MS))
    }
}
