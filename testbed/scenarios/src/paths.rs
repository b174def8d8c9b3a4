//! Nodes that advertise two paths. The tunnel's packets are relayed between nodes, so they depend on a working path.

use testbed_net::fixtures::cluster::rekey;
use testbed_net::world::cluster::LINK_DEVICE;
use testbed_net::world::cluster::paths::LinkPath;

use crate::prelude::*;
use crate::spare_voters::{member_row, wait_spare};

scenarios! {
    /// each of two paths fails in turn: no takeover, no election, a warning, and a rekey commits
    "paths::path_loss" => |env| lose_each_path(env, ClusterSpec::relaxed()).map(drop),
    /// the same in profile lan: a relayed tunnel is silent for less than 100 ms
    "paths::silence" => silence,
    /// while the first path is down, a node joins, and one restarts without its first address
    "paths::restart" => restart,
    /// connections that one path refuses do not make a running node count as gone
    "paths::refused" => refused,
    /// the first path of a witness loses large frames: it is left, and the witness still lets a gateway take over
    "paths::witness" => witness,
}

const TIMEOUT: Duration = Duration::from_secs(20);
const SILENCE_MAX: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_millis(5);

fn silence(env: &TestEnv) -> Result {
    let longest = lose_each_path(env, ClusterSpec::default())?;
    ensure!(longest < SILENCE_MAX, "the tunnel was silent for {} ms", longest.as_millis());
    Ok(())
}

/// Returns the longest silence of the tunnel.
fn lose_each_path(env: &TestEnv, spec: ClusterSpec) -> Result<Duration> {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec { second_path: true, ..spec })?;
    fixture.cluster.wait_rebalanced()?;
    let holder = fixture.cluster.holder()?;
    fixture.reconnect_until(|owner| Ok(owner != holder))?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    let mut longest = Duration::ZERO;
    for path in [LinkPath::First, LinkPath::Second] {
        let cluster = &fixture.cluster;
        // A probe that has just passed would otherwise turn forwarding on after the block.
        ["outside", "inside"].into_iter().try_for_each(|side| cluster.wait_forwarding(side))?;
        cluster.block_forwarding()?;
        let relayed = || cluster.total("pontoon_esp_relayed_packets_total", "");
        let (before, relayed_before, failed) = (Epochs::of(cluster)?, relayed()?, Instant::now());
        match path {
            LinkPath::First => cluster.cut_path(path)?,
            // A lost carrier, on the path where the connections have stayed.
            LinkPath::Second => {
                cluster.edges().try_for_each(|edge| cluster.fabric.set_link(&path.port(edge), false))?
            }
        }
        // Commands would compete with the nodes for the processors during the measurement.
        probe.wait_for(failed, 200, TIMEOUT)?;
        let silence = probe.longest_silence(failed);
        env.note(format_args!("{path:?} path lost: the longest silence was {} ms", silence.as_millis()));
        longest = longest.max(silence);
        eventually(TIMEOUT, || all_warn(cluster, path))?;
        ensure!(relayed()? > relayed_before, "no packet was relayed");
        rekey(&fixture.client, ALICE)?;
        fixture.ping()?;
        before.check_unchanged(cluster).context(format!("{path:?} path lost"))?;

        cluster.edges().try_for_each(|edge| cluster.fabric.set_link(&path.port(edge), true))?;
        fixture.cluster.heal()?;
        wait_all_paths_up(&fixture.cluster)?;
    }
    drop(probe);
    check.finish(env, &fixture, Allowed { new_sas: true, ..Allowed::default() })?;
    Ok(longest)
}

fn witness(env: &TestEnv) -> Result {
    let spec = ClusterSpec { second_path: true, witness: true, ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let [first, _, witness] = edges(&fixture.cluster)?;
    let cluster = &mut fixture.cluster;
    for direction in ["iifname", "oifname"] {
        cluster
            .fabric
            .add_rule(&format!("{direction} {} meta length > 600 drop", LinkPath::First.port(witness)))?;
    }
    let address = format!("{witness} at {}:7400", LinkPath::First.address(witness));
    cluster.node(first).wait_health("path-down", Some(&address), TIMEOUT)?;
    wait_spare(cluster, 1)?;
    cluster.fail_over(first)?;
    fixture.ping()
}

fn restart(env: &TestEnv) -> Result {
    let spec = ClusterSpec { second_path: true, members: Some(2), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let [first, second, third] = edges(&fixture.cluster)?;
    let cluster = &mut fixture.cluster;
    cluster.cut_path(LinkPath::First)?;
    let token = cluster.node(first).cli_ok(&["token", "create"])?;
    let address = format!("{}:7400", LinkPath::Second.address(first));
    cluster.node(third).cli_ok(&["join", &address, "--token", token.trim()])?;
    // Healing makes the new member count as present.
    cluster.heal()?;
    cluster.cut_path(LinkPath::First)?;
    cluster.wait_rebalanced()?;

    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    fixture.ping()?;
    let cluster = &mut fixture.cluster;
    cluster.fail_over(second)?;
    let first_address = format!("{}/24", second.link());
    cluster.machine(second).ip(&format!("address del {first_address} dev {LINK_DEVICE}"))?;
    cluster.restart_and_rebalance(second)?;
    wait_spare(cluster, 1)?;
    eventually(TIMEOUT, || all_warn(cluster, LinkPath::First))?;
    fixture.ping()?;

    // The node must listen on the address that was missing at its start.
    let cluster = &mut fixture.cluster;
    cluster.machine(second).address(LINK_DEVICE, &first_address)?;
    cluster.heal()?;
    wait_all_paths_up(cluster)?;
    cluster.cut_path(LinkPath::Second)?;
    eventually(TIMEOUT, || all_warn(cluster, LinkPath::Second))?;
    wait_spare(cluster, 1)?;
    fixture.ping()?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn refused(env: &TestEnv) -> Result {
    let fixture =
        ClusterFixture::connected(env, ClusterSpec { second_path: true, ..ClusterSpec::relaxed() })?;
    let cluster = &fixture.cluster;
    cluster.wait_rebalanced()?;
    let (node, before) = (cluster.follower()?, Epochs::of(cluster)?);
    let suspicions = || cluster.total("pontoon_false_suspicions_total", "");
    let (suspected, used) = (suspicions()?, leader_path(cluster, node)?);
    // To the other nodes, that path now looks as it would after a crash.
    let rules = format!(
        "add table inet test; add chain inet test input {{ type filter hook input priority 0; }}; \
         add rule inet test input ip daddr {0} tcp dport 7400 reject with tcp reset; \
         add rule inet test input ip daddr {0} udp dport 7400 reject",
        used.address(node)
    );
    cluster.machine(node).run("nft", &[&rules])?;
    eventually(TIMEOUT, || cluster.node(node).health_text("path-down"))?;
    wait_spare(cluster, 1)?;
    fixture.ping()?;
    ensure!(leader_path(cluster, node)? != used, "the leader's link did not move");
    ensure!(suspicions()? == suspected, "{node} was considered gone");
    before.check_unchanged(cluster)
}

/// Returns the path of the leader's latest link to `edge`. A joining node accepts its first link on either path.
fn leader_path(cluster: &Cluster, edge: Edge) -> Result<LinkPath> {
    let path_in = |line: &str| {
        let is_named = |path: &LinkPath| line.contains(&format!("address={}:7400", path.address(edge)));
        [LinkPath::First, LinkPath::Second].into_iter().find(is_named)
    };
    let log = cluster.node(cluster.leader()?).log();
    log.lines().rev().filter(|line| line.contains("link up")).find_map(path_in).context("no link came up")
}

/// The counters that a takeover or an election would raise.
struct Epochs {
    segments: Vec<u64>,
    term: u64,
}

impl Epochs {
    fn of(cluster: &Cluster) -> Result<Epochs> {
        let leader = cluster.leader()?;
        let term = member_row(cluster.node(leader), leader)?["term"].as_u64().context("no term")?;
        Ok(Epochs { segments: cluster.epochs()?, term })
    }

    fn check_unchanged(&self, cluster: &Cluster) -> Result {
        let now = Epochs::of(cluster)?;
        ensure!(now.segments == self.segments, "segments have changed their owner");
        ensure!(now.term == self.term, "there was an election");
        Ok(())
    }
}

/// Checks that every node names each failed address in `status` and `members`, and sees all members as up.
fn all_warn(cluster: &Cluster, path: LinkPath) -> Result {
    let address = |edge: Edge| format!("{}:7400", path.address(edge));
    for node in cluster.edges().map(|edge| cluster.node(edge)) {
        let (text, table) = (node.health_text("path-down")?, node.cli_ok(&["members"])?);
        for edge in cluster.edges() {
            expect_text(&text, &[&format!("{edge} at {}", address(edge))]).context(node.name())?;
            expect_text(&table, &[&format!("{} (DOWN for ", address(edge))]).context(node.name())?;
        }
        let status = node.json(&["status"])?;
        ensure!(status["quorum"]["spare"] == 1, "{} shows {}", node.name(), status["quorum"]);
    }
    Ok(())
}

fn wait_all_paths_up(cluster: &Cluster) -> Result {
    cluster.edges().try_for_each(|edge| cluster.node(edge).wait_health("path-down", None, TIMEOUT))
}
