//! "N more may fail" counts only voters that replicate. Every node must report a voter that responds but stores
//! nothing.

use crypto::rng::{OsRng, Rng};
use testbed_net::world::disk::DiskFault;
use testbed_net::world::pontoon::health_codes;

use crate::prelude::*;

scenarios! {
    /// a voter whose disk hangs is not spare, on any node; steady commits raise nothing (strace)
    "spare_voters::stalled_disk" => stalled_disk,
    /// voters that get heartbeats but no entries are not spare; without a replicating majority it is critical
    "spare_voters::mtu_black_hole" => mtu_black_hole,
}

const TIMEOUT: Duration = Duration::from_secs(40);
/// Longer than a voter may lag in profile `ci`.
const LOAD_FOR: Duration = Duration::from_secs(6);

fn stalled_disk(env: &TestEnv) -> Result {
    let cluster = Cluster::start(env, ClusterSpec::relaxed(), &Gateway::default().toml())?;
    wait_spare(&cluster, 1)?;
    let (leader, stalled) = (cluster.leader()?, cluster.follower()?);
    let commit = || cluster.node(leader).cli_ok(&["undrain"]).map(drop);

    let (warnings, started) = (lag_warnings(&cluster)?, Instant::now());
    while started.elapsed() < LOAD_FOR {
        commit()?;
    }
    ensure!(lag_warnings(&cluster)? == warnings, "voter-lagging was raised or cleared under steady load");

    let disk_fault = cluster.inject_disk_fault(stalled, DiskFault::Slow(Duration::from_secs(600)))?;
    eventually(TIMEOUT, || commit().and_then(|()| all_report(&cluster, stalled)))?;
    let other = cluster.other_than(&[leader, stalled])?;
    expect_exit(cluster.node(other), &["leave"], 6, "").context(format!("`leave` relies on {stalled}"))?;
    let drained = cluster.node(leader).json(&["drain", &other.to_string()])?;
    ensure!(drained["safe_to_stop"] == false, "`drain` relies on {stalled}: {drained}");
    disk_fault.end()?;
    wait_spare(&cluster, 1)
}

fn mtu_black_hole(env: &TestEnv) -> Result {
    let cluster = Cluster::start(env, ClusterSpec::relaxed(), &Gateway::default().toml())?;
    wait_spare(&cluster, 1)?;
    let (leader, first) = (cluster.leader()?, cluster.follower()?);
    let second = cluster.other_than(&[leader, first])?;
    let drop_large =
        |edge: Edge| cluster.fabric.add_rule(&format!("ip daddr {} ip length > 1400 drop", edge.link()));

    drop_large(first)?;
    // The command may report that one node lags; the checks below fail if nothing was committed.
    let applied = cluster.node(leader).apply(&padded_gateway(8_000));
    eventually(TIMEOUT, || all_report(&cluster, first)).context(format!("after the apply {applied:?}"))?;

    drop_large(second)?;
    ensure!(cluster.node(leader).apply(&padded_gateway(8_000)).is_err(), "a commit without a majority");
    for edge in cluster.edges() {
        let text = eventually(TIMEOUT, || cluster.node(edge).health_text("no-quorum"))?;
        env.note(format_args!("{edge}: {text}"));
    }
    cluster.fabric.heal()?;
    wait_spare(&cluster, 1)
}

/// Checks that every node, including the lagging one, shows all voters up and none spare.
fn all_report(cluster: &Cluster, lagging: Edge) -> Result {
    for edge in cluster.edges() {
        let node = cluster.node(edge);
        let quorum = &node.json(&["status"])?["quorum"];
        ensure!(quorum["up"] == 3 && quorum["spare"] == 0, "{edge} shows {quorum}");
        ensure!(node.metric("pontoon_quorum_spare_nodes", "")? == 0.0, "{edge} exports a spare node");
        ensure!(node.cli(&["status", "--check"])?.code == Some(8), "`status --check` passes on {edge}");
        let text = node.health_text("voter-lagging")?;
        ensure!(text.starts_with(&format!("{lagging} is ")) && !text.contains(';'), "{edge} reports: {text}");
        ensure!(member_row(node, lagging)?["replicating"] == false, "{edge} shows {lagging} as replicating");
    }
    cluster.node(lagging).health_text("catching-up").map(drop)
}

fn lag_warnings(cluster: &Cluster) -> Result<usize> {
    Ok(cluster.events()?.iter().filter(|(_, event)| event["code"] == "voter-lagging").count())
}

/// Waits until every node counts `spare` voters and has no warning about replication.
pub(super) fn wait_spare(cluster: &Cluster, spare: u64) -> Result {
    eventually(TIMEOUT, || {
        for edge in cluster.present() {
            let status = cluster.node(edge).json(&["status"])?;
            ensure!(status["quorum"]["spare"] == spare, "{edge} shows {}", status["quorum"]);
            for code in ["no-quorum", "no-spare-node", "voter-lagging", "catching-up", "starting"] {
                ensure!(!health_codes(&status)?.contains_key(code), "{edge} still reports {code}");
            }
        }
        Ok(())
    })
}

/// Returns the row of `edge` in `pontoon members` on `node`.
pub(super) fn member_row(node: &Pontoon, edge: Edge) -> Result<Value> {
    let members = node.json(&["members"])?;
    let mut rows = members["members"].as_array().into_iter().flatten();
    rows.find(|row| row["name"] == *edge.to_string()).cloned().context(format!("no {edge} in {members}"))
}

/// Returns the default configuration, followed by about `bytes` of comments that differ with every call.
pub(super) fn padded_gateway(bytes: usize) -> String {
    let line = format!("# {:097}\n", OsRng.u64());
    Gateway::default().toml() + &line.repeat(bytes / line.len())
}
