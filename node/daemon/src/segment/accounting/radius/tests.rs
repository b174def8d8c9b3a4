//! Tests the accounting of a session across a change of owner, a rekey and its end.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use crypto::hash::md5;
use ipsec::record::{Guard, Step};
use ipsec::types::Epoch;
use node_config::{GatewaySource, compile};
use raft::state::Cause;
use tokio::net::UdpSocket;

use super::*;
use crate::segment::tests::{SEGMENT, change, established};
use crate::test_support::commands::{apply, assign};
use crate::test_support::{TestMember, assert_golden};

const SECRET: &str = "between us and nobody else";

/// Acct-Status-Type and two of its values.
const STATUS: u8 = 40;
const START: u32 = 1;
const STOP: u32 = 2;

/// Binds an accounting socket. Also returns the matching authentication address, one port lower.
async fn server() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    (socket, SocketAddr::new(address.ip(), address.port() - 1))
}

/// Receives and confirms the next request, and returns its attributes. Skips retransmissions of `last`, which occur on
/// a busy machine.
async fn receive_request(server: &UdpSocket, last: &mut Vec<u8>) -> BTreeMap<u8, Vec<u8>> {
    let mut buffer = [0; 4_096];
    let (length, from) = loop {
        let received = tokio::time::timeout(Duration::from_secs(20), server.recv_from(&mut buffer)).await;
        let (length, from) = received.expect("no accounting request received").unwrap();
        if buffer[..length] != **last {
            break (length, from);
        }
    };
    *last = buffer[..length].to_vec();
    let (request, mut at, mut attributes) = (&buffer[..length], 20, BTreeMap::new());
    while at < length {
        let end = at + usize::from(request[at + 1]);
        attributes.insert(request[at], request[at + 2..end].to_vec());
        at = end;
    }
    let authenticator = md5(&[&[5, request[1], 0, 20], &request[4..20], SECRET.as_bytes()]);
    server.send_to(&[&[5, request[1], 0, 20][..], &authenticator].concat(), from).await.unwrap();
    attributes
}

fn gateway(server: SocketAddr) -> ipsec::policy::Gateway {
    gateway_with(server, true)
}

fn gateway_with(server: SocketAddr, accounting: bool) -> ipsec::policy::Gateway {
    let toml = format!(
        r#"version = 1
[radius.corp]
servers = "{server}"
secret = "{SECRET}"
accounting = {accounting}
[connections.staff]
local  = {{ id = "gw", auth = "psk" }}
remote = {{ id = "*", auth = "psk" }}
[connections.staff.children.net]
local_ts = "10.10.0.0/24"
remote_ts = "10.20.0.0/24"
[secrets.all]
ids = "*"
psk = "a pre-shared key of some length"
"#
    );
    compile(&GatewaySource { toml, ..GatewaySource::default() }, 1).unwrap()
}

fn with_session(epoch: Epoch) -> IkeRecord {
    let session = Session {
        id: established().spi,
        epoch,
        radius: "corp".into(),
        user: b"Alice".to_vec(),
        class: vec![b"abc".to_vec()],
        groups: Default::default(),
        since: SystemClock.utc(),
        until: None,
        idle_ms: None,
        interim_ms: None,
        latest_coas: Vec::new(),
        port: None,
    };
    // Otherwise the SAs would have expired and be closed.
    let now = SystemClock.utc();
    let mut record = IkeRecord { session: Some(Box::new(session)), established_at: now, ..established() };
    record.children[0].established_at = now;
    record
}

/// One session in a copy of the state, so that the member's own actor does not account for it.
struct Fixture {
    member: TestMember,
    server: UdpSocket,
    last: Vec<u8>,
    state: State,
    accounts: Accounts,
}

impl Fixture {
    async fn new() -> Fixture {
        let member = TestMember::serving().await;
        let (server, address) = server().await;
        member.gateway.enforce(Arc::new(gateway(address)));
        let state = State::clone(&member.cluster.state());
        let grant = state.segment(SEGMENT);
        let guard =
            Guard { segment: SEGMENT, epoch: grant.epoch, incarnation: grant.owner.unwrap().incarnation };
        let mut fixture = Fixture { member, server, last: Vec::new(), state, accounts: Accounts::new(guard) };
        fixture.step(Step::Establish(Box::new(with_session(grant.epoch))));
        fixture
    }

    fn step(&mut self, step: Step) {
        let spi = established().spi;
        let command = change(&self.state, self.accounts.guard, spi, SystemClock.utc(), vec![step]);
        apply(&mut self.state, command);
        self.accounts.on_record_changed(&self.member, &self.state, spi);
    }

    fn end_session(&mut self) {
        self.step(Step::Remove { why: CloseReason::PeerSilent });
    }

    /// Resumes as the next owner would.
    fn resume(&mut self, migrated: &MigratedSegment) {
        self.accounts = Accounts::new(self.accounts.guard);
        self.accounts.resume(&self.member, &self.state, migrated);
    }

    /// Confirms the next request, and returns its attributes of four octets as numbers.
    async fn receive(&mut self) -> BTreeMap<u8, u32> {
        let attributes = receive_request(&self.server, &mut self.last).await.into_iter();
        attributes
            .filter_map(|(kind, value)| Some((kind, u32::from_be_bytes(value.try_into().ok()?))))
            .collect()
    }
}

//= test RA-7
//= test RA-11
#[tokio::test(flavor = "multi_thread")]
async fn session_keeps_its_id_across_move_and_rekey() {
    let member = TestMember::serving().await;
    let ((server, address), mut last) = (server().await, Vec::new());
    member.gateway.enforce(Arc::new(gateway(address)));

    let cluster = member.cluster.clone();
    let grant = || cluster.state().segment(SEGMENT);
    let owner = grant().owner.unwrap();
    let change = async |spi: Spi, steps| {
        let guard = Guard { segment: SEGMENT, epoch: grant().epoch, incarnation: owner.incarnation };
        cluster.propose(change(&cluster.state(), guard, spi, SystemClock.utc(), steps)).await.unwrap();
    };
    let first = with_session(grant().epoch);
    change(first.spi, vec![Step::Establish(Box::new(first.clone()))]).await;
    let start = receive_request(&server, &mut last).await;
    let status = |attributes: &BTreeMap<u8, Vec<u8>>| attributes[&40][3];
    assert_eq!(status(&start), 1);
    assert_eq!((&start[&1][..], &start[&25][..]), (&b"Alice"[..], &b"abc"[..]));

    let next_epoch = assign(&cluster.state(), SEGMENT, owner.node, Cause::Moved, SystemClock.utc());
    cluster.propose(next_epoch).await.unwrap();
    let interim = receive_request(&server, &mut last).await;
    assert_eq!(status(&interim), 3, "the next owner sends Interim-Update, not Start");

    let new_spi = Spi(first.spi.0 + 1);
    let successor = IkeRecord { spi: new_spi, children: vec![], session: None, ..first.clone() };
    change(first.spi, vec![Step::AddIke(Box::new(successor)), Step::Inherit { by: new_spi }]).await;
    change(first.spi, vec![Step::Remove { why: CloseReason::Rekeyed }]).await;
    change(new_spi, vec![Step::Remove { why: CloseReason::PeerSilent }]).await;
    let stop_request = receive_request(&server, &mut last).await;
    assert_eq!(
        (status(&stop_request), stop_request[&49][3]),
        (2, 2),
        "the next request is a Stop with cause Lost-Carrier"
    );
    for attributes in [&interim, &stop_request] {
        assert_eq!(attributes[&44], start[&44], "same Acct-Session-Id");
        assert_eq!((&attributes[&25], &attributes[&32]), (&start[&25], &start[&32]));
    }
    member.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_session_follows_a_change_of_servers() {
    for accounting in [true, false] {
        let mut fixture = Fixture::new().await;
        assert_eq!(fixture.receive().await[&STATUS], START);
        let (replacement, address) = server().await;
        fixture.server = replacement;
        fixture.member.gateway.enforce(Arc::new(gateway_with(address, accounting)));
        fixture.end_session();
        assert_eq!(fixture.receive().await[&STATUS], STOP, "accounting = {accounting}");
        fixture.member.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_do_not_queue_behind_an_unconfirmed_request() {
    let mut fixture = Fixture::new().await;
    fixture.accounts.interims = BTreeSet::from([(Millis(0), established().spi)]);
    fixture.accounts.tick(&fixture.member);
    assert_eq!(fixture.accounts.interims.len(), 1, "the next update is scheduled");
    fixture.end_session();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.receive().await[&STATUS], START);
    let stop = fixture.receive().await;
    assert_eq!(stop[&STATUS], STOP);
    assert!(stop[&41] >= 1, "Acct-Delay-Time includes the wait for the Start");
    fixture.member.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inherited_stop_keeps_its_time_and_cause() {
    let mut fixture = Fixture::new().await;
    fixture.end_session();
    let mut accounts = fixture.accounts.snapshot(&fixture.member);
    assert_eq!(fixture.receive().await[&STATUS], START);
    let original = fixture.receive().await;
    // The handover comes ten minutes after the end.
    accounts[0].since -= 600_000;
    accounts[0].ended_at = accounts[0].ended_at.map(|at| at - 600_000);
    fixture.resume(&MigratedSegment { accounts: accounts.clone(), ..MigratedSegment::default() });
    let repeated = fixture.receive().await;
    assert_eq!(repeated[&46], original[&46], "Acct-Session-Time");
    assert_eq!(repeated[&49], original[&49], "Acct-Terminate-Cause");
    assert!(repeated[&41] >= 599, "Acct-Delay-Time");
    // After an hour, the Stop is given up.
    accounts[0].ended_at = accounts[0].ended_at.map(|at| at - 3_600_000);
    fixture.resume(&MigratedSegment { accounts, ..MigratedSegment::default() });
    crate::test_support::until(|| fixture.member.observe.metrics().radius_unconfirmed.get() == 1).await;
    fixture.member.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_survive_actor_restart_and_aborted_move() {
    let mut fixture = Fixture::new().await;
    let stats = fixture.member.worker.stats(established().children[0].spi_in);
    let store = fixture.member.migration_store.clone();
    let take_late = || store.take(SEGMENT, Epoch(2), SystemClock.now().after(MIRRORED_ACCOUNTS_TTL_MS)).0;
    stats.octets_in.store(500, Relaxed);
    fixture.accounts.tick(&fixture.member);
    // The actor fails. In each epoch, the worker counts from zero.
    fixture.resume(&take_late());
    stats.octets_in.store(70, Relaxed);
    fixture.accounts.snapshot(&fixture.member);
    let reclaimed = take_late();
    assert_eq!(reclaimed.accounts[0].octets_in, 570);
    // While the record exists, as it does in `Closing`, the age of the copy decides.
    for (age_ms, expected) in [(LATE_TAKEOVER_MS_MAX, true), (LATE_TAKEOVER_MS_MAX + 1, false)] {
        assert_eq!(
            may_need_stop(&reclaimed.accounts[0], age_ms, &fixture.state, SystemClock.utc()),
            expected
        );
    }

    fixture.end_session();
    fixture.accounts.tick(&fixture.member);
    fixture.resume(&take_late());
    assert_eq!(fixture.accounts.sessions.len(), 1, "an unconfirmed Stop is repeated");
    fixture.resume(&reclaimed);
    assert!(fixture.accounts.sessions.is_empty(), "a stale copy of an open session causes no second Stop");
    fixture.member.end().await;
}

#[test]
fn golden_accounts_update() {
    let account = Account {
        id: 0x0700_0000_1234_5678,
        radius: "corp".into(),
        user: b"Anna".to_vec(),
        class: vec![vec![1, 2]],
        gateway: "gw.example.org".into(),
        called: "192.0.2.1".into(),
        calling: "198.51.100.7".into(),
        addresses: vec!["10.99.0.7".into(), "2001:db8::7".into()],
        since: 1_700_000_000_000,
        packets_in: 1,
        octets_in: 5_000_000_000,
        packets_out: 3,
        octets_out: 4,
        port: None,
        ended_at: None,
        close_reason: None,
    };
    let attributes = account.to_accounting(StatusType::Interim, None, Millis(1_700_000_060_999)).unwrap();
    assert_eq!(
        (attributes.session_time_s, attributes.usage, attributes.addresses.len()),
        (60, account.usage(), 2)
    );
    assert!(
        Account { calling: "nobody".into(), ..account.clone() }
            .to_accounting(StatusType::Start, None, Millis(0))
            .is_none()
    );
    let book = AccountingUpdate { segment: 7, full: true, accounts: vec![account], ended: vec![9] };
    assert_golden("rpc/accounting.v1.bin", book);
}

#[test]
fn idle_session_is_not_polled_and_a_changed_one_is_synced() {
    let (id, stats) = (Spi(7), Arc::new(ChildStats::default()));
    let radius = gateway((Ipv4Addr::LOCALHOST, 1812).into()).radius("corp").unwrap().clone();
    let mut tracked =
        TrackedSession::new(Account { id: id.0, ..Account::default() }, radius, Usage::default());
    tracked.children.insert(ChildSpi(0x0700_0001), stats.clone());
    let incarnation = ipsec::types::Incarnation(1);
    let mut accounts = Accounts::new(Guard { segment: SEGMENT, epoch: Epoch(1), incarnation });
    accounts.sessions.insert(id, tracked);
    accounts.polled.insert(id);
    // The packets so far, and whether the session is then polled and has changed.
    for (packets, expected) in [(1, (true, true)), (1, (true, false)), (2, (true, true)), (2, (false, false))]
    {
        stats.packets_out.store(packets, Relaxed);
        accounts.poll();
        assert_eq!((accounts.polled.contains(&id), accounts.unsynced.remove(&id)), expected);
    }
    assert!(stats.watch(), "the worker reports the next packet");
    assert_eq!(accounts.sessions[&id].account.packets_out, 2);
}
