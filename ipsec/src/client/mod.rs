//! A sans-IO IKEv2 client: initiates IKE_SA_INIT and IKE_AUTH with a pre-shared key, certificates or a password.
//!
//! `pontoon demo` and the load and fault tests use it. It replicates nothing, and shares only the wire formats and key
//! derivation with the engine in `ike`, so that each checks the other.
//!
//! ```text
//!   Client::new ─> Init ──IKE_SA_INIT──> additional key exchanges ──> IKE_AUTH ──> up ──> down
//!                   ^ cookie, other group │                                         │ liveness, rekeys, deletes, both ways
//!                   └─────────────────────┘                                         └ seal / open: ESP in tunnel mode
//! ```
//!
//! The caller must pass every IKE datagram to `handle`, call `timeout` at `next_timeout`, and send the datagrams in the
//! `Output` of each call. ESP packets go through `seal` and `open`. `udp` frames both for a socket.

mod additional_ke;
mod auth;
mod authentication;
mod dialect;
mod eap;
mod eap_tls;
mod init;
mod mobike;
mod offer;
mod ppk;
mod redirect;
mod request;
mod responder;
mod sa;
mod tunnel;
pub mod udp;

pub use authentication::Certificates;
pub use dialect::{Dialect, PayloadSlot};
pub use eap::{Supplicant, User};
pub use ppk::Ppk;
pub use tunnel::Tunnel;

use std::net::{IpAddr, SocketAddr};

use crypto::Secret;
use crypto::cipher::{Cipher, Protection};
use crypto::kex::Group;
use crypto::prf::Prf;
use crypto::rng::Rng;
use crypto::tls::Version;

use crate::datagram::Datagram;
use crate::limits;
use crate::policy::{EspProposal, Identity, IkeProposal, Network, Selector};
use crate::record::{ChildKeys, EspSuite, IkeKeys, IkeSuite};
use crate::spec::{PORT_IKE, PORT_NAT_T};
use crate::types::{ChildSpi, Millis, Spi};
use crate::wire::{ExchangeType, Header, NotifyType};

use eap::EapCredentials;
use init::Init;
use mobike::Mobility;
use sa::{IkePhase, IkeSa, QueuedRequest, Retransmission};

/// The client's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The initial addresses, and those used after switching to the NAT traversal port.
    pub local: SocketAddr,
    pub gateway: SocketAddr,
    pub local_nat_t: SocketAddr,
    pub gateway_nat_t: SocketAddr,
    pub local_id: Identity,
    /// Sent as IDr; the gateway must authenticate as this identity. `None` accepts any identity that authenticates.
    pub gateway_id: Option<Identity>,
    pub psk: Secret,
    pub ppk: Option<Ppk>,
    /// In order of preference. The KE payload uses the first proposal's group.
    pub ike: Vec<IkeProposal>,
    pub esp: Vec<EspProposal>,
    /// Whether to request an inner address of this family.
    pub ask_ip4: bool,
    pub ask_ip6: bool,
    /// If empty, all addresses of the requested families, which the gateway narrows to the leased ones.
    pub local_ts: Vec<Selector>,
    pub remote_ts: Vec<Selector>,
    /// Pretends to be behind a NAT, so that ESP is UDP-encapsulated and needs no raw socket.
    pub encapsulate: bool,
    pub initial_contact: bool,
    /// Sends an empty EAP identity, as Android does.
    pub hides_eap_identity: bool,
    pub follows_redirects: bool,
    pub retransmit: Retransmit,
    /// The idle time before a liveness check; 0 disables it.
    pub dpd_ms: u64,
    /// Emulation of another vendor's client.
    pub dialect: Dialect,
}

impl Config {
    /// Configures a client that leases an IPv4 address to reach `remote` with UDP-encapsulated ESP. It proposes the AEAD
    /// cipher `aead` for IKE and ESP, with HMAC-SHA-256 and X25519.
    pub fn new(
        local: IpAddr,
        gateway: IpAddr,
        id: &str,
        psk: &[u8],
        aead: Cipher,
        remote: Network,
    ) -> Config {
        let protection = Protection::new(aead, None).expect("the cipher is an AEAD");
        Config {
            local: (local, PORT_IKE).into(),
            gateway: (gateway, PORT_IKE).into(),
            local_nat_t: (local, PORT_NAT_T).into(),
            gateway_nat_t: (gateway, PORT_NAT_T).into(),
            local_id: Identity::parse(id),
            gateway_id: None,
            psk: Secret::from_slice(psk),
            ppk: None,
            ike: vec![IkeProposal::new(protection, Prf::HmacSha256, Group::Curve25519)],
            esp: vec![EspProposal::new(protection, None, Some(false))],
            ask_ip4: true,
            ask_ip6: false,
            local_ts: Vec::new(),
            remote_ts: vec![Selector::network(remote)],
            encapsulate: true,
            initial_contact: false,
            hides_eap_identity: false,
            follows_redirects: false,
            retransmit: Retransmit::default(),
            dpd_ms: 0,
            dialect: Dialect::default(),
        }
    }
}

/// Fits the 1,280-octet minimum IPv6 MTU, after the IPv6 and UDP headers and the non-ESP marker.
const LEN_MAX: usize = 1_228;

/// The retransmission schedule for requests.
#[derive(Clone, Copy, Debug)]
pub struct Retransmit {
    pub first_ms: u64,
    /// Each interval as a percentage of the previous one.
    pub percent: u64,
    /// The number of retransmissions before the gateway is considered dead.
    pub tries: u32,
}

impl Default for Retransmit {
    fn default() -> Self {
        Retransmit {
            first_ms: limits::RETRANSMIT_FIRST_MS,
            percent: limits::RETRANSMIT_PERCENT,
            tries: limits::RETRANSMIT_TRIES,
        }
    }
}

/// The datagrams and events that a call produced.
#[derive(Debug, Default)]
pub struct Output {
    pub datagrams: Vec<Datagram>,
    pub events: Vec<Event>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Both sides are authenticated. `addresses` are those leased by the gateway.
    Up {
        spi: Spi,
        gateway_spi: Spi,
        addresses: Vec<IpAddr>,
        dns: Vec<IpAddr>,
    },
    ChildUp {
        spi_in: ChildSpi,
        spi_out: ChildSpi,
        replaces: Option<ChildSpi>,
    },
    ChildDown {
        spi_in: ChildSpi,
    },
    IkeRekeyed {
        old: Spi,
        new: Spi,
    },
    /// The gateway rejected a request, or the first Child SA.
    Refused {
        request: &'static str,
        notify: NotifyType,
    },
    /// The gateway responded to a liveness check.
    Alive,
    /// The gateway accepted the new address.
    Moved,
    /// The client has left its SAs and connects to this gateway. Another `Up` follows.
    Redirected(IpAddr),
    /// The last event.
    Down(EndReason),
}

/// The reason that the connection ended or failed to come up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndReason {
    /// The gateway refused IKE_SA_INIT or IKE_AUTH.
    Refused(NotifyType),
    /// The gateway failed to authenticate, or has the wrong identity.
    NotAuthentic,
    /// The gateway's response is invalid or does not match the offer.
    BadResponse(&'static str),
    /// The gateway kept requesting cookies or other groups, or redirecting.
    TooManyRounds,
    /// A request timed out.
    Silent,
    GatewayDeleted,
    WeDeleted,
}

/// A command for an established client. Requests are queued, because the window size is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCommand {
    Liveness,
    /// Requests another Child SA with the configured selectors.
    CreateChild,
    RekeyChild(ChildSpi),
    RekeyIke,
    DeleteChild(ChildSpi),
    Delete,
    /// Switches to this local address, if the gateway supports MOBIKE (RFC 4555).
    Move(SocketAddr),
}

/// The reason for ignoring a datagram. The client's state is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ignored {
    Malformed,
    UnknownSpi,
    Integrity,
    Window,
    Unsolicited,
}

/// A Child SA of the client.
#[derive(Debug)]
pub struct Child {
    pub spi_in: ChildSpi,
    pub spi_out: ChildSpi,
    pub suite: EspSuite,
    pub keys: ChildKeys,
    pub local_ts: Vec<Selector>,
    pub remote_ts: Vec<Selector>,
    pub tunnel: Tunnel,
    phase: ChildPhase,
    /// Set on a gateway-initiated SA, which is not used for sending until the gateway uses it or the old one goes (RFC
    /// 7296, 2.8).
    waits_for_peer: bool,
    /// The IKE SA that carried the response creating this Child SA, until the gateway is known to have received it.
    /// Before that, the Child SA may not exist at the gateway and must not be rekeyed.
    unconfirmed: Option<Spi>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChildPhase {
    Live,
    /// The gateway rekeyed it and will delete it, so it must not be rekeyed locally.
    Replaced,
    /// A local Delete is queued or outstanding. Nothing is sent on it.
    Closing,
}

#[derive(Debug)]
pub struct Client {
    config: Config,
    certificates: Certificates,
    /// The EAP credentials, if the client authenticates with EAP.
    user: Option<EapCredentials>,
    /// The longest message sent unfragmented to a gateway that supports fragmentation.
    len_max: usize,
    init: Option<Box<Init>>,
    /// Newest last. Older ones await deletion.
    sas: Vec<IkeSa>,
    children: Vec<Child>,
    addresses: Vec<IpAddr>,
    local: SocketAddr,
    gateway: SocketAddr,
    nat_t: bool,
    mobility: Mobility,
    /// The time and the source of each recent redirect.
    redirects: Vec<(Millis, IpAddr)>,
    up: bool,
    /// The group that the gateway requested in a rekey.
    preferred: Option<Group>,
    last_received: Millis,
    end: Option<EndReason>,
    out: Output,
}

impl Client {
    /// Starts connecting. The output contains the first request.
    pub fn new(config: Config, now: Millis, rng: &mut dyn Rng) -> (Client, Output) {
        Client::with_certificates(config, Certificates::default(), now, rng)
    }

    /// Like `new`, with certificates for the client, the gateway or both.
    pub fn with_certificates(
        config: Config,
        certificates: Certificates,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> (Client, Output) {
        let mut client = Client {
            certificates,
            user: None,
            len_max: LEN_MAX,
            local: config.local,
            gateway: config.gateway,
            config,
            init: None,
            // A load generator holds a million clients, and a first push would reserve room for four.
            sas: Vec::with_capacity(1),
            children: Vec::with_capacity(1),
            addresses: Vec::new(),
            nat_t: false,
            mobility: Mobility::Disabled,
            redirects: Vec::new(),
            up: false,
            preferred: None,
            last_received: now,
            end: None,
            out: Output::default(),
        };
        client.start(now, rng);
        let output = client.take_output();
        (client, output)
    }

    /// Fragments subsequent messages that are longer than `len_max` octets.
    pub fn set_max_message_len(&mut self, len_max: usize) {
        self.len_max = len_max;
    }

    /// Authenticates as `user` with EAP-MSCHAPv2; the gateway uses a certificate. Call this before the first response
    /// arrives.
    pub fn log_in_as(&mut self, user: User) {
        self.user = Some(EapCredentials::Password(user));
    }

    /// Like `log_in_as`, with EAP-TLS. With `eap_only`, the gateway need not send an AUTH payload first (RFC 5998).
    pub fn log_in_with_tls(&mut self, name: &str, version: Version, eap_only: bool) {
        self.user = Some(EapCredentials::Certificate { name: name.to_owned(), version, eap_only });
    }

    /// Processes one IKE datagram, without the non-ESP marker.
    pub fn handle(&mut self, datagram: &Datagram, now: Millis, rng: &mut dyn Rng) -> Result<Output, Ignored> {
        let (header, _) = Header::parse(&datagram.octets).map_err(|_| Ignored::Malformed)?;
        if self.end.is_some() {
            return Err(Ignored::UnknownSpi);
        }
        if header.exchange == ExchangeType::IKE_SA_INIT {
            self.handle_init_response(&header, datagram, now, rng)?;
        } else {
            self.handle_protected(&header, datagram, now, rng)?;
        }
        self.send_queued(now, rng);
        Ok(self.take_output())
    }

    /// Runs the timers that are due.
    pub fn timeout(&mut self, now: Millis, rng: &mut dyn Rng) -> Output {
        if self.end.is_none() {
            self.retransmit(now);
            let silent = self.config.dpd_ms > 0 && self.last_received.after(self.config.dpd_ms) <= now;
            if silent && let Some(sa) = self.current() {
                sa.enqueue(QueuedRequest::Liveness);
            }
            self.send_queued(now, rng);
        }
        self.take_output()
    }

    /// Returns when `timeout` should be called next.
    pub fn next_timeout(&self) -> Option<Millis> {
        if self.end.is_some() {
            return None;
        }
        let init = self.init.as_ref().map(|init| init.repeat.at);
        let requests =
            self.sas.iter().filter_map(|sa| sa.outstanding.as_ref()).map(|request| request.repeat.at);
        let waiting = self.sas.iter().filter(|sa| sa.outstanding.is_none());
        let leftovers = waiting.filter_map(|sa| sa.delete_at);
        let next = requests.chain(init).chain(leftovers).min();
        let idle = next.is_none() && self.config.dpd_ms > 0;
        next.or(idle.then(|| self.last_received.after(self.config.dpd_ms)))
    }

    pub fn is_due(&self, now: Millis) -> bool {
        self.next_timeout().is_some_and(|at| at <= now)
    }

    /// Queues a command behind the earlier requests. Returns false if the SA does not exist or the gateway may not know
    /// it yet.
    pub fn command(&mut self, command: ClientCommand, now: Millis, rng: &mut dyn Rng) -> (bool, Output) {
        let known = |spi: ChildSpi| self.children.iter().any(|child| child.spi_in == spi);
        let queued = match command {
            ClientCommand::Liveness => QueuedRequest::Liveness,
            ClientCommand::CreateChild => QueuedRequest::RekeyChild(sa::NO_CHILD),
            ClientCommand::RekeyIke => QueuedRequest::RekeyIke,
            ClientCommand::Delete => QueuedRequest::DeleteIke,
            ClientCommand::RekeyChild(spi) if self.can_rekey(spi) => QueuedRequest::RekeyChild(spi),
            ClientCommand::DeleteChild(spi) if known(spi) => QueuedRequest::DeleteChild(spi),
            ClientCommand::Move(local) if self.move_to(local) => QueuedRequest::Update,
            ClientCommand::RekeyChild(_) | ClientCommand::DeleteChild(_) | ClientCommand::Move(_) => {
                return (false, Output::default());
            }
        };
        let up = self.is_up();
        let Some(sa) = self.current().filter(|_| up) else { return (false, Output::default()) };
        sa.enqueue(queued);
        self.send_queued(now, rng);
        (true, self.take_output())
    }

    /// Returns whether the client is authenticated and has not ended.
    pub fn is_up(&self) -> bool {
        self.up && self.end.is_none()
    }

    pub fn ended(&self) -> Option<EndReason> {
        self.end
    }

    /// Returns the addresses leased by the gateway.
    pub fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    pub fn children(&self) -> &[Child] {
        &self.children
    }

    /// Returns the current local and gateway addresses for IKE and UDP-encapsulated ESP.
    pub fn path(&self) -> (SocketAddr, SocketAddr) {
        (self.local, self.gateway)
    }

    /// Returns whether ESP is UDP-encapsulated.
    pub fn encapsulates(&self) -> bool {
        self.nat_t
    }

    /// Returns the local SPI, gateway SPI, suite and keys of each IKE SA, for decoding a capture.
    pub fn ike_keys(&self) -> impl Iterator<Item = (Spi, Spi, IkeSuite, &IkeKeys)> {
        self.sas.iter().map(|sa| (sa.spi, sa.peer_spi, sa.suite, &sa.keys))
    }

    /// Overwrites `out` with the ESP packet for `inner`, using the current Child SA. Returns false if there is none or
    /// its sequence numbers are exhausted.
    pub fn seal(&mut self, inner: &[u8], out: &mut Vec<u8>) -> bool {
        self.outbound_child().is_some_and(|child| child.tunnel.seal(inner, out))
    }

    /// Opens an ESP packet in place. Returns `None` for an unknown SPI, a replay or a failed integrity check, and an
    /// empty slice for a dummy packet.
    pub fn open<'a>(&mut self, packet: &'a mut [u8], now: Millis) -> Option<&'a [u8]> {
        let spi = crate::wire::esp::Packet::new(packet).ok()?.spi();
        let child = self.children.iter_mut().find(|child| child.spi_in == spi)?;
        let inner = child.tunnel.open(packet)?;
        (child.waits_for_peer, child.unconfirmed) = (false, None);
        self.last_received = now;
        Some(inner)
    }

    /// Returns the newest Child SA that may send, preferring those that do not wait for the gateway's first packet.
    fn outbound_child(&mut self) -> Option<&mut Child> {
        let ready = self.children.iter().rposition(|child| child.may_send() && !child.waits_for_peer);
        let any = || self.children.iter().rposition(Child::may_send);
        let at = ready.or_else(any)?;
        self.children.get_mut(at)
    }

    /// Returns the IKE SA for new requests.
    fn current(&mut self) -> Option<&mut IkeSa> {
        self.sas.iter_mut().rev().find(|sa| sa.phase == IkePhase::Live)
    }

    /// Retransmits outstanding requests. A timeout drops a replaced IKE SA silently, but ends the connection on a live
    /// one.
    //= IK-18
    fn retransmit(&mut self, now: Millis) {
        let retransmit = self.config.retransmit;
        let (local, gateway) = (self.local, self.gateway);
        let mut out = Vec::new();
        let mut keep_trying = |repeat: &mut Retransmission| match (repeat.at <= now, repeat) {
            (false, _) => true,
            (true, repeat) => {
                let octets = repeat.retry(&retransmit, now);
                out.extend(octets.iter().flat_map(|octets| Datagram::split(local, gateway, octets)));
                octets.is_some()
            }
        };
        let mut silent = self.init.as_mut().is_some_and(|init| !keep_trying(&mut init.repeat));
        self.sas.retain_mut(|sa| {
            let alive = sa.outstanding.as_mut().is_none_or(|request| keep_trying(&mut request.repeat));
            silent |= !alive && sa.phase == IkePhase::Live;
            alive
        });
        self.out.datagrams.extend(out);
        if silent {
            self.finish(EndReason::Silent);
        }
        for sa in self.sas.iter_mut().filter(|sa| sa.outstanding.is_none()) {
            if sa.delete_at.is_some_and(|at| at <= now) {
                sa.enqueue(QueuedRequest::DeleteIke);
            }
        }
    }

    /// Ends the connection, keeping the first reason.
    fn finish(&mut self, end: EndReason) {
        if self.end.is_some() {
            return;
        }
        self.discard_sas();
        self.end = Some(end);
        self.out.events.push(Event::Down(end));
    }

    fn discard_sas(&mut self) {
        for child in std::mem::take(&mut self.children) {
            self.out.events.push(Event::ChildDown { spi_in: child.spi_in });
        }
        self.init = None;
        self.sas.clear();
    }

    fn remove_child(&mut self, spi_in: ChildSpi) {
        let before = self.children.len();
        self.children.retain(|child| child.spi_in != spi_in);
        if self.children.len() < before {
            self.out.events.push(Event::ChildDown { spi_in });
        }
    }

    fn add_child(&mut self, child: Child, replaces: Option<ChildSpi>) {
        self.out.events.push(Event::ChildUp { spi_in: child.spi_in, spi_out: child.spi_out, replaces });
        self.children.push(child);
    }

    /// Returns whether this Child SA may be rekeyed. It may not while the gateway could still be waiting for the
    /// response to its own rekey, because the gateway would then request an SA that no longer exists.
    fn can_rekey(&self, spi_in: ChildSpi) -> bool {
        let live = |child: &Child| child.spi_in == spi_in && child.phase == ChildPhase::Live;
        self.children.iter().any(live) && !self.children.iter().any(|child| child.unconfirmed.is_some())
    }

    fn child_mut(&mut self, spi_in: ChildSpi) -> Option<&mut Child> {
        self.children.iter_mut().find(|child| child.spi_in == spi_in)
    }

    fn fresh_child_spi(&self, rng: &mut dyn Rng) -> ChildSpi {
        loop {
            let spi = ChildSpi(rng.u32());
            if spi.0 >= ChildSpi::FIRST && self.children.iter().all(|child| child.spi_in != spi) {
                return spi;
            }
        }
    }

    fn send(&mut self, octets: &[u8]) {
        self.out.datagrams.extend(Datagram::split(self.local, self.gateway, octets));
    }

    fn take_output(&mut self) -> Output {
        std::mem::take(&mut self.out)
    }
}

impl Child {
    fn may_send(&self) -> bool {
        self.phase != ChildPhase::Closing
    }
}
