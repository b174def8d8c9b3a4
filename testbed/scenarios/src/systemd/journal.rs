//! The packaged unit logs to the journal with real priorities.

use crate::monitoring::quiet_log::TEST_BUILD;
use crate::prelude::*;

scenarios! {
    /// the packaged unit with journald: no warning while it is healthy, and real priorities for faults
    "systemd::journal" => journal,
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts journald without the host's kernel and audit messages, and sends the units' output to it. Its rate limit
/// would drop nearly every line of a unit that sets none.
const START_JOURNALD: &str = r"
systemd-machine-id-setup
printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\nForwardToWall=no\nRateLimitBurst=1\nRateLimitIntervalSec=1h\n' > /etc/systemd/journald.conf
cd /lib/systemd/system
printf '[Service]\nType=notify\nEnvironment=SYSTEMD_LOG_TARGET=console\nExecStart=/lib/systemd/systemd-journald\n' > journal.service
systemctl daemon-reload
systemctl start journal
printf '[Service]\nStandardOutput=journal\n' > service.d/log.conf
systemctl daemon-reload
";

fn journal(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let systemd = crate::systemd::service::boot(env, &world, NODE)?;
    let read = |priority: &str| {
        systemd.shell(&format!("journalctl --sync; journalctl -q -o cat -t pontoon -p {priority}"))
    };
    systemd.shell(START_JOURNALD)?;
    systemd.shell(
        r#"printf '[timing]\nprofile = "wan"\n' >> /etc/pontoon/node.toml; systemctl start pontoon"#,
    )?;
    let _client = crate::systemd::service::configure_and_connect(&world, &systemd)?;
    let start = "systemctl start pontoon; pontoon wait --for ready --timeout 60s";
    systemd.shell(&format!("systemctl stop pontoon; {start}"))?;
    // A reboot loses the runtime directory and the kernel's state.
    systemd.shell("systemctl stop pontoon pontoon-guard; rm -r /run/pontoon")?;
    crate::host::guard::remove_protection(&world.gateway)?;
    systemd.shell(start)?;
    eventually(TIMEOUT, || world.ping(SERVER.into(), 1))?;
    expect_text(&read("info..info")?, &["raft initialized", "config_apply", "ike recovered"])?;
    let warnings = read("warning")?;
    ensure!(warnings.lines().all(|line| line.contains(TEST_BUILD)), "a healthy node logged:\n{warnings}");

    world.gateway.ip("link delete pontoon0")?;
    eventually(TIMEOUT, || expect_text(&read("warning..warning")?, &["TUN device was deleted"]))?;
    systemd.shell("echo 'mistake = 1' >> /etc/pontoon/node.toml; ! systemctl restart pontoon")?;
    expect_text(&read("err")?, &["unknown key mistake", "valid keys", "Nothing was started", "pontoon check"])
}
