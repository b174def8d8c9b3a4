//! What `status` and the health codes report during joins and after handovers.

use crate::prelude::*;

scenarios! {
    /// joins raise no critical code, and `status` counts all segments of a drain and of a failover
    "health::join_and_handover" => run,
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than a node of `shared-mac` waits for reception probes, and than the interval of that check.
const STALL: Duration = Duration::from_secs(11);

fn run(env: &TestEnv) -> Result {
    let spec = ClusterSpec { members: Some(1), steering: "shared-mac", ..ClusterSpec::wan() };
    let mut cluster = Cluster::start(env, spec, &Gateway::default().toml())?;
    let [first, second, third] = edges(&cluster)?;
    let before = critical_events(&cluster)?;

    // The first join is held after the admission, so that every check sees it.
    cluster.fabric.add_rule(&format!("ip daddr {} tcp dport 7400 drop", second.link()))?;
    let token = cluster.node(first).cli_ok(&["token", "create"])?;
    let mut join = cluster.node(second).spawn_cli(&["join", &first.advertised(), "--token", token.trim()])?;
    cluster.node(second).wait_raised("starting", "warning")?;
    std::thread::sleep(STALL);
    cluster.fabric.heal()?;
    ensure!(join.wait_exit(TIMEOUT)?.success(), "the join failed: {}", join.log());
    cluster.join(second)?;
    cluster.join(third)?;
    cluster.wait_no_moves()?;
    let raised = critical_events(&cluster)?;
    ensure!(raised == before, "critical codes during the joins: {raised:?}");

    expect_counted(&mut cluster, third, "drain", |cluster| cluster.drain(third).map(drop))?;
    cluster.undrain(third)?;
    expect_counted(&mut cluster, second, "failure", |cluster| cluster.kill(second).map(drop))
}

fn critical_events(cluster: &Cluster) -> Result<Vec<(Edge, Value)>> {
    Ok(cluster.events()?.into_iter().filter(|(_, event)| event["severity"] == "critical").collect())
}

/// Checks that each other node reports all the segments that `remove` takes from `source`.
fn expect_counted(
    cluster: &mut Cluster,
    source: Edge,
    cause: &str,
    remove: impl FnOnce(&mut Cluster) -> Result,
) -> Result {
    cluster.wait_rebalanced()?;
    let owned = cluster.placement()?.iter().filter(|it| it.owner == Some(source)).count();
    let others = cluster.others(source);
    remove(cluster)?;
    let line = format!("{owned} segments to {}, {} ({cause})", others[0], others[1]);
    for node in others.into_iter().map(|edge| cluster.node(edge)) {
        eventually(TIMEOUT, || expect_text(&node.cli_ok(&["status"])?, &[&line]))?;
        let handover = &node.json(&["status"])?["last_handover"];
        ensure!(handover["segments"] == owned && handover["to"] == node.name(), "{handover}");
    }
    Ok(())
}
