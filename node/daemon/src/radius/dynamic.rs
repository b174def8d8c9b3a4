//! RADIUS dynamic authorization (RFC 5176): servers disconnect sessions that they admitted, or change their timeout.
//!
//! ```text
//!   server ─> any node, UDP port 3799 ─┬─ invalid datagram: counted, no response
//!                                      ├─ retransmission ─> the cached response
//!                                      └─ new request ─> matching sessions ─> their owners ─> ACK, or NAK with a cause
//! ```
//!
//! A node listens on the local addresses from which it reaches authorized servers, and on the service address that it
//! sends as NAS-IP-Address. A replayed request has no effect: one with a timestamp does not match newer sessions, and one
//! without can only disconnect a session by its id, which is never reused. The cache of responses is local, so a session
//! also records its latest CoA-Requests in the log.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ipsec::policy::{Gateway, Radius};
use ipsec::radius::{
    AUTHENTICATOR_LEN, Cause, DiscardReason, DynamicAction, DynamicCommand, DynamicRequest, PACKET_LEN_MAX,
    SessionFilter,
};
use ipsec::record::{Coa, IkeRecord};
use ipsec::types::{Millis, Spi};
use node_api::error::Exit;
use node_config::active::CurrentGateway;
use node_control::ControlResult;
use node_observe::{HealthCode, Observe};
use parking_lot::{Mutex, MutexGuard};
use raft::task::SpawnBoxed;
use tokio::net::UdpSocket;
use tokio::task::{AbortHandle, JoinSet};

use super::connect;
use crate::cluster::time::ClusterClock;

/// RFC 5176, 2.3.
const PORT: u16 = 3799;

/// Interval for rechecking the host's addresses and routes, which can change.
const REBIND_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum age of a request and the lifetime of its cached response. They must be equal (RFC 5176, 6.3).
const REPLAY_WINDOW: Duration = Duration::from_secs(300);

/// Limits on cached responses and requests in progress, since a holder of the secret could send any number.
const CACHED_MAX: usize = 4_096;
const IN_PROGRESS_MAX: usize = 64;

/// Tolerance for clock skew and the one-second resolution of server timestamps.
const CLOCK_SKEW_MS: u64 = 2_000;

/// The session operations that dynamic authorization needs.
pub trait Sessions: Send + Sync + 'static {
    /// Returns the active sessions that `fits` accepts, each with whether its segment is currently served. `fits` must
    /// accept only sessions that match `filter`, by which they are looked up.
    fn find(&self, filter: &SessionFilter, fits: &dyn Fn(&IkeRecord) -> bool) -> Vec<(Arc<IkeRecord>, bool)>;
    /// Returns true if another node also receives, and answers, what is sent to a service address over the link on which
    /// this node has the address `own`.
    fn another_node_answers(&self, own: IpAddr) -> bool;
    /// Returns true if `address` is the public address of a member with `steering = "own"`.
    fn is_member_address(&self, address: IpAddr) -> bool;
    /// Disconnects a session. Returns once the change is committed.
    fn disconnect(&self, spi: Spi) -> impl Future<Output = ControlResult<()>> + Send;
    /// Sets the end time of a session, in UTC. Returns once the change is committed. Fails with `Usage` if `coa` is
    /// outdated.
    fn set_session_end(
        &self,
        spi: Spi,
        until: Millis,
        coa: Option<Coa>,
    ) -> impl Future<Output = ControlResult<()>> + Send;
}

/// Maintains a listener on each local address that reaches an authorized server, and on the NAS address. Never returns.
pub async fn serve<S: Sessions>(
    sessions: Arc<S>,
    gateway: CurrentGateway,
    observe: Observe,
    cluster_clock: ClusterClock,
) {
    let handler = RequestHandler {
        sessions,
        gateway: gateway.clone(),
        observe,
        cluster_clock,
        seen: Mutex::default(),
        own: Mutex::default(),
    };
    let handler = Arc::new(handler);
    let mut enforced = gateway.enforced();
    let mut listeners = JoinSet::new();
    let mut open: HashMap<IpAddr, AbortHandle> = HashMap::new();
    loop {
        let current = gateway.load().clone();
        let own = own_addresses(&current).await;
        let nas = current.addresses.first().filter(|_| !own.is_empty());
        let wanted: BTreeSet<IpAddr> = own.values().chain(nas).copied().collect();
        *handler.own.lock() = own;
        open.retain(|address, listener| {
            let stays = wanted.contains(address) && !listener.is_finished();
            if !stays {
                listener.abort();
            }
            stays
        });
        while listeners.try_join_next().is_some() {}
        let mut failures = Vec::new();
        for address in wanted {
            let Entry::Vacant(entry) = open.entry(address) else { continue };
            match UdpSocket::bind((address, PORT)).await {
                Ok(socket) => {
                    _ = entry.insert(listeners.spawn_boxed(listen(socket, address, handler.clone())))
                }
                // No request reaches this node at an address that it lacks.
                Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {}
                Err(error) => failures.push(format!("{}: {error}", SocketAddr::new(address, PORT))),
            }
        }
        handler.observe.check(HealthCode::RadiusPort, !failures.is_empty(), || {
            format!("cannot listen for Disconnect and CoA requests on {}", failures.join("; "))
        });
        tokio::select! {
            // `gateway` holds the sender, so the channel stays open.
            _ = enforced.changed() => {}
            () = tokio::time::sleep(REBIND_INTERVAL) => {}
        }
    }
}

/// Returns the local address from which this node reaches each authorized server.
async fn own_addresses(gateway: &Gateway) -> HashMap<IpAddr, IpAddr> {
    let mut own = HashMap::new();
    for &server in gateway.radius.iter().filter(|radius| radius.requests).flat_map(|radius| &radius.servers) {
        // A server without a route cannot reach this node either.
        if let Ok(local) = connect(server).await.and_then(|socket| socket.local_addr()) {
            own.insert(server.ip(), local.ip());
        }
    }
    own
}

/// Serves requests until the socket fails or the task is aborted.
async fn listen<S: Sessions>(socket: UdpSocket, local: IpAddr, handler: Arc<RequestHandler<S>>) {
    let socket = Arc::new(socket);
    let (mut in_progress, mut buffer) = (JoinSet::new(), vec![0; PACKET_LEN_MAX]);
    while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
        while in_progress.try_join_next().is_some() {}
        if handler.is_for_another_node(from.ip(), local) {
            continue;
        }
        let answer = match handler.validate(&buffer[..length], from) {
            Ok(Disposition::Respond(answer)) => answer,
            Ok(Disposition::Wait) => continue,
            Ok(Disposition::Execute(demand, sections)) => {
                let (handler, socket) = (handler.clone(), socket.clone());
                in_progress.spawn_boxed(async move {
                    let answer = handler.execute(&demand, &sections, local).await;
                    // If the response is lost, the server retransmits.
                    let _ = socket.send_to(&answer, from).await;
                });
                continue;
            }
            Err(stray) => {
                handler.observe.metrics().esp_dropped(stray.label(), 1);
                continue;
            }
        };
        let _ = socket.send_to(&answer, from).await;
    }
}

/// Validates and executes requests for all listeners.
struct RequestHandler<S> {
    sessions: Arc<S>,
    gateway: CurrentGateway,
    observe: Observe,
    /// The clock that timestamps sessions.
    cluster_clock: ClusterClock,
    /// Recent requests by Request Authenticator, which only retransmissions share.
    seen: Mutex<HashMap<[u8; AUTHENTICATOR_LEN], SeenRequest>>,
    /// The result of `own_addresses`.
    own: Mutex<HashMap<IpAddr, IpAddr>>,
}

struct SeenRequest {
    at: Instant,
    /// `None` while the request is in progress.
    response: Option<Vec<u8>>,
}

enum Disposition {
    Respond(Vec<u8>),
    /// A retransmission of a request in progress. The original's response will answer it.
    Wait,
    /// A new request, with the names of the sections whose sessions it may affect.
    Execute(Box<DynamicRequest>, Vec<String>),
}

impl<S: Sessions> RequestHandler<S> {
    /// If all nodes executed a request, the slower ones would find no session and send a NAK.
    fn is_for_another_node(&self, server: IpAddr, local: IpAddr) -> bool {
        let own = self.own.lock().get(&server).copied();
        self.gateway.load().addresses.contains(&local)
            && own.is_some_and(|own| own != local && self.sessions.another_node_answers(own))
    }

    //= RA-12
    //= RA-15
    fn validate(&self, datagram: &[u8], from: SocketAddr) -> Result<Disposition, DiscardReason> {
        let gateway = self.gateway.load();
        let is_authorized = |radius: &&Arc<Radius>| {
            radius.requests && radius.servers.iter().any(|server| server.ip() == from.ip())
        };
        // Several sections may name the same server address, with the same secret or different ones.
        let mut opened = Vec::new();
        let mut discard = DiscardReason::UnknownSender;
        for radius in gateway.radius.iter().filter(is_authorized) {
            match DynamicRequest::open_ignoring(datagram, &radius.secret, &radius.restrictions.ignored) {
                Ok(demand) => opened.push((radius.name.clone(), demand)),
                Err(why) => discard = why,
            }
        }
        let (demand, sections) = self.combine(opened).ok_or(discard)?;
        // Like the dates in a certificate, the timestamp comes from another machine's clock.
        let now = self.cluster_clock.certificate_time();
        if demand.at.is_some_and(|at| u128::from(at.0.abs_diff(now.0)) > REPLAY_WINDOW.as_millis()) {
            return Err(DiscardReason::Stale);
        }
        let mut seen = self.lock();
        if let Some(known) =
            seen.get(&demand.authenticator()).filter(|seen| seen.at.elapsed() < REPLAY_WINDOW)
        {
            return Ok(known.response.clone().map_or(Disposition::Wait, Disposition::Respond));
        }
        seen.retain(|_, seen| seen.at.elapsed() < REPLAY_WINDOW);
        let in_progress = seen.values().filter(|seen| seen.response.is_none()).count();
        if seen.len() >= CACHED_MAX || in_progress >= IN_PROGRESS_MAX {
            return Ok(Disposition::Respond(encode_response(&demand, Err(Cause::ResourcesUnavailable))));
        }
        seen.insert(demand.authenticator(), SeenRequest { at: Instant::now(), response: None });
        Ok(Disposition::Execute(Box::new(demand), sections))
    }

    /// Combines one request as each named section has read it. The sections may ignore different attributes: one that
    /// refuses the request decides if it has a matching session, since a request succeeds for all sessions or for none.
    fn combine(&self, opened: Vec<(String, DynamicRequest)>) -> Option<(DynamicRequest, Vec<String>)> {
        let (accepting, mut refusing): (Vec<_>, Vec<_>) =
            opened.into_iter().partition(|(_, demand)| demand.command.is_ok());
        if let Some(command) = accepting.first().and_then(|(_, demand)| demand.command.as_ref().ok()) {
            refusing.retain(|(section, _)| self.has_session(section, &command.sessions));
        }
        let deciding = if refusing.is_empty() { accepting } else { refusing };
        let (sections, mut demands): (Vec<String>, Vec<DynamicRequest>) = deciding.into_iter().unzip();
        Some((demands.pop()?, sections))
    }

    fn has_session(&self, section: &str, filter: &SessionFilter) -> bool {
        let fits = |record: &IkeRecord| {
            record.session.as_ref().is_some_and(|it| it.radius == section && filter.matches(record, it))
        };
        !self.sessions.find(filter, &fits).is_empty()
    }

    /// Executes a request. Returns the response and caches it for retransmissions.
    async fn execute(&self, demand: &DynamicRequest, sections: &[String], local: IpAddr) -> Vec<u8> {
        let done = match &demand.command {
            Ok(command) => self.apply(command, demand, sections, local).await,
            Err(cause) => Err(*cause),
        };
        let radius = sections.join(", ");
        if !demand.unsupported.is_empty() {
            let attributes = node_observe::radius_restrictions::names(&demand.unsupported);
            tracing::warn!(radius, attributes, "RADIUS request refused: unsupported attributes");
        }
        let action = demand.command.as_ref().ok().map(|command| command.action);
        tracing::info!(radius, ?action, refused = ?done.err(), "RADIUS dynamic authorization request handled");
        let answer = encode_response(demand, done);
        if let Some(seen) = self.lock().get_mut(&demand.authenticator()) {
            seen.response = Some(answer.clone());
        }
        answer
    }

    //= RA-13
    //= RA-15
    async fn apply(
        &self,
        command: &DynamicCommand,
        demand: &DynamicRequest,
        sections: &[String],
        local: IpAddr,
    ) -> Result<(), Cause> {
        let made_at = demand.at;
        let by_id = command.sessions.session.is_some();
        if made_at.is_none() && !(by_id && command.action == DynamicAction::Disconnect) {
            return Err(Cause::MissingAttribute);
        }
        let ours = self.gateway.load().addresses.clone();
        let is_ours = |&ip: &IpAddr| ip == local || ours.contains(&ip) || self.sessions.is_member_address(ip);
        if !command.sessions.gateway_addresses.iter().all(is_ours) {
            return Err(Cause::OtherGateway);
        }
        let found = self.sessions.find(&command.sessions, &|record| {
            record.session.as_ref().is_some_and(|session| {
                let existed = by_id || made_at.is_some_and(|at| session.since <= at.after(CLOCK_SKEW_MS));
                sections.contains(&session.radius) && existed && command.sessions.matches(record, session)
            })
        });
        if found.is_empty() {
            return Err(Cause::SessionNotFound);
        }
        if found.iter().any(|(_, served)| !served) {
            return Err(Cause::ResourcesUnavailable);
        }
        let coa = made_at.map(|at| Coa { at, id: u128::from_be_bytes(demand.authenticator()) as u64 });
        let each = found.iter().map(|(record, _)| self.apply_to_session(command.action, record.spi, coa));
        join_all(each).await.into_iter().collect()
    }

    async fn apply_to_session(&self, action: DynamicAction, spi: Spi, coa: Option<Coa>) -> Result<(), Cause> {
        let (done, cause) = match action {
            DynamicAction::Disconnect => (self.sessions.disconnect(spi).await, Cause::SessionNotRemovable),
            DynamicAction::SetTimeout(seconds) => {
                let until = self.cluster_clock.utc().after(u64::from(seconds) * 1_000);
                (self.sessions.set_session_end(spi, until, coa).await, Cause::ResourcesUnavailable)
            }
        };
        match done {
            Ok(()) => Ok(()),
            // The client has already disconnected.
            Err(error) if error.exit == Exit::NotFound && action == DynamicAction::Disconnect => Ok(()),
            Err(error) => {
                tracing::warn!(%spi, why = error.why, "RADIUS dynamic authorization request failed: {}", error.what);
                let is_outdated = error.exit == Exit::Usage && action != DynamicAction::Disconnect;
                Err(if is_outdated { Cause::InvalidRequest } else { cause })
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<[u8; AUTHENTICATOR_LEN], SeenRequest>> {
        self.seen.lock()
    }
}

/// Encodes the response. If the echoed attributes leave no room, returns an empty datagram, which servers ignore.
fn encode_response(demand: &DynamicRequest, done: Result<(), Cause>) -> Vec<u8> {
    demand.respond(done).unwrap_or_default()
}

#[cfg(test)]
mod tests;
