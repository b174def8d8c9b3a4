//! `pontoon access`: what a peer may reach under this node's active configuration.

pub(super) mod changes;
mod denied;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crypto::certificate::IssuerId;
use ipsec::admission;
use ipsec::esp::flow::protocol::{TCP, UDP};
use ipsec::policy::access::{Grant, Issued, Peer};
use ipsec::policy::{Auth, Connection, Gateway, IdPattern, Identity, ManagedUser, Selector, UserName};
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::Millis;
use node_api::access::{Access, AccessGrant, ConnectionAccess};
use node_api::error::UserError;
use node_config::networks::{selector, selector_text};
use node_control::config::blocking;
use node_control::{ControlResult, Handle, call};
use raft::state::{IssuedCertificate, PeerText, State};

use super::users::other_ways_in;
use crate::daemon::Daemon;

/// The connections of a peer, each with the peer's groups on it.
type Memberships = BTreeSet<(String, Vec<String>)>;

/// Determines the memberships of peers at one time.
struct Peers<'a> {
    state: &'a State,
    utc: Millis,
}

impl Handle<call::Access> for Daemon {
    async fn handle(&self, call: call::Access) -> ControlResult<Access> {
        let (state, gateway, utc) = (self.member()?.state(), self.gateway.load().clone(), self.clock.utc());
        blocking(move || describe(call, &Peers { state: &state, utc }, &gateway)).await?
    }
}

fn describe(call: call::Access, peers: &Peers<'_>, gateway: &Gateway) -> ControlResult<Access> {
    let call::Access { user, destination } = call;
    let wanted = destination.as_deref().map(parse_destination).transpose()?;
    let is_wanted = |it: &Selector| wanted.iter().flatten().any(|wanted| wanted.intersect(it).is_some());
    let (text, name) = (PeerText::new(&user), UserName::of_login(user.as_bytes()));
    let (managed, own) = (peers.state.users().get(&name), peers.state.records_of_user(&name));
    let id =
        managed.map(|it| it.name.identity()).or_else(|| gateway.matching.identity(&IdPattern(user.clone())));
    let mut tunnels =
        Vec::from_iter(peers.state.records().filter(|it| own.contains(&it.spi) || text.matches(it)));
    let mut memberships: Memberships = tunnels.iter().flat_map(|it| peers.of_tunnel(it, gateway)).collect();
    let (mut connected, mut notices) = (!memberships.is_empty(), Vec::new());
    let (has_records, mut ways_in) =
        (!peers.issued(&name, managed).is_empty(), other_ways_in(gateway, &user));
    // A tunnel keeps its connection, which need not be the one that a login selects now.
    if let Some(id) = id.as_ref().filter(|_| connected) {
        for (next, _) in peers.of_name(id, managed, gateway) {
            if memberships.iter().all(|(name, _)| *name != next) {
                notices.push(format!(
                    "{user} is connected; the next login may get connection {next} (not counted above)"
                ));
            }
        }
    }
    if let Some(id) = id.filter(|_| !connected) {
        memberships = peers.of_name(&id, managed, gateway);
        for (name, groups) in peers.of_subjects(&id, managed, gateway).difference(&memberships) {
            let groups = if groups.is_empty() { "none".to_owned() } else { groups.join(", ") };
            notices.push(format!(
                "a client that sends its certificate's subject, as Windows does, gets connection {name}, \
                 groups: {groups} (not counted above)"
            ));
        }
        if !has_records && (managed.is_none() || memberships.is_empty()) {
            let own_ca = gateway.own_ca_connections(&id);
            let credential = "a certificate of the cluster's CA, which has no record of one";
            ways_in.extend(own_ca.iter().map(|it| (it.name.as_str(), credential.to_owned())));
        }
        // Any RADIUS user can claim a name, so such a tunnel stands only for a login that is expected there.
        let unverified = id.unverified();
        tunnels = peers.state.records_of_peer(&unverified).collect();
        let mut claimed: Memberships = tunnels.iter().flat_map(|it| peers.of_tunnel(it, gateway)).collect();
        claimed.retain(|(name, _)| memberships.iter().any(|(expected, _)| expected == name));
        if !claimed.is_empty() {
            notices.push(format!(
                "the peer is connected as {unverified}, which matches no group's ids; see names_verified"
            ));
            (memberships, connected) = (claimed, true);
        }
    }
    match managed {
        Some(it) if !it.is_active(peers.utc) => {
            notices.push("the user is disabled or has expired".to_owned())
        }
        _ if !memberships.is_empty() => {}
        Some(_) => notices.push("no connection takes the user's password or certificate".to_owned()),
        None => {
            let error = UserError::not_found(format!(
                "there is no user {user:?}, and no connection admits that name"
            ));
            return Err(match has_records {
                true => error
                    .why("its certificates are revoked, expired or not accepted")
                    .hint("pontoon pki list"),
                false => error.hint("pontoon user list"),
            });
        }
    }
    let counted: BTreeSet<&str> = memberships.iter().map(|(name, _)| name.as_str()).collect();
    for (name, credential) in ways_in.into_iter().filter(|_| !connected) {
        let omitted = if counted.contains(name) { "" } else { " (not counted above)" };
        notices.push(format!("connection {name} would admit {user} with {credential}{omitted}"));
    }
    let unknown =
        managed.into_iter().flat_map(|it| &it.groups).filter(|group| !gateway.access.has_rule_for(group));
    notices.extend(unknown.map(|group| format!("no rule names the user's group {group}")));
    let mut connections = Vec::new();
    for (name, groups) in memberships {
        let Some(connection) = gateway.connection(&name) else { continue };
        if !connected
            && connection.has_rules
            && let Auth::Radius(radius) = &connection.remote_auth
        {
            notices.push(format!("on {name}, groups from RADIUS are known only while the user is connected"));
            if radius.name_checks().contains(&false) && gateway.access.patterns().next().is_some() {
                notices.push(format!(
                    "on {name}, a name from PEAP, TTLS or EAP-TLS matches no group's ids; see names_verified"
                ));
            }
        }
        let mut grants = gateway.grants(connection, &groups);
        if wanted.is_some() {
            grants.retain(|it| !it.is_from && is_wanted(&it.selector));
            let service = connection.service_addresses(gateway);
            if !connection.children.iter().any(|child| child.mapped_local(service).iter().any(is_wanted)) {
                notices.push(match wanted.iter().flatten().find_map(|it| connection.mapped_local_part(it)) {
                    Some(ours) => {
                        format!("on {name}, give the destination's address in local_map: {}", ours.start)
                    }
                    None => format!("the destination is outside local_ts of {name}"),
                });
            }
        }
        let show = |Grant { rule, is_from, selector }: Grant<'_>| AccessGrant {
            rule: rule.map(str::to_owned),
            direction: direction(is_from).to_owned(),
            network: selector_text(&selector),
        };
        connections.push(ConnectionAccess {
            connection: name,
            groups,
            grants: grants.into_iter().map(show).collect(),
        });
    }
    let allowed = wanted.as_ref().map(|_| connections.iter().any(|it| !it.grants.is_empty()));
    let mut children = tunnels.iter().flat_map(|it| &it.children);
    if connected && allowed == Some(true) && !children.any(|it| it.mapped_local().iter().any(is_wanted)) {
        notices.push(format!(
            "{user} has no child SA for the destination yet; unless the gateway starts one, the peer must, as by reconnecting"
        ));
    }
    Ok(Access { user, connected, destination, allowed, connections, notices })
}

/// Returns the selectors that a destination stands for. A port without a protocol is one of TCP or UDP.
fn parse_destination(text: &str) -> ControlResult<Vec<Selector>> {
    if let Ok(it) = text.parse::<SocketAddr>() {
        let port = Selector { start_port: it.port(), end_port: it.port(), ..Selector::host(it.ip()) };
        return Ok([TCP, UDP].map(|protocol| Selector { protocol, ..port }).into());
    }
    let is_single = |it: &Selector| it.start == it.end && (it.any_port() || it.start_port == it.end_port);
    selector(text).ok().filter(is_single).map(|it| vec![it]).ok_or_else(|| {
        UserError::usage(format!("{text:?} is not an address with an optional port"))
            .hint("10.10.0.5, 10.10.0.5:443, '[2001:db8::5]:443' or '10.10.0.5[udp/53]'")
    })
}

fn direction(is_from: bool) -> &'static str {
    if is_from { "from" } else { "to" }
}

impl Peers<'_> {
    /// Returns nothing unless the tunnel is established and `gateway` admits it.
    fn of_tunnel(&self, record: &IkeRecord, gateway: &Gateway) -> Memberships {
        let (Phase::Established, Ok(connection)) =
            (record.phase, admission::admit(gateway, record, self.utc))
        else {
            return Memberships::new();
        };
        let peer = Peer::of(record, self.state.user_of(record), connection, gateway);
        [(connection.name.clone(), gateway.access.permit(&peer).groups())].into()
    }

    /// Returns the recorded certificates of a name. Those of a site do not belong to a managed user.
    fn issued(&self, name: &UserName, user: Option<&ManagedUser>) -> Vec<&IssuedCertificate> {
        let mut issued = Vec::from_iter(self.state.certificates().of_user(name));
        if user.is_none() {
            let of_gateways = self.state.certificates().iter().filter(|it| it.is_gateway);
            issued.extend(of_gateways.filter(|it| it.name.eq_ignore_ascii_case(name.as_str())));
        }
        issued
    }

    /// Returns the valid certificates of a name, or `None` if it has never had one.
    fn valid(&self, id: &Identity, user: Option<&ManagedUser>) -> Option<Vec<Issued>> {
        let records = self.issued(&UserName::of_identity(id), user);
        let valid = records.iter().filter(|it| it.revoked_at.is_none() && it.expires_at > self.utc.0 / 1_000);
        let issued = valid.map(|it| Issued::new(IssuerId(it.issuer), &it.name, &it.alternative_names));
        (!records.is_empty()).then(|| issued.collect())
    }

    /// Returns the memberships that a login would have.
    fn of_name(&self, id: &Identity, user: Option<&ManagedUser>, gateway: &Gateway) -> Memberships {
        let issued = self.valid(id, user);
        self.of_logins(&gateway.logins(id, user, issued.as_deref()), user, gateway)
    }

    /// Returns the memberships that a login would have with the subject of one of the name's certificates.
    fn of_subjects(&self, id: &Identity, user: Option<&ManagedUser>, gateway: &Gateway) -> Memberships {
        let issued = self.valid(id, user).unwrap_or_default();
        let logins = Vec::from_iter(issued.iter().flat_map(|it| gateway.subject_logins(user, it)));
        self.of_logins(&logins, user, gateway)
    }

    /// Returns nothing for a user who is disabled or has expired.
    fn of_logins(
        &self,
        logins: &[(&Connection, Peer<'_>)],
        user: Option<&ManagedUser>,
        gateway: &Gateway,
    ) -> Memberships {
        if user.is_some_and(|it| !it.is_active(self.utc)) {
            return Memberships::new();
        }
        logins.iter().map(|(it, peer)| (it.name.clone(), gateway.access.permit(peer).groups())).collect()
    }
}
