//! The daemon's confinement.

use testbed_net::world::pontoon;
use testbed_net::world::systemd::Systemd;

use crate::prelude::*;

scenarios! {
    /// started by root: all threads are confined, also after `leave` with a replaced binary; a kernel without the means
    "privileges::without_systemd" => without_systemd,
}

const TIMEOUT: Duration = Duration::from_secs(30);

fn without_systemd(env: &TestEnv) -> Result {
    exec::require("strace")?;
    let shape = ClusterSpec { members: Some(2), ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, shape, &Gateway::default().toml())?;
    let [first, _, edge] = edges(&cluster)?;
    let (program, key) = (cluster.path("pontoon"), cluster.path("storage.key"));
    cluster.restart_with_node_toml(edge, |text| format!("{text}[storage]\nkey_file = {key:?}\n"))?;
    cluster.stop(edge)?;
    let node = cluster.node(edge);
    let config = node.data_dir().with_file_name("node.toml");
    let start = |command: &mut Command, log: &str| -> Result<Daemon> {
        let daemon = Daemon::start(command.args(["run", "--config"]).arg(&config), &cluster.path(log))?;
        eventually(TIMEOUT, || node.cli_ok(&["status"])).map(|_| daemon)
    };
    let join = || {
        let token = cluster.node(first).cli_ok(&["token", "create"])?;
        node.cli_ok(&["join", &first.advertised(), "--token", token.trim()])
    };

    std::fs::copy(pontoon::program()?, &program)?;
    let mut daemon = start(&mut cluster.machine(edge).command(&program), "confined")?;
    check_confined(daemon.pid())?;
    join()?;
    std::fs::remove_file(&program).and_then(|()| std::fs::write(&program, "the next release"))?;
    node.cli_ok(&["leave"])?;
    join()?;
    check_confined(daemon.pid())?;
    // The kernel allows 16 Landlock domains, so a re-execution must not add one.
    ensure!(daemon.log().matches("confined with").count() == 1, "{}", daemon.log());

    std::fs::write(&config, std::fs::read_to_string(&config)?.replace("/data\"", "/moved\""))?;
    let leave = node.spawn_cli(&["leave"])?;
    ensure!(daemon.wait_exit(TIMEOUT)?.code() == Some(1), "{}", daemon.log());
    expect_text(&daemon.log(), &["cannot change its confinement"])?;
    drop(leave);

    let mut old_kernel = cluster.machine(edge).command("strace");
    old_kernel.args(["-D", "-o", "/dev/null", "-e", "inject=landlock_create_ruleset,seccomp:error=ENOSYS"]);
    let daemon = start(old_kernel.arg(pontoon::program()?), "unconfined")?;
    expect_text(&daemon.log(), &["running without Landlock", "running without seccomp"])
}

fn check_confined(pid: u32) -> Result {
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have ended.
        let Ok(status) = std::fs::read_to_string(thread?.path().join("status")) else { continue };
        expect_text(&status, &["CapPrm:\t0000000000003402", "NoNewPrivs:\t1", "Seccomp:\t2"])?;
    }
    expect_text(&std::fs::read_to_string(format!("/proc/{pid}/comm"))?, &["pontoon"])?;
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits"))?;
    expect_text(&limits.split_whitespace().collect::<Vec<_>>().join(" "), &["core file size 0 0"])
}

/// Checks that the daemon runs as its own user with three capabilities, and that the unit lets it confine itself.
pub(super) fn check_unit_user(systemd: &Systemd) -> Result {
    let status = systemd.shell(&format!("cat /proc/{}/status", systemd.property("MainPID")?))?;
    let uid = format!("Uid:\t{0}\t{0}\t{0}", systemd.shell("id -u pontoon")?.trim());
    expect_text(&status, &[&uid, "CapPrm:\t0000000000003400", "CapBnd:\t0000000000003400"])?;
    let log = systemd.log();
    let lacks_landlock = log.contains("does not offer it");
    expect_text(&log, &[if lacks_landlock { "confined with seccomp" } else { " and seccomp" }])
}
