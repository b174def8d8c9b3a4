//! Kills a node at each step of each exchange. The client must end with exactly one working SA, at the cost of
//! retransmissions at most.
//!
//! ```text
//!   client ──request──> gateway: process ── commit ── send ──reply──> client
//!          lost         Before     Uncommitted    Unsent      Sent
//! ```
//!
//! Each step is produced externally, by packet filters: a dropped request has not been processed, a partitioned node
//! cannot commit, and a dropped reply was committed but not delivered. For requests that the gateway initiates, the
//! directions are reversed: either the request is dropped on its way to the client, or the response on its way back. A
//! partitioned node cannot commit such a request, so the client must never see it.
//!
//! Packets to a partitioned node are counted at its port, so that a request that never reached it does not pass the
//! test. The exception is IKE_AUTH, which is retransmitted only after other nodes have taken over.
//!
//! Every exchange is tested at all four points, with two exceptions. IKE_SA_INIT is not in the Raft log, so it has no
//! `Uncommitted` point, and its `Sent` point equals `Before` of IKE_AUTH. A liveness check starts on a timer, and a
//! node partitioned before that has already stopped sending.

use testbed_checkers::i4_survives;
use testbed_net::fixtures::cluster::{of_client, views};

use crate::prelude::*;

scenarios! {
    /// kills during IKE_SA_INIT and IKE_AUTH
    "crash_in_exchange::connect" => connect,
    /// kills during a fragmented IKE_AUTH with certificates
    "crash_in_exchange::connect_certificate" => connect_certificate,
    /// kills during IKE SA and Child SA rekeys, from both sides
    "crash_in_exchange::rekey" => rekey,
    /// kills during deletes, from both sides
    "crash_in_exchange::delete" => delete,
    /// kills during liveness checks by the client
    "crash_in_exchange::dpd_by_peer" => liveness,
    /// kills during liveness checks by the gateway
    "crash_in_exchange::dpd_by_gateway" => liveness_by_gateway,
    /// kills during exchanges, with five nodes
    "crash_in_exchange::five_nodes" => five_nodes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exchange {
    /// IKE_SA_INIT, on port 500.
    Init,
    /// IKE_AUTH, the first exchange on port 4500.
    Auth,
    RekeyChild,
    RekeyChildByGateway,
    RekeyIke,
    RekeyIkeByGateway,
    Liveness,
    LivenessByGateway,
    Delete,
    DeleteByGateway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashPoint {
    Before,
    Uncommitted,
    Unsent,
    Sent,
}

/// An exchange, and the points in it at which a node is killed.
type Steps<'a> = (Exchange, &'a [CrashPoint]);

/// Attempts to get a request to a partitioned node before another node takes over.
const TRIES: u32 = 5;
/// Time given to a node that cannot commit to process a request.
const PROCESSING_TIME: Duration = Duration::from_millis(150);
/// Time allowed for all retransmissions by the client, and by the gateway to a client that has deleted the SA.
const TIMEOUT: Duration = Duration::from_secs(25);
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(100);

const ALL_POINTS: &[CrashPoint] =
    &[CrashPoint::Before, CrashPoint::Uncommitted, CrashPoint::Unsent, CrashPoint::Sent];

/// The crash points of a liveness check, which starts on a timer.
const LIVENESS_POINTS: &[CrashPoint] = &[CrashPoint::Before, CrashPoint::Unsent, CrashPoint::Sent];

/// Idle time after which each side starts a liveness check. The side with the shorter time initiates.
#[derive(Clone, Copy)]
struct DpdDelay {
    gateway: &'static str,
    client_seconds: u32,
}

const LONG: DpdDelay = DpdDelay { gateway: "60s", client_seconds: 60 };

fn connect(env: &TestEnv) -> Result {
    let init = &[CrashPoint::Before, CrashPoint::Unsent];
    steps(env, 3, LONG, &[(Exchange::Init, init), (Exchange::Auth, ALL_POINTS)])
}

/// With certificates on both sides, IKE_AUTH is fragmented in both directions. Either all fragments are dropped or
/// none.
fn connect_certificate(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let alice = root.issue("alice", &[ALICE], Key::P256);
    let client = Connection::client(ALICE).with_certificate(&alice, &root);
    let gateway = Gateway { dpd: LONG.gateway, ..certified_gateway(env, &root, Key::P256)? };
    run_steps(env, 3, gateway, client, &[(Exchange::Auth, ALL_POINTS)])
}

fn rekey(env: &TestEnv) -> Result {
    use Exchange::{RekeyChild, RekeyChildByGateway, RekeyIke, RekeyIkeByGateway};
    let rekeys = [RekeyChild, RekeyIke, RekeyChildByGateway, RekeyIkeByGateway];
    steps(env, 3, LONG, &rekeys.map(|rekey| (rekey, ALL_POINTS)))
}

fn delete(env: &TestEnv) -> Result {
    // If its response is lost, the client has no SA left to respond with, and the gateway retransmits for a minute.
    let by_gateway =
        env.choose(&[CrashPoint::Before, CrashPoint::Uncommitted, CrashPoint::Sent][..], ALL_POINTS);
    steps(env, 3, LONG, &[(Exchange::Delete, ALL_POINTS), (Exchange::DeleteByGateway, by_gateway)])
}

fn liveness(env: &TestEnv) -> Result {
    steps(env, 3, DpdDelay { client_seconds: 2, ..LONG }, &[(Exchange::Liveness, LIVENESS_POINTS)])
}

fn liveness_by_gateway(env: &TestEnv) -> Result {
    steps(env, 3, DpdDelay { gateway: "2s", ..LONG }, &[(Exchange::LivenessByGateway, LIVENESS_POINTS)])
}

fn five_nodes(env: &TestEnv) -> Result {
    use Exchange::{Auth, Delete, RekeyChild, RekeyIkeByGateway};
    let chosen: &[CrashPoint] = env.choose(&[CrashPoint::Uncommitted], ALL_POINTS);
    let exchanges =
        [(Auth, chosen), (RekeyChild, chosen), (RekeyIkeByGateway, &[CrashPoint::Unsent]), (Delete, chosen)];
    steps(env, 5, LONG, &exchanges)
}

fn steps(env: &TestEnv, nodes: usize, dpd_delay: DpdDelay, exchanges: &[Steps<'_>]) -> Result {
    let gateway = Gateway { dpd: dpd_delay.gateway, ..Gateway::default() };
    let client = Connection { dpd_seconds: dpd_delay.client_seconds, ..Connection::client(ALICE) };
    run_steps(env, nodes, gateway, client, exchanges)
}

/// Runs all steps in one cluster, whose invariants must hold throughout.
fn run_steps(
    env: &TestEnv,
    nodes: usize,
    gateway: Gateway,
    client: Connection,
    exchanges: &[Steps<'_>],
) -> Result {
    let settings =
        Settings { retransmit_timeout: 0.4, retransmit_tries: 7, fragment_size: 576, ..Settings::default() };
    let shape = ClusterSpec { nodes, ..ClusterSpec::default() };
    let mut fixture = ClusterFixture::loaded(env, shape, &gateway, &settings)?;
    fixture.client.load(&client)?;
    let mut check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    let mut count = 0;
    for (exchange, points) in exchanges {
        for point in *points {
            let what = format!("{exchange:?}, {point:?}");
            let mut tries = 0;
            while !step(&mut fixture, *exchange, *point).context(&what)? {
                tries += 1;
                ensure!(tries < TRIES, "{what}: the request never reached the partitioned node");
            }
            check.sample(&fixture.cluster);
            count += 1;
        }
    }
    env.note(format_args!("{count} steps"));
    check.finish(env, &fixture, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}

/// Runs one step. Returns false if it was inconclusive because another node took over before the request arrived.
fn step(fixture: &mut ClusterFixture, exchange: Exchange, point: CrashPoint) -> Result<bool> {
    let connecting = matches!(exchange, Exchange::Init | Exchange::Auth);
    if !of_client(&fixture.client)?.is_empty() && connecting {
        fixture.client.terminate(ALICE)?;
    }
    if of_client(&fixture.client)?.is_empty() && !connecting {
        fixture.client.initiate(ALICE)?;
    }
    fixture.cluster.wait_settled()?;
    if point == CrashPoint::Uncommitted && !connecting {
        // Use the node that holds the service address: it still receives the client's packets when partitioned.
        fixture.cluster.wait_no_moves()?;
        fixture.reconnect_until(|owner| Ok(fixture.cluster.placement()?[0].owner == Some(owner)))?;
    }
    let mark = fixture.client.log_length();
    let admin_command = exchange.admin_command(fixture)?;
    let ClusterFixture { client, cluster } = fixture;
    // A connecting client is tied to a node only once that node has responded.
    let mut victim = if connecting { None } else { Some(cluster.owner_of(&client.only_sa(ALICE)?)?) };
    let to_victim =
        victim.map(|edge| format!("oifname out-{edge} udp dport {} counter", exchange.nft_match()));

    // Until the node is killed, drop either the client's messages or the messages sent to it.
    let to_client = format!("oifname out-client udp sport {} counter drop", exchange.nft_match());
    let from_client = format!("iifname out-client udp dport {} counter drop", exchange.nft_match());
    match (point, exchange.is_gateway_initiated()) {
        (CrashPoint::Before, false) | (CrashPoint::Unsent, true) => cluster.fabric.add_rule(&from_client)?,
        (CrashPoint::Before, true) | (CrashPoint::Unsent, false) => cluster.fabric.add_rule(&to_client)?,
        // Hold the request back until the node that would process it is known.
        (CrashPoint::Uncommitted, _) if connecting => cluster.fabric.add_rule(&from_client)?,
        (CrashPoint::Uncommitted, _) => {
            to_victim.iter().try_for_each(|rule| cluster.fabric.add_rule(rule))?;
            cluster.partition(&victim.into_iter().collect::<Vec<_>>())?;
        }
        (CrashPoint::Sent, _) => {}
    }
    // The command goes to the owner, which cannot commit it and is killed, so the command gets no response.
    let mut uncommitted = None;
    match (&admin_command, victim) {
        (Some([verb, spi]), Some(owner)) if point == CrashPoint::Uncommitted => {
            uncommitted = Some(cluster.node(owner).spawn_cli(&[verb, spi])?);
        }
        (Some([verb, spi]), _) => drop(cluster.any()?.cli_ok(&[verb, spi])?),
        (None, _) => {}
    }
    let mut arrived = true;
    std::thread::scope(|scope| -> Result {
        let running = scope.spawn(|| match uncommitted {
            Some(_) => Ok(()),
            None => exchange.run(client, mark),
        });
        match point {
            CrashPoint::Sent => wait_until!(TIMEOUT, running.is_finished(), "the exchange did not finish")?,
            CrashPoint::Uncommitted if exchange.is_gateway_initiated() => std::thread::sleep(PROCESSING_TIME),
            _ => eventually(TIMEOUT, || {
                arrived = cluster.fabric.matched_frames()? > 0;
                let elsewhere = point == CrashPoint::Uncommitted && running.is_finished();
                ensure!(arrived || elsewhere, "no message reached the packet filter");
                Ok(())
            })?,
        }
        let edge = victim.map_or_else(|| node_of_new_client(cluster), Ok)?;
        victim = Some(edge);
        if point == CrashPoint::Uncommitted && connecting {
            cluster.fabric.heal()?;
            cluster.partition(&[edge])?;
            std::thread::sleep(PROCESSING_TIME);
        }
        cluster.kill(edge)?;
        cluster.heal()?;
        running.join().map_err(|_| "the client panicked")?
    })?;
    if let Some(mut command) = uncommitted {
        let ended = command.wait_exit(TIMEOUT)?;
        ensure!(!ended.success(), "a partitioned node executed the command");
    }
    check_final_state(fixture, exchange, point, mark)?;
    if let Some(edge) = victim {
        fixture.cluster.restart(edge)?;
    }
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_balanced()?;
    Ok(arrived)
}

/// Returns the node that holds the connecting client's established or half-open SA. If the first message was dropped,
/// no node has state and any node will do.
pub(super) fn node_of_new_client(cluster: &Cluster) -> Result<Edge> {
    if let Some(sa) = cluster.any()?.sas()?.first() {
        return Edge::named(sa["owner"].as_str().context("the SA has no owner")?);
    }
    for edge in cluster.present() {
        if cluster.node(edge).metric("pontoon_ike_half_open", "")? > 0.0 {
            return Ok(edge);
        }
    }
    cluster.holder()
}

/// Checks that exactly one working SA exists, or none after a delete.
fn check_final_state(fixture: &ClusterFixture, exchange: Exchange, point: CrashPoint, mark: usize) -> Result {
    let uncommitted = exchange.is_gateway_initiated() && point == CrashPoint::Uncommitted;
    let wanted =
        usize::from(uncommitted || !matches!(exchange, Exchange::Delete | Exchange::DeleteByGateway));
    // If the response to the gateway's delete was lost with the owner, the next owner retransmits until it times out.
    let repeats = matches!(exchange, Exchange::DeleteByGateway | Exchange::RekeyIkeByGateway);
    eventually(if repeats { GIVE_UP_TIMEOUT } else { TIMEOUT }, || {
        let sas = of_client(&fixture.client)?;
        ensure!(sas.len() == wanted, "the client has {} IKE SAs", sas.len());
        ensure!(sas.iter().all(|sa| sa.children.len() == 1), "the client's Child SAs: {sas:?}");
        let views = views(fixture)?;
        // The client and every node must list the same SAs.
        match wanted {
            0 => ensure!(views.iter().all(|view| view.sas.is_empty()), "{views:?}"),
            _ => i4_survives::check(&sas, &views).must_hold("the same SAs everywhere")?,
        }
        Ok(())
    })?;
    if wanted == 1 {
        // The owner may have just been killed, and the new owner may not be serving yet.
        eventually(TIMEOUT, || fixture.ping())?;
    }
    let log = fixture.client.log_since(mark);
    for request in ["parsed CREATE_CHILD_SA request", "received DELETE"] {
        ensure!(
            !uncommitted || !log.contains(request),
            "the client received an uncommitted request: {request}"
        );
    }
    let handshakes = log.matches("initiating IKE_SA").count();
    let allowed = usize::from(matches!(exchange, Exchange::Init | Exchange::Auth | Exchange::RekeyIke));
    ensure!(handshakes <= allowed, "the client initiated {handshakes} handshakes");
    Ok(())
}

impl Exchange {
    fn is_gateway_initiated(self) -> bool {
        use Exchange::{DeleteByGateway, LivenessByGateway, RekeyChildByGateway, RekeyIkeByGateway};
        matches!(self, DeleteByGateway | LivenessByGateway | RekeyChildByGateway | RekeyIkeByGateway)
    }

    /// Returns the nftables match for the port and, on port 4500, the non-ESP marker (RFC 3948, section 2.2).
    fn nft_match(self) -> &'static str {
        if self == Exchange::Init { "500" } else { "4500 @th,64,32 0" }
    }

    /// Returns the command that makes the gateway initiate this exchange, if there is one.
    fn admin_command(self, fixture: &ClusterFixture) -> Result<Option<[String; 2]>> {
        let verb = match self {
            Exchange::RekeyChildByGateway | Exchange::RekeyIkeByGateway => "rekey",
            Exchange::DeleteByGateway => "terminate",
            _ => return Ok(None),
        };
        let sa = fixture.cluster.sa(&fixture.client.only_sa(ALICE)?)?;
        let spi = match self {
            Exchange::RekeyChildByGateway => &sa["children"][0]["spi_in"],
            _ => &sa["spi_r"],
        };
        Ok(Some([verb.to_owned(), spi.as_str().context("an SA without SPI")?.to_owned()]))
    }

    /// Initiates the exchange from the client, or waits until the client sees it.
    fn run(self, client: &Charon, mark: usize) -> Result {
        match self {
            Exchange::Init | Exchange::Auth => client.initiate_within(ALICE, TIMEOUT),
            Exchange::RekeyChild => client.rekey_child(ALICE),
            Exchange::RekeyIke => client.rekey_ike(ALICE),
            Exchange::Delete => client.terminate(ALICE),
            Exchange::Liveness => client.wait_for_log(mark, "parsed INFORMATIONAL response", TIMEOUT),
            Exchange::LivenessByGateway => client.wait_for_log(mark, "parsed INFORMATIONAL request", TIMEOUT),
            Exchange::RekeyChildByGateway | Exchange::RekeyIkeByGateway => {
                client.wait_for_log(mark, "parsed CREATE_CHILD_SA request", TIMEOUT)
            }
            Exchange::DeleteByGateway => client.wait_for_log(mark, "received DELETE for IKE_SA", TIMEOUT),
        }
    }
}
