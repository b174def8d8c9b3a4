//! Every method of the RPC between nodes, with its number on the wire, its request and its response.
//!
//! To add one, add a row with a number that was never used, and pass its constant to `Rpc::register` and `Rpc::call`.
//! `since` is the lowest cluster version whose releases all know the method. A node of an older release fails the call.

use std::marker::PhantomData;
use std::net::IpAddr;

use node_api::capture::{Batch, NodePoll};
use node_api::connections::ConnectionStatus;
use node_api::log::{LevelChange, LogLevel};
use raft::state::Member;

use crate::proto::*;

/// A method with the request `Q` and the response `A`.
#[derive(Debug)]
pub struct Method<Q, A> {
    pub(super) number: u8,
    since: u32,
    messages: PhantomData<fn(Q) -> A>,
}

/// Marks a JSON document, which a `DocumentRequest` or a `DocumentResponse` carries.
#[derive(Debug)]
pub struct Json<T>(PhantomData<T>);

/// The source, destination, ports and token of a probe.
pub type WatchedProbe = (IpAddr, IpAddr, Option<[u16; 2]>, u32);

/// The devices through which a probe has left the node and its reply has arrived, and the reply that the node has consumed.
pub type Sighting = ([Option<String>; 2], Option<Vec<u8>>);

macro_rules! methods {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $request:ty => $response:ty, since $since:literal;)+) => {
        $(
            $(#[$doc])*
            pub const $name: Method<$request, $response> = Method::new($number, $since);
        )+

        /// The name and the number of each method.
        pub(super) const ALL: &[(&str, u8)] = &[$((stringify!($name), $number)),+];
    };
}

methods! {
    /// Requests a fence grant: a commitment to stop acknowledging a silent owner (`failover::takeover`).
    FENCE = 1, FenceRequest => FenceResponse, since 1;
    /// Opens, transfers or gives away segments (`segment::migration`).
    MIGRATE = 2, MigrateRequest => MigrateResponse, since 1;
    /// Sends half-open IKE SAs to the standby.
    HALF_OPEN_SYNC = 3, HalfOpen => HalfOpenAck, since 1;
    /// Requests a node's applied index, state digest and counters.
    STATS = 4, StatsRequest => NodeStats, since 1;
    /// Forwards an administrator's command to the owner of an SA.
    COMMAND = 5, ForwardRequest => ForwardResponse, since 1;
    /// Sends RADIUS accounting sessions to the standby.
    ACCOUNTING = 6, AccountingUpdate => AccountingAck, since 1;
    /// Requests a node's time (`tasks::time_sync`).
    CLOCK = 7, ClockRequest => ClockResponse, since 1;
    /// Distributes downloaded CRLs (`revocation`).
    CRL = 8, CrlRequest => CrlResponse, since 1;
    /// Sends a changed RADIUS session timeout to the SA's owner.
    SESSION_TIMEOUT = 9, SessionTimeoutRequest => SessionTimeoutResponse, since 1;
    /// Requests a node's traffic per segment (`failover::load`).
    LOAD = 10, LoadRequest => LoadReport, since 2;
    /// Exchanges the MAC addresses for forwarding in the kernel (`tasks::forwarding`).
    MAC_ADDRESSES = 11, MacAddresses => MacAddresses, since 2;
    /// Asks a voter whether a node is silent there too (`failover::election`). Before version 5, only witnesses respond.
    SILENCE = 12, SilenceRequest => SilenceResponse, since 2;
    /// Waits for a node's routes to connected peers (`segment::peer_routes`).
    ROUTED = 13, RoutedIndex => RoutedIndex, since 2;
    /// Waits until a node has applied a log index (`cluster::applied`).
    APPLIED = 15, u64 => u64, since 2;
    /// Requests a node's counters for each connection (`commands::usage`).
    USAGE = 16, UsageRequest => UsageReport, since 2;
    /// Requests a node's recent connection attempts (`pontoon diagnose`).
    ATTEMPTS = 17, AttemptsRequest => AttemptsResponse, since 2;
    /// Searches a node's session history (`commands::sessions`).
    SESSIONS = 18, SessionsRequest => SessionsResponse, since 2;
    /// Pushes or copies records of the session history (`history::exchange`).
    HISTORY = 19, HistoryRequest => SessionsResponse, since 2;
    /// Requests a node's recent events (`commands::events`).
    EVENTS = 20, EventsRequest => EventsResponse, since 2;
    /// Shows or changes a node's log level (`commands::log`).
    LOG = 21, Json<LevelChange> => Json<LogLevel>, since 2;
    /// Starts, continues or stops a packet capture (`commands::capture`).
    CAPTURE = 22, Json<NodePoll> => Json<Batch>, since 2;
    /// Requests a node's health and some counters for the web console (`commands::console`).
    CONSOLE = 23, ConsoleRequest => ConsoleReport, since 2;
    /// Requests the OCSP status that a node has verified (`revocation::ocsp`).
    OCSP = 24, StatusRequest => StatusResponse, since 2;
    /// Passes a notice about an IKE SA to the owner of a segment (`segment::notices`).
    NOTICE = 25, NoticeRequest => NoticeResponse, since 3;
    /// Requests the results of a node's network checks (`failover::checks`).
    CHECKS = 26, () => CheckReport, since 3;
    /// Exchanges the keys of `node.toml` on which the nodes must agree (`cluster::settings`).
    SETTINGS = 27, NodeSettings => NodeSettings, since 3;
    /// Makes all CRLs and OCSP responses due, after a `config apply` that stored no revision (`revocation`).
    REFRESH_REVOCATIONS = 28, () => (), since 3;
    /// Deletes the IKE SAs that still use the address of a drained node (`cluster::stranded`).
    CLOSE_STRANDED = 33, CloseStrandedRequest => CloseStrandedResponse, since 3;
    /// Copies translated connections to the standby or the target of a move (`snat`).
    SNAT = 35, SnatCopies => bool, since 3;
    /// Sends password attempts to the other gateways (`segment::throttle_sync`).
    THROTTLE = 41, ThrottleRequest => (), since 3;
    /// Requests the state and the last error of each connection (`commands::connections`).
    CONNECTIONS = 45, Json<()> => Json<Vec<ConnectionStatus>>, since 3;
    /// Asks how long the peers of IKE SAs have been silent (`segment::activity`).
    ACTIVITY = 46, ActivityRequest => ActivityResponse, since 5;
    /// Claims (true) or releases the right to run `recover`, and returns the ID of its holder (`cluster::recovery_claim`).
    RECOVERY_CLAIM = 47, bool => u64, since 5;
    /// Like `CHECKS`, for the gateway with this ID, if that could serve. A witness passes it on (`failover::witness`).
    CHECKS_OF = 48, u64 => CheckReport, since 6;
    /// Begins to await the reply to a probe, and reports what the node has seen of it (`commands::trace`).
    TRACE = 49, Json<WatchedProbe> => Json<Sighting>, since 6;
    /// Names the chain of the node's firewall that would drop a probe, or with `true` its reply.
    DROPPING_CHAIN = 50, Json<(WatchedProbe, bool)> => Json<Option<String>>, since 6;
    /// Passes a request on to a node that the caller does not reach, and returns what that responds (`Rpc::call_or_relay`).
    RELAY = 51, RelayRequest => Vec<u8>, since 6;
}

impl<Q, A> Method<Q, A> {
    const fn new(number: u8, since: u32) -> Self {
        Method { number, since, messages: PhantomData }
    }

    /// Returns whether the release that `member` runs has this method.
    pub fn is_known_to(self, member: &Member) -> bool {
        member.max_version >= self.since
    }
}

impl<Q, A> Method<Json<Q>, Json<A>> {
    /// Returns this method with the messages that carry its documents.
    pub fn envelope(self) -> Method<DocumentRequest, DocumentResponse> {
        Method::new(self.number, self.since)
    }
}

// A derived implementation would require `Q: Copy` and `A: Copy`.
impl<Q, A> Copy for Method<Q, A> {}

impl<Q, A> Clone for Method<Q, A> {
    fn clone(&self) -> Self {
        *self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_numbers_do_not_change() {
        let released = "FENCE=1 MIGRATE=2 HALF_OPEN_SYNC=3 STATS=4 COMMAND=5 ACCOUNTING=6 CLOCK=7 CRL=8 \
            SESSION_TIMEOUT=9 LOAD=10 MAC_ADDRESSES=11 SILENCE=12 ROUTED=13 APPLIED=15 USAGE=16 ATTEMPTS=17 \
            SESSIONS=18 HISTORY=19 EVENTS=20 LOG=21 CAPTURE=22 CONSOLE=23 OCSP=24 NOTICE=25 CHECKS=26 \
            SETTINGS=27 REFRESH_REVOCATIONS=28 CLOSE_STRANDED=33 SNAT=35 THROTTLE=41 CONNECTIONS=45 \
            ACTIVITY=46 RECOVERY_CLAIM=47 CHECKS_OF=48 TRACE=49 DROPPING_CHAIN=50 RELAY=51";
        let current: Vec<String> = ALL.iter().map(|(name, number)| format!("{name}={number}")).collect();
        assert_eq!(current.join(" "), released);
        assert!(ALL.is_sorted_by(|a, b| a.1 < b.1), "the numbers must rise, so that none is used twice");
    }
}
