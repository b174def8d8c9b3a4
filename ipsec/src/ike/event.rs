//! The engine's events: the only source of IKE log lines, counters and `events` output.

use std::net::{IpAddr, SocketAddr};

use super::diagnosis::{Cause, Diagnosis, Failure, Unverified};
use crate::policy::{Gateway, GatewayId, Identity, Selector};
use crate::record::{ChildRecord, CloseReason, EspSuite, IkeRecord, IkeSuite, Side};
use crate::types::{ChildSpi, Spi};
use crate::wire::{ExchangeType, NotifyType};

labelled! {
    /// Why a datagram was dropped. A metric label.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum DropReason {
        Malformed = "ike_malformed",
        /// A major version other than 2, with the rate limit for replies exhausted.
        Version = "ike_version",
        /// No IKE SA of this segment has these SPIs.
        UnknownSpi = "ike_unknown_spi",
        /// A message ID below the window, or beyond it.
        Window = "ike_window",
        /// A response that matches no outstanding request.
        Unsolicited = "ike_unsolicited",
        /// The integrity check failed.
        Integrity = "ike_integrity",
        /// A duplicate fragment, or a non-first fragment of a retransmitted request.
        Fragment = "ike_fragment",
        /// A decision on this SA is not committed yet, and its message queue is full.
        Busy = "ike_busy",
        /// The limit on half-open SAs or on pending RADIUS queries is reached.
        Overload = "ike_overload",
        /// The source has its share of the node's unauthenticated work or half-open SAs.
        Quota = "ike_quota",
        /// An authentic request exceeds the rate of its login, or that of repeated responses.
        RateLimit = "ike_rate_limit",
        /// A request on a closing IKE SA whose responder may never have authenticated.
        NotAuthenticated = "ike_not_authenticated",
        /// A retransmitted password that still has to wait because of earlier wrong ones.
        Throttled = "ike_throttled",
        /// No connection is configured for this peer address. No reply is sent, so as not to reveal the gateway.
        NoConnection = "ike_no_connection",
        /// The peer's public value is not a valid element of the group.
        PublicValue = "ike_public_value",
        /// A local failure: no free SPI was found, or a key could no longer be used.
        Internal = "ike_internal",
        /// A request on a stale IKE SA, or a response that matches nothing sent since the discontinuity.
        Stale = "ike_stale",
    }
    /// Returns the metric label.
    pub fn label;
}

labelled! {
    /// The outcome of an exchange. A metric label.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum ExchangeResult {
        Done = "done",
        /// Answered with the committed or cached reply.
        Retransmitted = "retransmitted",
        Cookie = "cookie",
        Redirected = "redirected",
        InvalidKe = "invalid_ke",
        NoProposal = "no_proposal",
        AuthenticationFailed = "authentication_failed",
        /// Any other error notify.
        Refused = "refused",
        /// Our request was answered with an error.
        PeerRefused = "peer_refused",
        /// Our request was never answered.
        TimedOut = "timed_out",
    }
    /// Returns the metric label.
    pub fn label;
}

/// Identifies an IKE SA in events. Copied from the record, which may be deleted by then.
#[derive(Clone, Debug, PartialEq)]
pub struct IkeName {
    pub spi_i: Spi,
    pub spi_r: Spi,
    pub connection: String,
    pub peer: Identity,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ChildName {
    pub name: String,
    pub spi_in: ChildSpi,
    pub spi_out: ChildSpi,
}

/// Why a rekey failed. A refusal that only selects another key exchange group is not a failure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RekeyFailure {
    /// The peer answered our request with this error.
    RefusedByPeer(NotifyType),
    /// We answered the peer's request with this error.
    RefusedByUs(NotifyType),
    /// We could not make a request: the configuration has no proposal for this SA any more.
    NoProposal,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    Exchange {
        exchange: ExchangeType,
        result: ExchangeResult,
    },
    /// An IKE SA is established.
    Up {
        ike: IkeName,
        address: SocketAddr,
        suite: IkeSuite,
        inner: Vec<IpAddr>,
        initiator: Side,
    },
    /// We failed to initiate a connection or one of its Child SAs. `notify` is the peer's error, and `again_ms` the
    /// delay until the automatic retry.
    StartFailed {
        connection: String,
        notify: Option<NotifyType>,
        reason: &'static str,
        again_ms: Option<u64>,
        diagnosis: Box<Diagnosis>,
    },
    /// The peer narrowed our Child SA, and did not accept this remaining pair of networks in another one.
    NetworksRefused {
        ike: IkeName,
        child: String,
        local: Selector,
        remote: Selector,
        notify: Option<NotifyType>,
    },
    /// The change removes its own IKE SA. One that it supersedes is reported by the owner of that SA.
    Down {
        ike: IkeName,
        why: CloseReason,
    },
    Rekeyed {
        old: IkeName,
        new_spi_i: Spi,
        new_spi_r: Spi,
    },
    ChildUp {
        ike: IkeName,
        child: ChildName,
        suite: EspSuite,
    },
    ChildRekeyed {
        ike: IkeName,
        old: ChildSpi,
        child: ChildName,
    },
    RekeyFailed {
        ike: IkeName,
        /// `None` for a rekey of the IKE SA.
        child: Option<ChildName>,
        failure: RekeyFailure,
        diagnosis: Box<Diagnosis>,
    },
    ChildDown {
        ike: IkeName,
        child: ChildName,
        why: CloseReason,
    },
    /// This IKE SA has replaced a stale one, and all its stale Child SAs are replaced, too.
    Recovered {
        ike: IkeName,
    },
    /// Recovery of a stale IKE SA, or of its stale Child SAs, was abandoned. The peer has to reconnect.
    RecoveryFailed {
        ike: IkeName,
        reason: &'static str,
    },
    /// The peer's address or NAT port has changed.
    Moved {
        ike: IkeName,
        from: SocketAddr,
        to: SocketAddr,
    },
    /// The peer has followed its IKE SA to this node's own address.
    Relocated {
        ike: IkeName,
        from: IpAddr,
        to: IpAddr,
    },
    /// The responder, which may be either side, has sent the initiator to another gateway.
    Redirected {
        ike: IkeName,
        to: GatewayId,
    },
    /// An attempt was refused. The peer received `notify`; `reason` is only for the administrator.
    Refused {
        address: SocketAddr,
        notify: NotifyType,
        reason: &'static str,
        diagnosis: Box<Diagnosis>,
    },
    /// An IKE_SA_INIT request was refused with a notify. `Unverified::of` also finds those that got no response.
    InitRefused(Unverified),
    /// A failure without a notify: the peer gave up an attempt, or has met a limit.
    Abandoned {
        address: SocketAddr,
        reason: &'static str,
        diagnosis: Box<Diagnosis>,
    },
    /// An Access-Accept from a server of `[radius.NAME]` had restrictions that the gateway does not enforce.
    Unenforced {
        peer: Identity,
        radius: String,
        attributes: Vec<crate::radius::Attribute>,
        admitted: bool,
    },
    /// Our request was retransmitted.
    Retransmit {
        spi: Spi,
        tries: u32,
    },
}

impl Event {
    /// Builds the event for our failed rekey of `child`, or of the IKE SA if `child` is `None`.
    pub(super) fn rekey_failed(
        record: &IkeRecord,
        child: Option<&ChildRecord>,
        failure: RekeyFailure,
        gateway: &Gateway,
    ) -> Event {
        let proposal = if child.is_some() { Cause::EspProposal } else { Cause::IkeProposal };
        let cause = match failure {
            RekeyFailure::RefusedByPeer(notify) | RekeyFailure::RefusedByUs(notify) => {
                Cause::of_notify(Some(notify), proposal)
            }
            RekeyFailure::NoProposal => proposal,
        };
        let known = Failure::from(cause.because("the rekey failed")).of_sa(record);
        let Failure { diagnosis, .. } = match gateway.connection(&record.connection) {
            Some(connection) => known.on(connection),
            None => known,
        };
        Event::RekeyFailed { ike: record.into(), child: child.map(ChildName::from), failure, diagnosis }
    }
}

impl From<&IkeRecord> for IkeName {
    fn from(record: &IkeRecord) -> IkeName {
        let (spi_i, spi_r) = record.spis();
        IkeName { spi_i, spi_r, connection: record.connection.clone(), peer: record.peer_id.clone() }
    }
}

impl From<&ChildRecord> for ChildName {
    fn from(child: &ChildRecord) -> ChildName {
        ChildName { name: child.name.clone(), spi_in: child.spi_in, spi_out: child.spi_out }
    }
}
