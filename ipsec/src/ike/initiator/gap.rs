//! Compares the configured children and their pairs of networks with the Child SAs that exist.
//!
//! Many peers accept only one pair of networks per Child SA, and narrow a request to it (RFC 7296, 2.9). Each remaining
//! pair needs a Child SA of its own, under the same name. A pair that the peer has narrowed in itself counts as served
//! here; `packet` requests the rest when traffic needs it, and `remainder` on command.

use std::sync::Arc;

use crate::ike::create_child::remote_ts_to_request;
use crate::ike::{Context, reauth};
use crate::limits::CHILDREN_PER_IKE_SA;
use crate::policy::{Child, Connection, Gateway, Selector};
use crate::record::{ChildPhase, ChildRecord, IkeRecord, Phase};

/// One local and one remote selector of a configured child.
pub(super) type Pair = (Selector, Selector);

/// A configured child without a Child SA, or one of its pairs that no Child SA serves.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap {
    pub child: String,
    pub pair: Option<Pair>,
    pub origin: Origin,
}

/// Why a gap is requested.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Configuration,
    /// A packet needs it. The request begins with that packet's selectors.
    Packet,
    /// Like `Packet`, where the Child SAs lack only its protocol or ports. These select the number, so that a service which
    /// the peer refuses seldom shares its backoff with another.
    PacketPorts(u16),
    /// Like `Packet`, without those selectors. The peer may have taken only the first selectors of an earlier request.
    PacketAfterHostPair,
    /// An administrator requests the rest of a pair (`remainder`). Its refusal is no failure.
    Remainder,
}

/// Returns the names of the children that `sas` lack, wholly or in part. `record` is the one of them whose addresses
/// stand for `dynamic` selectors.
pub fn incomplete_children(
    gateway: &Gateway,
    connection: &Connection,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<String> {
    let incomplete = connection
        .children
        .iter()
        .filter(|policy| !gaps(gateway, connection, policy, record, sas).is_empty());
    incomplete.map(|policy| policy.name.clone()).collect()
}

/// Like `incomplete_children`, but describes each missing child or pair of networks.
pub fn missing_networks(
    gateway: &Gateway,
    connection: &Connection,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<String> {
    let all = connection.children.iter().flat_map(|policy| gaps(gateway, connection, policy, record, sas));
    let describe = |Gap { child, pair, .. }| match pair {
        Some((local, remote)) => format!("{child} ({local} to {remote})"),
        None => child,
    };
    all.map(describe).collect()
}

/// Returns `record` and the other IKE SAs of its peer whose Child SAs stay in use. Some peers open one for each child.
pub(super) fn with_siblings(record: &IkeRecord, ctx: &Context<'_>) -> Vec<Arc<IkeRecord>> {
    let stays = |sa: &IkeRecord| {
        sa.phase == Phase::Established && !reauth::is_due(sa, ctx) && !ctx.view.is_stale_ike(sa.spi)
    };
    let mut sas = ctx.sas_of_peer(&record.connection, &record.peer_id);
    sas.retain(|sa| sa.spi == record.spi || stays(sa));
    sas
}

/// Returns the gaps of one child in configuration order, up to the number that an IKE SA has room for.
pub(super) fn gaps(
    gateway: &Gateway,
    connection: &Connection,
    policy: &Child,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<Gap> {
    let gap = |pair| Gap { child: policy.name.clone(), pair, origin: Origin::Configuration };
    let open = open_children(policy, sas);
    if open.is_empty() {
        return vec![gap(None)];
    }
    let local = policy.local_selectors(&[record.path.local.ip()]);
    let remote = remote_ts_to_request(gateway, connection, policy, record.path);
    let has_all = |wanted: &[Selector], agreed: &[Selector]| {
        wanted == agreed || wanted.iter().all(|it| overlaps(it, agreed))
    };
    if open.iter().any(|sa| has_all(&local, &sa.local_ts) && has_all(&remote, &sa.remote_ts)) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for ours in local.iter() {
        let serving: Vec<_> = open.iter().filter(|sa| overlaps(ours, &sa.local_ts)).collect();
        let remains = |theirs: &&Selector| {
            can_pair(ours, theirs) && !serving.iter().any(|sa| overlaps(theirs, &sa.remote_ts))
        };
        let room = CHILDREN_PER_IKE_SA - found.len();
        found.extend(remote.iter().filter(remains).take(room).map(|theirs| gap(Some((*ours, *theirs)))));
    }
    found
}

/// Returns the Child SAs of `policy` that are not being deleted.
pub(super) fn open_children<'a>(policy: &Child, sas: &'a [Arc<IkeRecord>]) -> Vec<&'a ChildRecord> {
    let is_open =
        |sa: &&ChildRecord| sa.name == policy.name && !matches!(sa.phase, ChildPhase::Closing { .. });
    sas.iter().flat_map(|sa| &sa.children).filter(is_open).collect()
}

/// Returns true if `sa` carries traffic of `pair`.
pub(super) fn serves(sa: &ChildRecord, (ours, theirs): &Pair) -> bool {
    overlaps(ours, &sa.local_ts) && overlaps(theirs, &sa.remote_ts)
}

pub(in crate::ike) fn overlaps(selector: &Selector, others: &[Selector]) -> bool {
    others.iter().any(|other| selector.intersect(other).is_some())
}

/// Returns true if one packet can match both selectors.
fn can_pair(ours: &Selector, theirs: &Selector) -> bool {
    ours.start.is_ipv4() == theirs.start.is_ipv4()
        && (ours.protocol == theirs.protocol || ours.protocol == 0 || theirs.protocol == 0)
}
