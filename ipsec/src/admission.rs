//! Decides whether a configuration still admits an established IKE SA and its Child SAs.
//!
//! The result depends only on the record, the configuration and the time, so it is the same after a rekey, a takeover
//! or a restart. The datapath, the engine's Deletes and the counts of `config diff` all use it.
//!
//! Proposals, lifetimes, the gateway's own certificate and the value of a secret do not affect admission.

pub(crate) mod selector_budget;

use std::net::IpAddr;

use crypto::certificate::ChainError;

use crate::peer_address;
use crate::policy::{Auth, Child, Connection, Gateway, Routing, SecretKind, Selector};
use crate::record::{ChildPhase, ChildRecord, CloseReason, IkeRecord, Phase, UsedSecret};
use crate::types::{ChildSpi, Millis};

/// Why a configuration does not admit an IKE SA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    Connection,
    Identity,
    Address,
    LocalAddress,
    Group,
    Filter,
    Method,
    Secret,
    Ppk,
    Lease,
    Certificate(ChainError),
    Children,
    Selectors,
}

impl Denial {
    /// Returns the reason that is stored in records.
    pub fn why(self) -> CloseReason {
        match self {
            Denial::Certificate(ChainError::Revoked) => CloseReason::Revoked,
            Denial::Certificate(_) => CloseReason::Distrusted,
            _ => CloseReason::Unconfigured,
        }
    }

    /// Returns the reason for log messages.
    pub fn text(self) -> &'static str {
        match self {
            Denial::Connection => "the connection was removed",
            Denial::Identity => "remote.id does not match the peer",
            Denial::Address => "remote.address does not match the peer",
            Denial::LocalAddress => "local.address does not match the tunnel's service address",
            Denial::Group => "the user is in none of remote.groups",
            Denial::Filter => "the user's Filter-Id needs access = \"rules\"",
            Denial::Method => "the connection requires another authentication method",
            Denial::Secret => "the peer's secret was removed",
            Denial::Ppk => "the connection requires a PPK, and the peer has used none",
            Denial::Lease => "the inner address is outside the connection's pool",
            Denial::Certificate(distrust) => distrust.text(),
            Denial::Children => {
                "the child was removed, its traffic selectors were narrowed, or its mapping has changed"
            }
            Denial::Selectors => "the peer has chosen too many traffic selectors",
        }
    }
}

/// The SAs to delete so that an IKE SA complies with a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deletion {
    Ike(Denial),
    /// Some of its Child SAs. A rekey cannot narrow a Child SA, so it is deleted (RFC 7296, 2.9.2).
    Children(Vec<ChildSpi>),
}

/// Returns the SAs of `record` that `gateway` no longer admits, if any. An IKE SA that would lose all its Child SAs is
/// deleted as a whole, because most clients reconnect only then.
pub fn deletion(gateway: &Gateway, record: &IkeRecord, utc: Millis) -> Option<Deletion> {
    if record.phase != Phase::Established {
        return None;
    }
    let connection = match admit(gateway, record, utc) {
        Ok(connection) => connection,
        Err(denial) => return Some(Deletion::Ike(denial)),
    };
    let open = || record.children.iter().filter(|child| !matches!(child.phase, ChildPhase::Closing { .. }));
    let narrowed = open().filter(|child| restricted(gateway, connection, record, child).is_some());
    let narrowed: Vec<ChildSpi> = narrowed.map(|child| child.spi_in).collect();
    match narrowed.len() {
        0 => None,
        all if all == open().count() => Some(Deletion::Ike(Denial::Children)),
        _ => Some(Deletion::Children(narrowed)),
    }
}

/// Returns the connection of `gateway` that admits the peer of `record`. Child SAs are checked by [`restricted`].
pub fn admit<'a>(gateway: &'a Gateway, record: &IkeRecord, utc: Millis) -> Result<&'a Connection, Denial> {
    let connection = gateway.connection(&record.connection).ok_or(Denial::Connection)?;
    check_peer(connection, record)?;
    check_method(connection, record, utc)?;
    check_secrets(gateway, connection, record)?;
    if connection.ppk.required && record.has_used_ppk() == Some(false) {
        return Err(Denial::Ppk);
    }
    if selector_budget::is_exceeded(connection, record) {
        return Err(Denial::Selectors);
    }
    let leasable = |ip: &IpAddr| gateway.pool_with(connection, *ip).is_some();
    record.inner_addresses.iter().all(leasable).then_some(connection).ok_or(Denial::Lease)
}

/// Returns the local and remote selectors of `child` that `connection` still admits, or `None` if it admits all.
pub fn restricted(
    gateway: &Gateway,
    connection: &Connection,
    record: &IkeRecord,
    child: &ChildRecord,
) -> Option<(Vec<Selector>, Vec<Selector>)> {
    let Some(policy) = connection.children.iter().find(|policy| policy.name == child.name) else {
        return Some(Default::default());
    };
    let local = &*policy.local_selectors(&[record.path.local.ip()]);
    let peer = policy.has_dynamic_remote().then(|| peer_addresses(gateway, connection, record));
    let remote = &*policy.remote_selectors(&peer.unwrap_or_default());
    let within = |used: &[Selector], allowed| used.iter().all(|selector| is_covered(selector, allowed));
    // The nodes enforce a revision at different moments, so a Child SA that followed it could get another peer's packets.
    if is_remapped(policy, child) {
        return Some(Default::default());
    }
    if within(&child.local_ts, local) && within(&child.remote_ts, remote) {
        return None;
    }
    let common = |used: &[Selector], allowed: &[Selector]| {
        used.iter().flat_map(|used| allowed.iter().filter_map(|allowed| used.intersect(allowed))).collect()
    };
    Some((common(&child.local_ts, local), common(&child.remote_ts, remote)))
}

/// Returns true if `policy` gives the networks of `child` other addresses on our side than its record does.
pub fn is_remapped(policy: &Child, child: &ChildRecord) -> bool {
    !policy.mapping.agrees_with(&child.mapping, &child.local_ts, &child.remote_ts)
}

/// Returns the routing of a Child SA of `record` whose child has the `configured` one. Leased addresses are always
/// routed, and an IKE SA that is being deleted ranks behind all others.
pub fn routing(configured: Option<&Routing>, record: &IkeRecord) -> Routing {
    let mut routing = configured.cloned().unwrap_or_default();
    if let Some(routes) = &mut routing.routes {
        routes.extend(record.inner_addresses.iter().filter_map(|&ip| Selector::host(ip).as_network()));
    }
    if matches!(record.phase, Phase::Closing { .. }) {
        routing.priority = u32::MAX;
    }
    routing
}

/// Returns true if `record` was authenticated with a secret of `old` whose value differs in `new`.
pub fn uses_replaced_secret(old: &Gateway, new: &Gateway, record: &IkeRecord) -> bool {
    let inferred = || {
        let Some(connection) = old.connection(&record.connection) else { return Vec::new() };
        let ppk_id = connection.ppk.initiator_id().filter(|_| connection.ppk.required);
        secrets_for(old, connection, record, ppk_id)
    };
    let used = if record.secrets.is_empty() { inferred() } else { record.secrets.clone() };
    used.iter().any(|used| {
        let digest = |gateway| used.counterpart(gateway, record).map(|secret| secret.digest);
        digest(old) == Some(used.digest) && digest(new).is_some_and(|digest| digest != used.digest)
    })
}

/// Returns the secrets of `gateway` with which the peer of `record` authenticates on `connection`.
pub(crate) fn secrets_for(
    gateway: &Gateway,
    connection: &Connection,
    record: &IkeRecord,
    ppk_id: Option<&[u8]>,
) -> Vec<UsedSecret> {
    let own = secret_kind(connection).map(|kind| (kind, &[][..]));
    let wanted = own.into_iter().chain(ppk_id.map(|id| (SecretKind::Ppk, id)));
    wanted.filter_map(|(kind, id)| UsedSecret::select(gateway, kind, record, id).into_iter().next()).collect()
}

/// Returns the addresses that a `dynamic` remote selector may keep: the leased ones, or without a pool the outer one.
fn peer_addresses(gateway: &Gateway, connection: &Connection, record: &IkeRecord) -> Vec<IpAddr> {
    match peer_address::ProvenAddress::of(connection, record.path) {
        Some(proven) => Vec::from_iter(proven.as_selector(connection, gateway)),
        None => record.inner_addresses.clone(),
    }
}

fn check_peer(connection: &Connection, record: &IkeRecord) -> Result<(), Denial> {
    let peer = &record.peer_id;
    // As initiator we record the configured identity, not the one that the certificate named.
    let kind_fits = record.certified.is_none()
        || connection.admits_type(peer)
        || connection.peer_identity().as_ref() == Some(peer);
    if !connection.admits(peer) || !kind_fits {
        return Err(Denial::Identity);
    }
    if !peer_address::admits(connection, record, record.ike_path().peer.ip()) {
        return Err(Denial::Address);
    }
    if !connection.is_served_at(record.ike_path().local.ip()) {
        return Err(Denial::LocalAddress);
    }
    Ok(())
}

fn check_method(connection: &Connection, record: &IkeRecord, utc: Millis) -> Result<(), Denial> {
    // A record of an older release names no secret, and fits either kind.
    let has_used = |kind| record.secrets.iter().any(|used| used.kind == kind);
    let used_psk = has_used(SecretKind::Psk);
    let used_password = has_used(SecretKind::Password) || has_used(SecretKind::Managed);
    match (&connection.remote_auth, &record.certified, &record.session) {
        (Auth::Certificate(authorities) | Auth::Tls(authorities), Some(path), _) => {
            authorities.revalidate(path, utc.0 / 1_000).map_err(Denial::Certificate)
        }
        (Auth::Radius(radius), _, Some(session)) if session.radius == radius.name => {
            if !connection.has_rules && !session.groups.filter_ids.is_empty() {
                return Err(Denial::Filter);
            }
            // Before cluster version 3, all names were trusted and no session was marked as verified.
            let is_claimed = connection.is_unverified(&record.peer_id) && !session.groups.verified;
            let classes = if is_claimed { &[] } else { &session.class[..] };
            connection.admits_class(classes).then_some(()).ok_or(Denial::Group)
        }
        // The new IKE SA of a rekey collision gets the session only together with the children.
        (Auth::Radius(_), None, None) if record.children.is_empty() && !used_psk && !used_password => Ok(()),
        (Auth::Eap, None, None) if !used_psk => Ok(()),
        (Auth::Psk, None, None) if !used_password => Ok(()),
        _ => Err(Denial::Method),
    }
}

fn check_secrets(gateway: &Gateway, connection: &Connection, record: &IkeRecord) -> Result<(), Denial> {
    let remains = |used: &UsedSecret| {
        // The log entry that removes a managed user also closes the user's IKE SAs.
        if used.kind == SecretKind::Managed {
            return true;
        }
        let allowed = used.kind != SecretKind::Ppk || connection.ppk.allows(&used.ppk_id);
        let now = used.counterpart(gateway, record).filter(|_| allowed);
        // A secret remains as long as its value or its element of `ids` does.
        now.is_some_and(|now| now.digest == used.digest || gateway.has_secret_for(used.kind, &used.pattern))
    };
    // These two also hold for records that do not name their secrets.
    let selectable = secret_kind(connection).is_none_or(|kind| {
        record.secrets.iter().any(|used| used.kind == kind || used.kind == SecretKind::Managed)
            || gateway.secret(kind, &record.local_id, &record.peer_id).is_some()
    });
    let mut ppk_ids = gateway.ppks.iter().flat_map(|ppk| &ppk.ids);
    let has_ppk = !connection.ppk.required
        || connection.ppk.initiator_id().is_some_and(|id| gateway.ppk(id).is_some())
        || ppk_ids.any(|id| id.may_overlap(&connection.ppk.id));
    (selectable && has_ppk && record.secrets.iter().all(remains)).then_some(()).ok_or(Denial::Secret)
}

/// Returns the kind of secret that `connection` looks up by the peer's identity.
fn secret_kind(connection: &Connection) -> Option<SecretKind> {
    match (&connection.local_auth, &connection.remote_auth) {
        (_, Auth::Eap) => Some(SecretKind::Password),
        (Auth::Psk, _) | (_, Auth::Psk) => Some(SecretKind::Psk),
        _ => None,
    }
}

/// Returns true if the address ranges of `allowed` together contain `selector`, each with all its protocols and ports.
pub(crate) fn is_covered(selector: &Selector, allowed: &[Selector]) -> bool {
    if allowed.contains(selector) {
        return true;
    }
    let number = |ip| match ip {
        IpAddr::V4(ip) => u128::from(u32::from(ip)),
        IpAddr::V6(ip) => u128::from(ip),
    };
    let common = allowed.iter().filter_map(|allowed| selector.intersect(allowed));
    let whole =
        common.filter(|part| Selector { start: selector.start, end: selector.end, ..*part } == *selector);
    let mut ranges: Vec<(u128, u128)> = whole.map(|part| (number(part.start), number(part.end))).collect();
    ranges.sort_unstable();
    let mut next = number(selector.start);
    for (start, end) in ranges {
        if start > next {
            return false;
        }
        if end == number(selector.end) {
            return true;
        }
        next = next.max(end + 1);
    }
    false
}
