//! IKE SAs between IKE_SA_INIT and the end of IKE_AUTH. They are held in memory only, are bounded, and expire after 30
//! s, not counting the time for which they wait for a RADIUS server.
//!
//! Unauthenticated peers create these entries, so they are never written to the log (I11). Each source (an IPv4 address
//! or an IPv6 /64) has a quota here, besides that of the node (`quotas`). A full table evicts the oldest entry of the source with the most entries (RFC
//! 8019). A retransmitted IKE_SA_INIT is recognized by its sender and the hash of the whole message (CL-26).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use crypto::cipher::{OpenKey, SealKey};
use crypto::kex::Group;

use crate::datagram::Datagram;
use crate::limits;
use crate::rate::{Bucket, source_prefix};
use crate::record::{IkeKeys, IkeSuite, Path};
use crate::types::{MessageId, Millis, Spi};
use crate::wire::{HashId, Header, NotifyType, Payloads};

use crate::ike::authentication::PeerAuthenticated;
use crate::ike::diagnosis::abandoned::Trace;
use crate::ike::eap::guess::Guess;
use crate::ike::eap::radius::Pending;
use crate::ike::eap::{Eap, Stage};
use crate::ike::keys::{IntAuth, Nonces};
use crate::ike::quotas::Permit;

/// The state that IKE_AUTH needs from the preceding exchanges.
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
    /// Added to the lifetime for RADIUS queries. Changed only by `HalfOpenTable::extend`.
    pub extension_ms: u64,
    pub announced: Announced,
    /// The length of the longest fragment of the peer's IKE_AUTH, if it was fragmented.
    pub longest: Option<usize>,
    pub busy: bool,
    /// The request that is waiting for a RADIUS server.
    pub pending: Option<Box<Pending>>,
    /// The IKE_AUTH request whose change is being committed.
    pub verified: Option<Box<VerifiedAuth>>,
    pub progress: Progress,
    pub trace: Trace,
    pub guess: Guess,
    pub permit: Permit,
    /// The repeated responses, and how many of them went to another address than that of `path`.
    pub resent: Bucket,
    pub resent_to_unproven: u8,
}

/// An authenticated IKE_AUTH request. It is kept until its change is committed, so that a retry does not repeat the
/// expensive authentication.
pub(in crate::ike) struct VerifiedAuth {
    pub header: Header,
    /// The addresses of the request, without its content.
    pub datagram: Datagram,
    /// The request's payloads.
    pub payloads: Payloads,
    pub connection: String,
    /// The payloads that authenticate us to the peer.
    pub auth_payloads: Payloads,
    pub peer: PeerAuthenticated,
    /// How often the decision was retried after an address conflict.
    pub retries: u32,
}

impl VerifiedAuth {
    pub fn new(
        header: &Header,
        datagram: &Datagram,
        payloads: Payloads,
        (connection, auth_payloads): (String, Payloads),
        peer: PeerAuthenticated,
    ) -> VerifiedAuth {
        let datagram = datagram.reply(Vec::new());
        VerifiedAuth { header: *header, datagram, payloads, connection, auth_payloads, peer, retries: 0 }
    }
}

impl HalfOpen {
    /// Returns the group of the next additional key exchange, or `None` if IKE_AUTH is next.
    pub fn next_group(&self) -> Option<Group> {
        let done = self.progress.expected.0.checked_sub(Progress::FIRST.0)?;
        self.suite.additional.groups().nth(usize::try_from(done).ok()?)
    }

    /// Returns the sender to report for `request`. Only the address of IKE_SA_INIT is proven; any other may be forged.
    pub fn reported_peer(&self, request: &Datagram) -> SocketAddr {
        if request.peer.ip() == self.path.peer.ip() { request.peer } else { self.path.peer }
    }

    fn expiry(&self) -> Millis {
        self.created.after(lifetime_ms(self.extension_ms))
    }

    pub fn nonces(&self) -> Nonces<'_> {
        Nonces { initiator: &self.nonce_i, responder: &self.nonce_r }
    }
}

/// Returns the lifetime of a half-open SA with this extension.
pub(in crate::ike) fn lifetime_ms(extension_ms: u64) -> u64 {
    limits::HALF_OPEN_MS.saturating_add(extension_ms).min(limits::HALF_OPEN_MS_MAX)
}

/// Progress after IKE_SA_INIT. Additional key exchanges and EAP take several requests.
#[derive(Debug)]
pub(in crate::ike) struct Progress {
    pub expected: MessageId,
    /// The response to the previous request, kept for retransmission.
    pub last_response: Option<Vec<u8>>,
    /// The attempt has failed, and no further request is expected.
    pub failed: bool,
    pub eap: Option<Eap>,
}

impl Progress {
    /// IKE_SA_INIT has the message ID 0.
    pub const FIRST: MessageId = MessageId(1);

    /// Returns the bytes of EAP-TLS data held.
    fn tls_len(&self) -> usize {
        match &self.eap {
            Some(Eap { stage: Stage::Tls(session), .. }) => session.len(),
            _ => 0,
        }
    }
}

impl Default for Progress {
    fn default() -> Progress {
        Progress { expected: Progress::FIRST, last_response: None, failed: false, eap: None }
    }
}

/// The capabilities that the peer announced in IKE_SA_INIT.
//= IK-29
#[derive(Clone, Debug, Default)]
pub(in crate::ike) struct Announced {
    /// IKE fragmentation (RFC 7383).
    pub fragmentation: bool,
    /// IKE_INTERMEDIATE (RFC 9242).
    pub intermediate: bool,
    /// Post-quantum pre-shared keys (RFC 8784).
    pub ppk: bool,
    /// Redirects (RFC 5685).
    pub redirect: bool,
    /// Hash algorithms for digital signatures (RFC 7427). If empty, only the older methods are supported.
    pub hashes: Vec<HashId>,
}

impl Announced {
    pub fn of(payloads: &Payloads) -> Announced {
        let hashes = payloads.notify(NotifyType::SIGNATURE_HASH_ALGORITHMS);
        Announced {
            fragmentation: payloads.has_notify(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED),
            intermediate: payloads.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED),
            ppk: payloads.has_notify(NotifyType::USE_PPK),
            redirect: super::redirect::is_supported(payloads),
            hashes: hashes.map(|notify| notify.hashes().collect()).unwrap_or_default(),
        }
    }
}

/// Identifies an IKE_SA_INIT request by its source address and hash.
pub(in crate::ike) type InitKey = (SocketAddr, [u8; 32]);

#[derive(Default)]
pub(in crate::ike) struct HalfOpenTable {
    by_spi: HashMap<Spi, (HalfOpen, InitKey)>,
    by_init: HashMap<InitKey, Spi>,
    by_age: BTreeMap<(Millis, Spi), ()>,
    by_expiry: BTreeSet<(Millis, Spi)>,
    /// Entries not yet sent to the standby.
    unsynced: Vec<Spi>,
}

impl HalfOpenTable {
    pub fn len(&self) -> usize {
        self.by_spi.len()
    }

    /// Returns true if cookies are required.
    pub fn under_load(&self) -> bool {
        self.len() >= limits::HALF_OPEN_BEFORE_COOKIE
    }

    /// Inserts a new entry and marks it for the standby.
    pub fn create(&mut self, key: InitKey, half_open: HalfOpen) {
        self.changed(half_open.spi);
        self.insert(key, half_open);
    }

    /// Marks an entry for the standby, except under load: the standby could not keep up with a flood either.
    pub fn changed(&mut self, spi: Spi) {
        if !self.under_load() {
            self.unsynced.push(spi);
        }
    }

    /// Returns the entries created or changed since the last call that still exist.
    pub fn take_unsynced(&mut self) -> Vec<Spi> {
        let fresh = std::mem::take(&mut self.unsynced);
        fresh.into_iter().filter(|&spi| self.contains(spi)).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &HalfOpen> {
        self.by_spi.values().map(|(half_open, _)| half_open)
    }

    pub fn get(&self, spi: Spi) -> Option<&HalfOpen> {
        self.by_spi.get(&spi).map(|(half_open, _)| half_open)
    }

    /// Returns true if `peer` may create another half-open SA, which costs a key exchange.
    //= EX-14
    pub fn has_room(&self, peer: SocketAddr, now: Millis) -> bool {
        let settled = |oldest: &HalfOpen| now.since(oldest.created) >= limits::HALF_OPEN_MIN_AGE_MS;
        self.len() < limits::HALF_OPEN_PER_SOURCE
            || self.by_source().get(&source_prefix(peer.ip())).is_none_or(|entries| {
                entries.len() < limits::HALF_OPEN_PER_SOURCE || entries.first().is_some_and(|it| settled(it))
            })
    }

    /// Selects the entry to evict for a new one from `peer`.
    //= EX-14
    fn eviction_candidate(&self, peer: SocketAddr) -> Option<Spi> {
        let mut sources = self.by_source();
        let own = sources.remove(&source_prefix(peer.ip())).unwrap_or_default();
        let entries = if own.len() >= limits::HALF_OPEN_PER_SOURCE {
            own
        } else if self.len() >= limits::HALF_OPEN_PER_SEGMENT {
            sources.into_values().chain([own]).max_by_key(Vec::len)?
        } else {
            return None;
        };
        entries.iter().find(|half_open| !half_open.busy).map(|half_open| half_open.spi)
    }

    /// Groups the entries by source, oldest first.
    fn by_source(&self) -> BTreeMap<IpAddr, Vec<&HalfOpen>> {
        let mut sources: BTreeMap<IpAddr, Vec<&HalfOpen>> = BTreeMap::new();
        for half_open in self.by_age.keys().filter_map(|&(_, spi)| self.get(spi)) {
            sources.entry(source_prefix(half_open.path.peer.ip())).or_default().push(half_open);
        }
        sources
    }

    pub fn insert(&mut self, key: InitKey, half_open: HalfOpen) {
        if self.len() >= limits::HALF_OPEN_PER_SOURCE
            && let Some(oldest) = self.eviction_candidate(half_open.path.peer)
        {
            self.remove(oldest);
        }
        let spi = half_open.spi;
        self.by_init.insert(key, spi);
        self.by_age.insert((half_open.created, spi), ());
        self.by_expiry.insert((half_open.expiry(), spi));
        self.by_spi.insert(spi, (half_open, key));
    }

    /// Sets the extension of an entry's lifetime. The entry still counts towards the quotas and can be evicted.
    pub fn extend(&mut self, spi: Spi, extension_ms: u64) {
        let Some((half_open, _)) = self.by_spi.get_mut(&spi) else { return };
        self.by_expiry.remove(&(half_open.expiry(), spi));
        half_open.extension_ms = extension_ms;
        self.by_expiry.insert((half_open.expiry(), spi));
    }

    /// Evicts EAP-TLS handshakes other than that of `spi` while their total size exceeds the limit: the oldest of the
    /// source that holds the most.
    //= TL-4
    pub fn enforce_tls_limit(&mut self, spi: Spi) {
        let len = |half_open: &HalfOpen| half_open.progress.tls_len();
        while self.iter().map(len).sum::<usize>() > limits::EAP_TLS_PER_SEGMENT {
            let candidate = |entries: Vec<&HalfOpen>| {
                let oldest = entries.iter().find(|it| it.spi != spi && len(it) > 0)?;
                Some((entries.iter().map(|it| len(it)).sum::<usize>(), oldest.spi))
            };
            let Some((_, oldest)) = self.by_source().into_values().filter_map(candidate).max() else {
                return;
            };
            self.remove(oldest);
        }
    }

    pub fn get_mut(&mut self, spi: Spi) -> Option<&mut HalfOpen> {
        self.by_spi.get_mut(&spi).map(|(half_open, _)| half_open)
    }

    pub fn contains(&self, spi: Spi) -> bool {
        self.by_spi.contains_key(&spi)
    }

    /// Returns the entry that this IKE_SA_INIT request created.
    pub fn find_by_init(&mut self, key: &InitKey) -> Option<&mut HalfOpen> {
        self.get_mut(*self.by_init.get(key)?)
    }

    pub fn remove(&mut self, spi: Spi) -> Option<HalfOpen> {
        let (half_open, key) = self.by_spi.remove(&spi)?;
        self.by_init.remove(&key);
        self.by_age.remove(&(half_open.created, spi));
        self.by_expiry.remove(&(half_open.expiry(), spi));
        Some(half_open)
    }

    /// Clears `busy` and returns the verified request, so that the caller can retry its decision.
    pub fn free(&mut self, spi: Spi) -> Option<Box<VerifiedAuth>> {
        let half_open = self.get_mut(spi)?;
        half_open.busy = false;
        half_open.verified.take()
    }

    /// Removes and returns the expired entries.
    pub fn expire(&mut self, now: Millis) -> Vec<HalfOpen> {
        let mut expired = Vec::new();
        while let Some(&(expiry, spi)) = self.by_expiry.first() {
            if now < expiry || self.by_spi[&spi].0.busy {
                break;
            }
            expired.extend(self.remove(spi));
        }
        expired
    }

    pub fn next_expiry(&self) -> Option<Millis> {
        let &(expiry, spi) = self.by_expiry.first()?;
        (!self.by_spi[&spi].0.busy).then_some(expiry)
    }
}
