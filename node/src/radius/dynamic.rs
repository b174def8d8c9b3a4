//! What RADIUS servers want by themselves (RFC 5176): to end a session that they have let in, or to change when it ends.
//!
//! ```text
//!   server ─> any node, UDP port 3799 ─┬─ a Stray: counted, and nobody is answered
//!                                      ├─ the same request again ─> the same answer
//!                                      └─ an Order ─> its sessions ─> the owner of each ends it ─> ACK, or NAK and why
//! ```
//!
//! A node listens at those of its own addresses from which it asks servers that may do this, so that nobody else's network
//! has an open port. A request that was recorded ends nothing later: it has a time, and is not about sessions that are
//! younger; without a time it ends one session by its id, which never comes again.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ipsec::policy::{Gateway, Radius};
use ipsec::radius::{AUTHENTICATOR_LEN, Cause, Demand, Order, PACKET_LEN_MAX, Stray, Wish};
use ipsec::record::IkeRecord;
use ipsec::types::{Millis, Spi};
use tokio::net::UdpSocket;
use tokio::task::{AbortHandle, JoinSet};

use super::connect;
use crate::cluster::time::Calendar;
use crate::config::active::CurrentGateway;
use crate::control::Answer;
use crate::error::Exit;
use crate::observe::Observe;

/// RFC 5176, 2.3.
const PORT: u16 = 3799;

/// Addresses and routes of the machine come and go.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How old a request may be, and how long its answer is kept: the two must be one (RFC 5176, 6.3).
const WINDOW: Duration = Duration::from_secs(300);

/// Answers that are kept, and requests under way: who has the secret could ask without end.
const SEEN_MAX: usize = 4_096;
const UNDER_WAY_MAX: usize = 64;

/// Servers count in seconds, and their clocks are not ours.
const CLOCKS_MS: u64 = 2_000;

/// Who can do it.
pub trait Sessions: Send + Sync + 'static {
    /// Sessions that go on, and whether somebody serves them now.
    fn find(&self, fits: &dyn Fn(&IkeRecord) -> bool) -> Vec<(Arc<IkeRecord>, bool)>;
    /// Returns when it is committed.
    fn end(&self, spi: Spi) -> impl Future<Output = Answer<()>> + Send;
    /// The same for another end of it, in UTC.
    fn limit(&self, spi: Spi, until: Millis) -> impl Future<Output = Answer<()>> + Send;
}

/// For ever.
pub async fn serve<S: Sessions>(
    sessions: Arc<S>,
    gateway: CurrentGateway,
    observe: Observe,
    calendar: Calendar,
) {
    let desk = Arc::new(Desk::new(sessions, gateway.clone(), observe, calendar));
    let mut enforced = gateway.enforced();
    let mut listeners = JoinSet::new();
    let mut open: HashMap<IpAddr, AbortHandle> = HashMap::new();
    let mut refused = BTreeSet::new();
    loop {
        let current = gateway.load().clone();
        let wanted = own_addresses(&current).await;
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
                    open.insert(address, listeners.spawn(listen(socket, address, desk.clone())));
                }
                Err(error) if refused.insert(address) => {
                    tracing::warn!(%address, port = PORT, %error, "RADIUS servers cannot end sessions here");
                }
                Err(_) => {}
            }
        }
        tokio::select! {
            // The other end is in `gateway`.
            _ = enforced.changed() => {}
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
    }
}

/// From where we reach the servers that may demand something: there they reach us.
async fn own_addresses(gateway: &Gateway) -> BTreeSet<IpAddr> {
    let mut own = BTreeSet::new();
    for &server in gateway.radius.iter().filter(|radius| radius.requests).flat_map(|radius| &radius.servers) {
        // Without a way to it there is none from it either.
        if let Ok(local) = connect(server).await.and_then(|socket| socket.local_addr()) {
            own.insert(local.ip());
        }
    }
    own
}

/// Until the address is gone.
async fn listen<S: Sessions>(socket: UdpSocket, local: IpAddr, desk: Arc<Desk<S>>) {
    let socket = Arc::new(socket);
    let (mut under_way, mut buffer) = (JoinSet::new(), vec![0; PACKET_LEN_MAX]);
    while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
        while under_way.try_join_next().is_some() {}
        let answer = match desk.look(&buffer[..length], from) {
            Ok(Next::Answer(answer)) => answer,
            Ok(Next::Wait) => continue,
            Ok(Next::Do(demand, radius)) => {
                let (desk, socket) = (desk.clone(), socket.clone());
                under_way.spawn(async move {
                    let answer = desk.carry_out(&demand, &radius, local).await;
                    // Who does not get it asks again.
                    let _ = socket.send_to(&answer, from).await;
                });
                continue;
            }
            Err(stray) => {
                desk.observe.metrics().esp_dropped(stray.label(), 1);
                continue;
            }
        };
        let _ = socket.send_to(&answer, from).await;
    }
}

/// Where requests are judged, whatever address they come to.
struct Desk<S> {
    sessions: Arc<S>,
    gateway: CurrentGateway,
    observe: Observe,
    /// What sessions are stamped by.
    calendar: Calendar,
    /// By what only copies of a request have in common.
    seen: Mutex<HashMap<[u8; AUTHENTICATOR_LEN], Seen>>,
}

struct Seen {
    at: Instant,
    /// `None`: it is being worked on.
    answer: Option<Vec<u8>>,
}

enum Next {
    Answer(Vec<u8>),
    /// The answer comes when the first copy is done.
    Wait,
    Do(Box<Demand>, Arc<Radius>),
}

impl<S: Sessions> Desk<S> {
    fn new(sessions: Arc<S>, gateway: CurrentGateway, observe: Observe, calendar: Calendar) -> Desk<S> {
        Desk { sessions, gateway, observe, calendar, seen: Mutex::default() }
    }

    //= RA-12
    //= RA-15
    fn look(&self, datagram: &[u8], from: SocketAddr) -> Result<Next, Stray> {
        let gateway = self.gateway.load();
        let may = |radius: &&Arc<Radius>| {
            radius.requests && radius.servers.iter().any(|server| server.ip() == from.ip())
        };
        // Servers at one address may stand for several sections, each with a secret.
        let mut opened = Err(Stray::Stranger);
        for radius in gateway.radius.iter().filter(may) {
            opened = Demand::open_ignoring(datagram, &radius.secret, &radius.restrictions.ignored)
                .map(|demand| (demand, radius.clone()));
            if opened.is_ok() {
                break;
            }
        }
        let (demand, radius) = opened?;
        let now = self.calendar.utc();
        if demand.at.is_some_and(|at| u128::from(at.0.abs_diff(now.0)) > WINDOW.as_millis()) {
            return Err(Stray::Stale);
        }
        let mut seen = self.lock();
        if let Some(known) = seen.get(&demand.authenticator()).filter(|seen| seen.at.elapsed() < WINDOW) {
            return Ok(known.answer.clone().map_or(Next::Wait, Next::Answer));
        }
        seen.retain(|_, seen| seen.at.elapsed() < WINDOW);
        let under_way = seen.values().filter(|seen| seen.answer.is_none()).count();
        if seen.len() >= SEEN_MAX || under_way >= UNDER_WAY_MAX {
            return Ok(Next::Answer(answer(&demand, Err(Cause::ResourcesUnavailable))));
        }
        seen.insert(demand.authenticator(), Seen { at: Instant::now(), answer: None });
        Ok(Next::Do(Box::new(demand), radius))
    }

    /// The answer, which is that of all copies from now on.
    async fn carry_out(&self, demand: &Demand, radius: &Radius, local: IpAddr) -> Vec<u8> {
        let done = match &demand.order {
            Ok(order) => self.obey(order, demand.at, radius, local).await,
            Err(cause) => Err(*cause),
        };
        if !demand.unsupported.is_empty() {
            let attributes = crate::observe::radius_restrictions::names(&demand.unsupported);
            tracing::warn!(
                radius = radius.name,
                attributes,
                "RADIUS request refused: unsupported attributes"
            );
        }
        let wish = demand.order.as_ref().ok().map(|order| order.wish);
        tracing::info!(radius = radius.name, ?wish, refused = ?done.err(), "a RADIUS server has asked for something");
        let answer = answer(demand, done);
        if let Some(seen) = self.lock().get_mut(&demand.authenticator()) {
            seen.answer = Some(answer.clone());
        }
        answer
    }

    //= RA-13
    //= RA-15
    async fn obey(
        &self,
        order: &Order,
        made_at: Option<Millis>,
        radius: &Radius,
        local: IpAddr,
    ) -> Result<(), Cause> {
        let by_id = order.of.session.is_some();
        if made_at.is_none() && !(by_id && order.wish == Wish::Disconnect) {
            return Err(Cause::MissingAttribute);
        }
        let ours = self.gateway.load().addresses.clone();
        if !order.of.gateway_addresses.iter().all(|address| *address == local || ours.contains(address)) {
            return Err(Cause::OtherGateway);
        }
        let found = self.sessions.find(&|record| {
            record.session.as_ref().is_some_and(|session| {
                let existed = by_id || made_at.is_some_and(|at| session.since <= at.after(CLOCKS_MS));
                session.radius == radius.name && existed && order.of.fits(record, session)
            })
        });
        if found.is_empty() {
            return Err(Cause::SessionNotFound);
        }
        if found.iter().any(|(_, served)| !served) {
            return Err(Cause::ResourcesUnavailable);
        }
        let each = found.iter().map(|(record, _)| self.obey_for(order.wish, record.spi));
        join_all(each).await.into_iter().collect()
    }

    async fn obey_for(&self, wish: Wish, spi: Spi) -> Result<(), Cause> {
        let (done, cause) = match wish {
            Wish::Disconnect => (self.sessions.end(spi).await, Cause::SessionNotRemovable),
            Wish::Last(seconds) => {
                let until = self.calendar.utc().after(u64::from(seconds) * 1_000);
                (self.sessions.limit(spi, until).await, Cause::ResourcesUnavailable)
            }
        };
        match done {
            Ok(()) => Ok(()),
            // Its client was faster.
            Err(fault) if fault.exit == Exit::NotFound && wish == Wish::Disconnect => Ok(()),
            Err(fault) => {
                tracing::warn!(%spi, why = fault.why, "a RADIUS server does not get what it wants: {}", fault.what);
                Err(cause)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<[u8; AUTHENTICATOR_LEN], Seen>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Where what must go back leaves no room for an answer, an empty datagram: nobody takes it for one.
fn answer(demand: &Demand, done: Result<(), Cause>) -> Vec<u8> {
    demand.answer(done).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use crypto::Secret;
    use crypto::hash::md5;
    use ipsec::record::Session;
    use ipsec::types::Epoch;

    use super::*;
    use crate::error::Fault;
    use crate::io::clock::{Clock, SystemClock};
    use crate::segment::tests::established;

    const SERVER: &str = "10.10.0.5:40000";
    const LOCAL: &str = "10.10.0.11";
    const DISCONNECT: u8 = 40;
    const CHANGE: u8 = 43;

    /// One session, which can be ended as often as somebody wants it.
    struct Anna {
        record: Arc<IkeRecord>,
        served: bool,
        ended: AtomicUsize,
        limited: Mutex<Vec<Millis>>,
    }

    impl Sessions for Anna {
        fn find(&self, fits: &dyn Fn(&IkeRecord) -> bool) -> Vec<(Arc<IkeRecord>, bool)> {
            Some((self.record.clone(), self.served)).into_iter().filter(|(record, _)| fits(record)).collect()
        }

        async fn end(&self, _: Spi) -> Answer<()> {
            match self.ended.fetch_add(1, Ordering::Relaxed) {
                0 => Ok(()),
                1 => Err(Fault::not_found("no SA")),
                _ => Err(Fault::no_quorum("nobody can")),
            }
        }

        async fn limit(&self, _: Spi, until: Millis) -> Answer<()> {
            self.limited.lock().unwrap().push(until);
            Ok(())
        }
    }

    fn desk(served: bool) -> Desk<Anna> {
        let session = Session {
            id: Spi(0x0700_0000_0000_0001),
            epoch: Epoch(1),
            radius: "corp".into(),
            user: b"anna".to_vec(),
            class: Vec::new(),
            since: Millis(SystemClock.utc().0 - 60_000),
            until: None,
            interim_ms: None,
        };
        let record = Arc::new(IkeRecord { session: Some(session), ..established() });
        let radius = |name: &str, secret: &str, requests| {
            Arc::new(Radius {
                name: name.into(),
                servers: vec!["10.10.0.5:1812".parse().unwrap()],
                secret: Secret::from_slice(secret.as_bytes()),
                timeout_ms: 1_000,
                accounting: false,
                requests,
                restrictions: Default::default(),
            })
        };
        let gateway = CurrentGateway::default();
        let radius =
            vec![radius("quiet", "quiet", false), radius("lab", "lab", true), radius("corp", "corp", true)];
        let addresses = vec!["192.0.2.1".parse().unwrap()];
        gateway.enforce(Arc::new(Gateway { revision: 1, radius, addresses, ..Gateway::default() }));
        let anna = Anna { record, served, ended: AtomicUsize::new(0), limited: Mutex::default() };
        Desk::new(Arc::new(anna), gateway, Observe::new(), Calendar::default())
    }

    fn request(id: u8, code: u8, attributes: &[(u8, &[u8])], secret: &str) -> Vec<u8> {
        let attributes: Vec<u8> = attributes
            .iter()
            .flat_map(|(kind, value)| [&[*kind, 2 + value.len() as u8], *value].concat())
            .collect();
        let head = [code, id, 0, 20 + attributes.len() as u8];
        let proof = md5(&[&head, &[0; 16], &attributes, secret.as_bytes()]);
        [&head[..], &proof, &attributes].concat()
    }

    /// What is answered: the code, and the cause where there is one.
    async fn ask(desk: &Desk<Anna>, request: &[u8]) -> Result<(u8, u32), Stray> {
        let answer = match desk.look(request, SERVER.parse().unwrap())? {
            Next::Answer(answer) => answer,
            Next::Wait => return Ok((0, 0)),
            Next::Do(demand, radius) => desk.carry_out(&demand, &radius, LOCAL.parse().unwrap()).await,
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
    async fn strangers_and_old_requests_get_no_answer() {
        let desk = desk(true);
        let good = request(1, DISCONNECT, &[ID], "corp");
        let elsewhere = desk.look(&good, "10.10.0.6:3799".parse().unwrap()).map(drop);
        assert_eq!(elsewhere, Err(Stray::Stranger));
        for secret in ["guessed", "quiet"] {
            assert_eq!(ask(&desk, &request(1, DISCONNECT, &[ID], secret)).await, Err(Stray::Forged));
        }
        for ago in [301, -302] {
            let old = request(1, DISCONNECT, &[ID, (55, &seconds(ago))], "corp");
            assert_eq!(ask(&desk, &old).await, Err(Stray::Stale), "{ago} seconds");
        }
        assert_eq!(desk.sessions.ended.load(Ordering::Relaxed), 0);
        // Another section knows the server too, and not the session.
        assert_eq!(ask(&desk, &request(1, DISCONNECT, &[ID], "lab")).await, Ok((42, 503)));
    }

    //= test RA-13
    //= test RA-15
    #[tokio::test]
    async fn a_request_is_done_once_and_its_copies_have_its_answer() {
        let desk = desk(true);
        let first = request(1, DISCONNECT, &[USER, (55, &seconds(0))], "corp");
        let Ok(Next::Do(demand, radius)) = desk.look(&first, SERVER.parse().unwrap()) else {
            panic!("is it new?")
        };
        assert_eq!(ask(&desk, &first).await, Ok((0, 0)), "a copy waits for the first");
        desk.carry_out(&demand, &radius, LOCAL.parse().unwrap()).await;
        for _ in 0..3 {
            assert_eq!(ask(&desk, &first).await, Ok((41, 0)));
        }
        assert_eq!(desk.sessions.ended.load(Ordering::Relaxed), 1);
        // Who has gone by himself is gone; whom nobody can end is not.
        assert_eq!(ask(&desk, &request(2, DISCONNECT, &[ID], "corp")).await, Ok((41, 0)));
        assert_eq!(ask(&desk, &request(3, DISCONNECT, &[ID], "corp")).await, Ok((42, 504)));
    }

    #[tokio::test]
    async fn why_a_server_does_not_get_what_it_wants() {
        let (now, before) = (seconds(0), seconds(100));
        let (now, before) = ((55, &now[..]), (55, &before[..]));
        let (timeout, eva) = ((27, &[0, 0, 0, 60][..]), (1, &b"eva"[..]));
        let (service, own) = ((4, &[192, 0, 2, 1][..]), (4, &[10, 10, 0, 11][..]));
        let other = (4, &[192, 0, 2, 9][..]);
        for (code, attributes, answered) in [
            // It would end whatever session he has by the time that somebody repeats it.
            (DISCONNECT, vec![USER], (42, 402)),
            // That one has ended: this one is younger.
            (DISCONNECT, vec![USER, before], (42, 503)),
            (DISCONNECT, vec![USER, now, other], (42, 403)),
            (DISCONNECT, vec![eva, now], (42, 503)),
            (DISCONNECT, vec![ID, timeout], (42, 401)),
            (CHANGE, vec![ID, timeout], (45, 402)),
            (CHANGE, vec![ID, timeout, now, service], (44, 0)),
            (CHANGE, vec![ID, timeout, now, own], (44, 0)),
        ] {
            let desk = desk(true);
            assert_eq!(
                ask(&desk, &request(1, code, &attributes, "corp")).await,
                Ok(answered),
                "{attributes:?}"
            );
            let limited = desk.sessions.limited.lock().unwrap().clone();
            assert_eq!(limited.len(), usize::from(answered.0 == 44));
            assert!(limited.iter().all(|until| until.since(SystemClock.utc()) / 1_000 >= 58));
            assert_eq!(desk.sessions.ended.load(Ordering::Relaxed), 0);
        }
        let orphaned = desk(false);
        assert_eq!(ask(&orphaned, &request(1, DISCONNECT, &[ID], "corp")).await, Ok((42, 506)));
    }
}
