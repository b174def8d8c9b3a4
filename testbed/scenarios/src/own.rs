//! `steering = "own"` with strongSwan, behind routers that filter source addresses (`cluster::providers`).

use testbed_net::fixtures::own::client_of;
use testbed_net::world::nat;

use crate::chaos::wait_all_alive;
use crate::initiator::{self, BRANCH};
use crate::prelude::*;

scenarios! {
    /// each node serves its own peers; after a kill they move by MOBIKE, and the node's return disturbs none
    "own::kill" => kill,
    /// drains lose nothing for a MOBIKE client, and new peers are redirected
    "own::drain" => drain,
    /// a generated profile behind a filtering NAT: relayed, redirected and reconnected, with one inner address
    "own::filtering_nat" => filtering_nat,
    /// a peer that can be neither moved nor redirected is relayed after a restart, and deleted at a drain's deadline
    "own::deadline" => deadline,
    /// a site without MOBIKE: the new owner initiates
    "own::site" => site,
    /// a site that knows only one node's address is called from there, through the relay
    "own::site_knows_one_node" => site_knows_one_node,
    /// with snat = "node", the inside sees the address of the present owner
    "own::snat" => snat,
}

const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(30);
const RELAYED: &str = "pontoon_esp_relayed_packets_total";
/// strongSwan's libipsec cannot change the address of a Child SA, and rekeys it.
const REKEYS: Allowed = Allowed { late_max: 0, new_sas: true };

fn kill(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::own(env, ClusterSpec::wan(), &Gateway::default().toml())?;
    fixture.cluster.wait_forwarding("inside")?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let sas: Vec<IkeSa> = fixture
        .cluster
        .edges()
        .map(|edge| connect(&fixture, edge, &format!("of-{edge}")))
        .collect::<Result<_>>()?;
    let inner: Vec<IpAddr> = sas.iter().map(IkeSa::inner).collect::<Result<_>>()?;
    ensure!(fixture.cluster.counter(RELAYED, "")? == 0, "IKE messages were relayed");
    let probes = EchoProbe::start_all(&fixture.cluster.client, &inner, PROBE_INTERVAL)?;
    let owners = |fixture: &ClusterFixture| -> Result<Vec<Edge>> {
        let owners = sas.iter().map(|sa| wait_moved(fixture, sa)).collect::<Result<_>>()?;
        wait_all_alive(&probes, Instant::now(), TIMEOUT).map(|()| owners)
    };
    for victim in owners(&fixture)?.into_iter().take(2) {
        fixture.cluster.fail_over(victim)?;
        let before = owners(&fixture)?;
        fixture.cluster.restart_and_wait(victim)?;
        fixture.cluster.wait_rebalanced()?;
        ensure!(owners(&fixture)? == before, "the return of {victim} has moved tunnels");
        connect(&fixture, victim, &format!("later-{victim}"))?;
    }
    fixture.cluster.wait_forwarding("inside")?;
    let relayed = fixture.cluster.counter(RELAYED, "")?;
    owners(&fixture)?;
    ensure!(fixture.cluster.counter(RELAYED, "")? == relayed, "packets are still relayed");
    drop(probes);
    check.finish(env, &fixture, REKEYS).map(drop)
}

fn snat(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::own(
        env,
        ClusterSpec::wan(),
        &testbed_net::fixtures::internet::gateway_toml(POOL, "node"),
    )?;
    let sa = connect(&fixture, fixture.cluster.follower()?, ALICE)?;
    let check = |fixture: &ClusterFixture| -> Result<Edge> {
        let owner = wait_moved(fixture, &sa)?;
        let seen = crate::snat::Stream::open(fixture, &fixture.cluster.server, SERVER)?.public;
        ensure!(seen.ip() == owner.inside(), "{owner} translates to {seen}");
        Ok(owner)
    };
    let first = check(&fixture)?;
    fixture.cluster.fail_over(first)?;
    check(&fixture).map(drop)
}

fn drain(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::own(env, ClusterSpec::wan(), &Gateway::default().toml())?;
    let first = fixture.cluster.follower()?;
    let sa = connect(&fixture, first, ALICE)?;
    let (check, loss) =
        (InvariantCheck::start(&fixture, SnapLen::Headers)?, LossCheck::start(&fixture.cluster)?);
    let probes = vec![fixture.probe(PROBE_INTERVAL)?];
    wait_all_alive(&probes, Instant::now(), TIMEOUT)?;
    fixture.cluster.drain(first)?;
    ensure!(
        fixture.client.only_sa(ALICE)?.remote_host != sa.remote_host,
        "the drain has ended before the move"
    );
    let second = wait_moved(&fixture, &sa)?;

    fixture.client.connect(&client_of(first, "bob"))?;
    fixture.client.expect_logged("redirected to")?;
    ensure!(fixture.wait_at_owner("bob")?.1 != first, "the drained node serves a new peer");

    fixture.cluster.undrain(first)?;
    fixture.cluster.stop(second)?;
    wait_moved(&fixture, &sa)?;
    wait_all_alive(&probes, Instant::now(), TIMEOUT)?;
    loss.finish_after_move(env, &fixture, probes)?;
    check.finish(env, &fixture, REKEYS).map(drop)
}

fn filtering_nat(env: &TestEnv) -> Result {
    let toml = Gateway::default().toml();
    let mut fixture = ClusterFixture::own(env, ClusterSpec { nat: true, ..ClusterSpec::wan() }, &toml)?;
    let dialled = fixture.cluster.follower()?;
    let sa = fixture.connect_by_profile(dialled)?;
    let again = fixture.cluster.any()?.cli(&[
        "profile",
        ALICE,
        "--for",
        "swanctl",
        "--server",
        "192.0.2.9",
        "--out",
        "-",
    ])?;
    expect_text(
        &again.stderr,
        &["warning: with steering = \"own\", strongSwan notices the failure of its node"],
    )?;
    let reconnected = |fixture: &ClusterFixture, old: &IkeSa| -> Result<(IkeSa, Edge)> {
        let (new, owner) = fixture.wait_at_owner(&old.name)?;
        ensure!(new.spi_i != old.spi_i && new.inner()? == old.inner()?, "{old:?} became {new:?}");
        fixture.ping().map(|()| (new, owner))
    };

    fixture.cluster.kill(dialled)?;
    fixture.resolve_to(fixture.cluster.other_than(&[dialled])?)?;
    let (sa, owner) = reconnected(&fixture, &sa)?;

    // The NAT filters the third node, so both directions pass through the previous owner.
    let loss = LossCheck::start(&fixture.cluster)?;
    let probes = EchoProbe::start_all(&fixture.cluster.client, &[sa.inner()?], PROBE_INTERVAL)?;
    let third = fixture.cluster.other_than(&[dialled, owner])?;
    fixture.cluster.move_segment(fixture.cluster.segment_of(&sa)?, third)?;
    fixture.client.rekey_child(&sa.name)?;
    wait_all_alive(&probes, Instant::now(), TIMEOUT)?;
    loss.finish(env, &fixture.cluster, probes)?;
    ensure!(fixture.client.only_sa(&sa.name)?.remote_host == sa.remote_host, "the NAT does not filter");

    fixture.cluster.drain(owner)?;
    reconnected(&fixture, &sa)?;
    fixture.client.expect_logged("redirected to")?;
    fixture.cluster.check_source_addresses()
}

fn deadline(env: &TestEnv) -> Result {
    let spec = ClusterSpec { steering: "own", nat: true, ..ClusterSpec::wan() };
    let settings = Settings { follows_redirects: false, ..Settings::default() };
    let mut fixture = ClusterFixture::loaded(env, spec, &Gateway::default(), &settings)?;
    fixture.cluster.nat.iter().try_for_each(nat::masquerade)?;
    fixture.cluster.wait_rebalanced()?;
    let dialled = fixture.cluster.follower()?;
    connect(&fixture, dialled, ALICE)?;
    // This client never reconnects, so the restarted node must relay the same SA.
    fixture.cluster.fail_over(dialled)?;
    fixture.cluster.restart_and_rebalance(dialled)?;
    fixture.ping()?;
    let drained = fixture.cluster.node(dialled).json(&["drain", "--deadline", "6s"])?;
    ensure!(drained["disconnected"] == 1, "the drain reports {drained}");
    fixture.client.wait_for_log(0, "received DELETE for IKE_SA", TIMEOUT)?;
    wait_no_sas(&fixture.client, fixture.cluster.any()?, TIMEOUT)?;
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    let status = fixture.cluster.node(dialled).cli_ok(&["status"])?;
    ensure!(status.contains("draining"), "a peer is back at the node's address, but:\n{status}");
    let waited = fixture.cluster.node(dialled).cli(&["wait", "--for", "drained", "--timeout", "1s"])?;
    ensure!(waited.code == Some(TIMED_OUT), "`wait` exits with {:?} beside that peer", waited.code);
    fixture.cluster.check_source_addresses()
}

fn site(env: &TestEnv) -> Result {
    // Dead peer detection must not be what repairs the tunnel.
    let toml = |start| initiator::psk_config(start).replace("\"5s\"", "\"10m\"");
    let mut cluster =
        Cluster::start(env, ClusterSpec { steering: "own", ..ClusterSpec::wan() }, &toml("none"))?;
    let client = initiator::start_branch(&cluster.client, &cluster.path("branch"), &Settings::default())?;
    client.load(&Connection { remote_address: None, ..initiator::branch() })?;
    cluster.wait_rebalanced()?;
    cluster.any()?.apply(&toml("always"))?;
    initiator::expect_tunnel(&client, cluster.any()?, &cluster.client)?;
    cluster.kill(initiator::owner(&cluster)?)?;
    let fixture = ClusterFixture { client, cluster };
    let repaired = || -> Result<Edge> {
        let (_, owner) = fixture.wait_at_owner(BRANCH)?;
        initiator::expect_tunnel(&fixture.client, fixture.cluster.any()?, &fixture.cluster.client)
            .map(|()| owner)
    };
    fixture.cluster.drain(repaired()?)?;
    repaired()?;
    fixture.cluster.check_source_addresses()
}

fn site_knows_one_node(env: &TestEnv) -> Result {
    let spec = ClusterSpec { steering: "own", ..ClusterSpec::wan() };
    let cluster = Cluster::start(env, spec, &initiator::psk_config("none"))?;
    let client = initiator::start_branch(&cluster.client, &cluster.path("branch"), &Settings::default())?;
    cluster.wait_rebalanced()?;
    let known = cluster.other_than(&[initiator::owner(&cluster)?])?;
    client.load(&Connection {
        remote_address: client_of(known, BRANCH).remote_address,
        ..initiator::branch()
    })?;
    cluster.any()?.apply(&initiator::psk_config("always"))?;
    initiator::expect_tunnel(&client, cluster.any()?, &cluster.client)?;
    cluster.check_source_addresses()
}

/// Connects a MOBIKE client to `edge`, which must become its owner.
fn connect(fixture: &ClusterFixture, edge: Edge, name: &str) -> Result<IkeSa> {
    fixture.client.connect(&client_of(edge, name))?;
    let (sa, owner) = fixture.wait_at_owner(name)?;
    ensure!(owner == edge, "{name} has dialled {edge}, but {owner} serves it");
    Ok(sa)
}

/// Waits until the same IKE SA uses the address of its owner, and returns that node.
fn wait_moved(fixture: &ClusterFixture, old: &IkeSa) -> Result<Edge> {
    let (new, owner) = fixture.wait_at_owner(&old.name)?;
    ensure!(new.spi_r == old.spi_r && new.inner()? == old.inner()?, "{old:?} became {new:?}");
    Ok(owner)
}
