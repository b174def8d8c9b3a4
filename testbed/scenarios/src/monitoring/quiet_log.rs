//! Planned operations log no warning and no error. Failures do.

use crate::prelude::*;

scenarios! {
    /// no node warns in a first start, init, join, restart, reboot or stop; a crash is reported
    "monitoring::quiet_log" => |env| cluster(env, ClusterSpec::wan()),
    /// the same with shared-mac, two paths and a witness
    "monitoring::quiet_log_witness" => |env| {
        cluster(env, ClusterSpec { steering: "shared-mac", second_path: true, witness: true, ..ClusterSpec::wan() })
    },
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// Longer than the log tolerates an unplanned absence.
const ABSENCE: Duration = Duration::from_secs(12);

/// The warning of every test build.
pub(crate) const TEST_BUILD: &str = "built with fault injection";

fn cluster(env: &TestEnv, spec: ClusterSpec) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec { members: Some(1), ..spec })?;
    let [first, second, third] = edges(&fixture.cluster)?;
    restart_and_reboot(&mut fixture, first)?;
    for edge in [second, third] {
        fixture.cluster.join(edge)?;
        fixture.cluster.wait_rebalanced()?;
    }
    for edge in [first, second, third] {
        restart_and_reboot(&mut fixture, edge)?;
    }
    let cluster = &mut fixture.cluster;
    // Under `nohup`, the nodes ignore SIGHUP too.
    if node_io::hangup::is_ignored() {
        cluster.stop(third)?
    } else {
        cluster.hang_up(third)?
    }
    cluster.node(first).wait_raised("node-down", "warning")?;
    std::thread::sleep(ABSENCE);
    cluster.restart_and_rebalance(third)?;
    let logged = problems(cluster);
    ensure!(logged.is_empty(), "planned operations logged:\n{logged}");

    cluster.kill(second)?;
    eventually(TIMEOUT, || {
        expect_text(&problems(cluster), &["cause=failure", "WARN health persists code=node-down"])
    })
}

fn restart_and_reboot(fixture: &mut ClusterFixture, edge: Edge) -> Result {
    for reboots in [false, true] {
        fixture.cluster.stop(edge)?;
        if reboots {
            fixture.cluster.reboot(edge)?;
        }
        fixture.cluster.restart_and_wait(edge)?;
        fixture.cluster.wait_rebalanced()?;
        fixture.ping()?;
    }
    Ok(())
}

/// Returns the warnings and errors of all nodes.
fn problems(cluster: &Cluster) -> String {
    let is_problem =
        |line: &&str| (line.contains(" WARN ") || line.contains(" ERROR ")) && !line.contains(TEST_BUILD);
    let logs = cluster.logs();
    logs.iter()
        .flat_map(|(edge, log)| log.lines().filter(is_problem).map(move |it| format!("{edge} {it}\n")))
        .collect()
}
