//! Planned operations log no warning and no error. Failures do, with their priority in the journal.

use crate::prelude::*;

scenarios! {
    /// no node warns in a first start, init, join, restart, reboot or stop; a crash is reported
    "monitoring::quiet_log" => |env| cluster(env, ClusterSpec::wan()),
    /// the same with shared-mac, two paths and a witness
    "monitoring::quiet_log_witness" => |env| {
        cluster(env, ClusterSpec { steering: "shared-mac", second_path: true, witness: true, ..ClusterSpec::wan() })
    },
    /// the packaged unit with journald: no warning while it is healthy, and real priorities for faults
    "systemd::journal" => journal,
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// Longer than the log tolerates an unplanned absence.
const ABSENCE: Duration = Duration::from_secs(12);

/// The warning of every test build.
const TEST_BUILD: &str = "built with fault injection";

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
    cluster.stop(third)?;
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

/// Starts journald without the host's kernel and audit messages, and sends the units' output to it.
const START_JOURNALD: &str = r"
systemd-machine-id-setup
printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\nForwardToWall=no\n' > /etc/systemd/journald.conf
cd /lib/systemd/system
printf '[Service]\nType=notify\nEnvironment=SYSTEMD_LOG_TARGET=console\nExecStart=/lib/systemd/systemd-journald\n' > journal.service
systemctl daemon-reload
systemctl start journal
printf '[Service]\nStandardOutput=journal\n' > service.d/log.conf
systemctl daemon-reload
";

fn journal(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let systemd = super::systemd_service::boot(env, &world, NODE)?;
    let read = |priority: &str| {
        systemd.shell(&format!("journalctl --sync; journalctl -q -o cat -t pontoon -p {priority}"))
    };
    systemd.shell(START_JOURNALD)?;
    systemd.shell(
        r#"printf '[timing]\nprofile = "wan"\n' >> /etc/pontoon/node.toml; systemctl start pontoon"#,
    )?;
    let _client = super::systemd_service::configure_and_connect(&world, &systemd)?;
    let start = "systemctl start pontoon; pontoon wait --for ready --timeout 60s";
    systemd.shell(&format!("systemctl stop pontoon; {start}"))?;
    // A reboot loses the runtime directory and the kernel's state.
    systemd.shell("systemctl stop pontoon pontoon-guard; rm -r /run/pontoon")?;
    super::host_guard::remove_protection(&world.gateway)?;
    systemd.shell(start)?;
    eventually(TIMEOUT, || world.ping(SERVER.into(), 1))?;
    expect_text(&read("info..info")?, &["raft initialized", "ike recovered"])?;
    let warnings = read("warning")?;
    ensure!(warnings.lines().all(|line| line.contains(TEST_BUILD)), "a healthy node logged:\n{warnings}");

    world.gateway.ip("link delete pontoon0")?;
    eventually(TIMEOUT, || expect_text(&read("warning..warning")?, &["TUN device was deleted"]))?;
    systemd.shell("echo 'mistake = 1' >> /etc/pontoon/node.toml; ! systemctl restart pontoon")?;
    expect_text(&read("err")?, &["unknown key mistake", "valid keys", "Nothing was started", "pontoon check"])
}
