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

use std::collections::{BTreeSet, HashMap};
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
use node_observe::Observe;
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
    let mut refused = BTreeSet::new();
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
        for address in wanted {
            if open.contains_key(&address) {
                continue;
            }
            match UdpSocket::bind((address, PORT)).await {
                Ok(socket) => {
                    refused.remove(&address);
                    open.insert(address, listeners.spawn_boxed(listen(socket, address, handler.clone())));
                }
                Err(error) if refused.insert(address) => {
                    tracing::warn!(%address, port = PORT, %error, "cannot listen for RADIUS Disconnect and CoA requests");
                }
                Err(_) => {}
            }
        }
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
            Ok(Disposition::Execute(demand, radius)) => {
                let (handler, socket) = (handler.clone(), socket.clone());
                in_progress.spawn_boxed(async move {
                    let answer = handler.execute(&demand, &radius, local).await;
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
    Execute(Box<DynamicRequest>, Arc<Radius>),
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
        // Several sections, each with its own secret, may name the same server address.
        let mut opened = Err(DiscardReason::UnknownSender);
        for radius in gateway.radius.iter().filter(is_authorized) {
            opened = DynamicRequest::open_ignoring(datagram, &radius.secret, &radius.restrictions.ignored)
                .map(|demand| (demand, radius.clone()));
            if opened.is_ok() {
                break;
            }
        }
        let (demand, radius) = opened?;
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
        Ok(Disposition::Execute(Box::new(demand), radius))
    }

    /// Executes a request. Returns the response and caches it for retransmissions.
    async fn execute(&self, demand: &DynamicRequest, radius: &Radius, local: IpAddr) -> Vec<u8> {
        let done = match &demand.command {
            Ok(command) => self.apply(command, demand, radius, local).await,
            Err(cause) => Err(*cause),
        };
        if !demand.unsupported.is_empty() {
            let attributes = node_observe::radius_restrictions::names(&demand.unsupported);
            tracing::warn!(
                radius = radius.name,
                attributes,
                "RADIUS request refused: unsupported attributes"
            );
        }
        let action = demand.command.as_ref().ok().map(|command| command.action);
        tracing::info!(radius = radius.name, ?action, refused = ?done.err(), "RADIUS dynamic authorization request handled");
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
        radius: &Radius,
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
                session.radius == radius.name && existed && command.sessions.matches(record, session)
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
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use crypto::Secret;
    use crypto::hash::md5;
    use ipsec::record::Session;
    use ipsec::types::Epoch;
    use node_api::error::UserError;
    use node_io::clock::{Clock, SystemClock};

    use super::*;
    use crate::segment::tests::established;

    const SERVER: &str = "10.10.0.5:40000";
    const LOCAL: &str = "10.10.0.11";
    const DISCONNECT: u8 = 40;
    const CHANGE: u8 = 43;

    /// A single session that can be disconnected repeatedly.
    struct FakeSessions {
        record: Arc<IkeRecord>,
        served: bool,
        ended: AtomicUsize,
        limited: Mutex<Vec<Millis>>,
    }

    impl Sessions for FakeSessions {
        fn find(&self, _: &SessionFilter, fits: &dyn Fn(&IkeRecord) -> bool) -> Vec<(Arc<IkeRecord>, bool)> {
            Some((self.record.clone(), self.served)).into_iter().filter(|(record, _)| fits(record)).collect()
        }

        fn another_node_answers(&self, _: IpAddr) -> bool {
            true
        }

        fn is_member_address(&self, _: IpAddr) -> bool {
            false
        }

        async fn disconnect(&self, _: Spi) -> ControlResult<()> {
            match self.ended.fetch_add(1, Ordering::Relaxed) {
                0 => Ok(()),
                1 => Err(UserError::not_found("no SA")),
                _ => Err(UserError::no_quorum("no quorum")),
            }
        }

        async fn set_session_end(&self, _: Spi, until: Millis, _: Option<Coa>) -> ControlResult<()> {
            self.limited.lock().push(until);
            Ok(())
        }
    }

    fn new_handler(served: bool) -> RequestHandler<FakeSessions> {
        let session = Session {
            id: Spi(0x0700_0000_0000_0001),
            epoch: Epoch(1),
            radius: "corp".into(),
            user: b"anna".to_vec(),
            class: Vec::new(),
            groups: Default::default(),
            since: Millis(SystemClock.utc().0 - 60_000),
            until: None,
            idle_ms: None,
            interim_ms: None,
            latest_coas: Vec::new(),
            port: None,
        };
        let record = Arc::new(IkeRecord { session: Some(Box::new(session)), ..established() });
        let radius = |name: &str, secret: &str, requests| {
            Arc::new(Radius {
                name: name.into(),
                servers: vec!["10.10.0.5:1812".parse().unwrap()],
                secret: Secret::from_slice(secret.as_bytes()),
                requests,
                ..crate::radius::tests::radius(&[])
            })
        };
        let gateway = CurrentGateway::default();
        let radius =
            vec![radius("quiet", "quiet", false), radius("lab", "lab", true), radius("corp", "corp", true)];
        let addresses = vec!["192.0.2.1".parse().unwrap()];
        gateway.enforce(Arc::new(Gateway { revision: 1, radius, addresses, ..Gateway::default() }));
        let sessions = FakeSessions { record, served, ended: AtomicUsize::new(0), limited: Mutex::default() };
        let (observe, cluster_clock) = (Observe::new(), ClusterClock::default());
        RequestHandler {
            sessions: Arc::new(sessions),
            gateway,
            observe,
            cluster_clock,
            seen: Mutex::default(),
            own: Mutex::default(),
        }
    }

    fn request(id: u8, code: u8, attributes: &[(u8, &[u8])], secret: &str) -> Vec<u8> {
        let attributes: Vec<u8> = attributes
            .iter()
            .flat_map(|(kind, value)| [&[*kind, 2 + value.len() as u8], *value].concat())
            .collect();
        let head = [code, id, 0, 20 + attributes.len() as u8];
        let authenticator = md5(&[&head, &[0; 16], &attributes, secret.as_bytes()]);
        [&head[..], &authenticator, &attributes].concat()
    }

    /// Returns the response code and the Error-Cause, or 0 if there is none.
    async fn exchange(
        handler: &RequestHandler<FakeSessions>,
        request: &[u8],
    ) -> Result<(u8, u32), DiscardReason> {
        let answer = match handler.validate(request, SERVER.parse().unwrap())? {
            Disposition::Respond(answer) => answer,
            Disposition::Wait => return Ok((0, 0)),
            Disposition::Execute(demand, radius) => {
                handler.execute(&demand, &radius, LOCAL.parse().unwrap()).await
            }
        };
        let cause = answer.get(40..44).map_or(0, |cause| u32::from_be_bytes(cause.try_into().unwrap()));
        Ok((answer[0], cause))
    }

    fn seconds(ago: i64) -> [u8; 4] {
        ((SystemClock.utc().0 / 1_000) as i64 - ago).to_be_bytes()[4..].try_into().unwrap()
    }

    const ID: (u8, &[u8]) = (44, b"0700000000000001");
    const USER: (u8, &[u8]) = (1, b"anna");

    //= test RA-12
    //= test RA-15
    #[tokio::test]
    async fn unauthorized_and_stale_requests_get_no_response() {
        let handler = new_handler(true);
        let good = request(1, DISCONNECT, &[ID], "corp");
        let elsewhere = handler.validate(&good, "10.10.0.6:3799".parse().unwrap()).map(drop);
        assert_eq!(elsewhere, Err(DiscardReason::UnknownSender));
        for secret in ["guessed", "quiet"] {
            assert_eq!(
                exchange(&handler, &request(1, DISCONNECT, &[ID], secret)).await,
                Err(DiscardReason::Forged)
            );
        }
        for ago in [301, -302] {
            let old = request(1, DISCONNECT, &[ID, (55, &seconds(ago))], "corp");
            assert_eq!(exchange(&handler, &old).await, Err(DiscardReason::Stale), "{ago} seconds");
        }
        assert_eq!(handler.sessions.ended.load(Ordering::Relaxed), 0);
        // Another section names the same server but did not admit the session.
        assert_eq!(exchange(&handler, &request(1, DISCONNECT, &[ID], "lab")).await, Ok((42, 503)));
    }

    //= test RA-13
    //= test RA-15
    #[tokio::test]
    async fn retransmissions_get_cached_response() {
        let handler = new_handler(true);
        let first = request(1, DISCONNECT, &[USER, (55, &seconds(0))], "corp");
        let Ok(Disposition::Execute(demand, radius)) = handler.validate(&first, SERVER.parse().unwrap())
        else {
            panic!("expected a new request")
        };
        assert_eq!(exchange(&handler, &first).await, Ok((0, 0)), "a retransmission waits for the original");
        handler.execute(&demand, &radius, LOCAL.parse().unwrap()).await;
        for _ in 0..3 {
            assert_eq!(exchange(&handler, &first).await, Ok((41, 0)));
        }
        assert_eq!(handler.sessions.ended.load(Ordering::Relaxed), 1);
        // A session that has already ended gets an ACK; one that cannot be ended gets a NAK.
        assert_eq!(exchange(&handler, &request(2, DISCONNECT, &[ID], "corp")).await, Ok((41, 0)));
        assert_eq!(exchange(&handler, &request(3, DISCONNECT, &[ID], "corp")).await, Ok((42, 504)));
    }

    #[tokio::test]
    async fn only_requests_to_the_service_address_are_left_to_another_node() {
        let handler = new_handler(true);
        let [server, own, service] =
            ["10.10.0.5", LOCAL, "192.0.2.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        handler.own.lock().insert(server, own);
        assert!(handler.is_for_another_node(server, service) && !handler.is_for_another_node(server, own));
    }

    #[tokio::test]
    async fn rejected_requests_carry_error_cause() {
        let (now, before) = (seconds(0), seconds(100));
        let (now, before) = ((55, &now[..]), (55, &before[..]));
        let (timeout, eva) = ((27, &[0, 0, 0, 60][..]), (1, &b"eva"[..]));
        let (service, own) = ((4, &[192, 0, 2, 1][..]), (4, &[10, 10, 0, 11][..]));
        let other = (4, &[192, 0, 2, 9][..]);
        for (code, attributes, answered) in [
            // Without a timestamp, a replay would end the user's later sessions.
            (DISCONNECT, vec![USER], (42, 402)),
            // The session is newer than the request.
            (DISCONNECT, vec![USER, before], (42, 503)),
            (DISCONNECT, vec![USER, now, other], (42, 403)),
            (DISCONNECT, vec![eva, now], (42, 503)),
            (DISCONNECT, vec![ID, timeout], (42, 401)),
            (CHANGE, vec![ID, timeout], (45, 402)),
            (CHANGE, vec![ID, timeout, now, service], (44, 0)),
            (CHANGE, vec![ID, timeout, now, own], (44, 0)),
        ] {
            let handler = new_handler(true);
            assert_eq!(
                exchange(&handler, &request(1, code, &attributes, "corp")).await,
                Ok(answered),
                "{attributes:?}"
            );
            let limited = handler.sessions.limited.lock().clone();
            assert_eq!(limited.len(), usize::from(answered.0 == 44));
            assert!(limited.iter().all(|until| until.since(SystemClock.utc()) / 1_000 >= 58));
            assert_eq!(handler.sessions.ended.load(Ordering::Relaxed), 0);
        }
        let orphaned = new_handler(false);
        assert_eq!(exchange(&orphaned, &request(1, DISCONNECT, &[ID], "corp")).await, Ok((42, 506)));
    }
}
