//! Tests the validation and execution of Disconnect and CoA requests.

use std::sync::atomic::{AtomicUsize, Ordering};

use crypto::Secret;
use crypto::hash::md5;
use ipsec::radius::Attribute;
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
        Disposition::Execute(demand, sections) => {
            handler.execute(&demand, &sections, LOCAL.parse().unwrap()).await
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
    let Ok(Disposition::Execute(demand, sections)) = handler.validate(&first, SERVER.parse().unwrap()) else {
        panic!("expected a new request")
    };
    assert_eq!(exchange(&handler, &first).await, Ok((0, 0)), "a retransmission waits for the original");
    handler.execute(&demand, &sections, LOCAL.parse().unwrap()).await;
    for _ in 0..3 {
        assert_eq!(exchange(&handler, &first).await, Ok((41, 0)));
    }
    assert_eq!(handler.sessions.ended.load(Ordering::Relaxed), 1);
    // A session that has already ended gets an ACK; one that cannot be ended gets a NAK.
    assert_eq!(exchange(&handler, &request(2, DISCONNECT, &[ID], "corp")).await, Ok((41, 0)));
    assert_eq!(exchange(&handler, &request(3, DISCONNECT, &[ID], "corp")).await, Ok((42, 504)));
}

#[tokio::test]
async fn request_reaches_all_sections_that_share_the_secret() {
    const PORT_LIMIT: u8 = 62;
    // The sections that ignore the attribute, and the response for a session of `corp`.
    for (ignoring, answered) in
        [(vec!["twin", "corp"], (41, 0)), (vec!["corp"], (41, 0)), (vec!["twin"], (42, 401))]
    {
        let handler = new_handler(true);
        let corp = handler.gateway.load().radius("corp").unwrap().clone();
        let sections = ["twin", "corp"].map(|name| {
            let mut section = Radius { name: name.into(), ..Radius::clone(&corp) };
            if ignoring.contains(&name) {
                section.restrictions.ignored.push(Attribute::Standard(PORT_LIMIT));
            }
            Arc::new(section)
        });
        handler.gateway.enforce(Arc::new(Gateway {
            revision: 2,
            radius: sections.to_vec(),
            ..Gateway::default()
        }));
        let disconnect = request(1, DISCONNECT, &[ID, (PORT_LIMIT, &[0, 0, 0, 1][..])], "corp");
        assert_eq!(exchange(&handler, &disconnect).await, Ok(answered), "{ignoring:?}");
    }
}

#[tokio::test]
async fn only_requests_to_the_service_address_are_left_to_another_node() {
    let handler = new_handler(true);
    let [server, own, service] = ["10.10.0.5", LOCAL, "192.0.2.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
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

#[tokio::test]
async fn port_in_use_raises_a_code_while_it_is_needed() {
    // If this fails, another program has the port, which serves as well.
    let _other = UdpSocket::bind(("127.0.0.1", PORT)).await;
    let RequestHandler { sessions, gateway, observe, cluster_clock, .. } = new_handler(true);
    let servers = vec!["127.0.0.1:1812".parse().unwrap()];
    let radius = Arc::new(Radius { servers, requests: true, ..crate::radius::tests::radius(&[]) });
    let check = async {
        for (revision, radius) in [(2, vec![radius]), (3, Vec::new())] {
            let expected = !radius.is_empty();
            gateway.enforce(Arc::new(Gateway { revision, radius, ..Gateway::default() }));
            while observe.health().iter().any(|it| it.code == "radius-port") != expected {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    };
    tokio::select! {
        biased;
        result = tokio::time::timeout(REBIND_INTERVAL, check) => result.unwrap(),
        () = serve(sessions, gateway.clone(), observe.clone(), cluster_clock) => panic!("the listener ended"),
    }
}
