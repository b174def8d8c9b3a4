//! A configuration with 100,000 users and 10,000 connections is checked, applied and restored under traffic.

use std::fmt::Write as _;

use crate::prelude::*;

scenarios! {
    /// 100,000 users and 10,000 connections are applied under traffic: no loss, no handover
    "config::large_configuration" => |env| large(env, "large.toml", &large_toml()),
    /// the same configuration as a swanctl.conf
    "config::large_swanctl" => |env| large(env, "swanctl.conf", &large_swanctl()),
}

const USERS: usize = 100_000;
const CONNECTIONS: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(60);

fn large(env: &TestEnv, name: &str, text: &str) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let file = fixture.cluster.path(name);
    write_files(fixture.cluster.dir(), &[(name, text), ("clients.psk", PSK)])?;
    let file = file.to_string_lossy();
    let (cluster, third) = (&fixture.cluster, Edge::named("edge-3")?);
    let timed = |command: &[&str]| -> Result<(f64, String)> {
        let started = Instant::now();
        let output = cluster.node(third).cli_ok(command)?;
        Ok((started.elapsed().as_secs_f64(), output))
    };
    let (check_s, _) = timed(&["check", &file])?;

    cluster.wait_no_moves()?;
    let (before, overflowed) = (cluster.epochs()?, cluster.overflowed()?);
    let drops = cluster.edges().map(|edge| cluster.node(edge).drops()).collect::<Result<Vec<_>>>()?;
    let probe = EchoProbe::start(&cluster.client, fixture.inner()?, Duration::from_millis(5))?;
    probe.wait_for(Instant::now(), 20, TIMEOUT)?;
    let (started, first) = (Instant::now(), probe.sent());
    let (apply_s, output) = timed(&["config", "apply", &file])?;
    let during = first..probe.sent();
    probe.wait_for(Instant::now(), 20, TIMEOUT)?;
    let silence_ms = probe.longest_silence(started).as_millis();
    let counted = probe.count();
    // The nodes also count drops while they start.
    let evidence =
        format!("no reply to {:?}, apply during {during:?}, earlier drops {drops:?}", probe.lost());
    drop(probe);
    env.note(format_args!("check {check_s:.1} s, apply {apply_s:.1} s, longest silence {silence_ms} ms"));
    ensure!(output.lines().count() < 200, "apply printed {} lines", output.lines().count());
    ensure!(cluster.epochs()? == before, "segments changed their owner during the apply");
    cluster.check_lossless(counted, cluster.overflowed()? - overflowed).context(evidence)?;

    // A restarted node reads the revision from its disk.
    fixture.cluster.kill(third)?;
    fixture.cluster.restart_and_wait(third)?;
    let last = network(CONNECTIONS - 1);
    let route = || fixture.cluster.machine(third).ip(&format!("route show {last}"));
    eventually(TIMEOUT, || expect_text(&route()?, &["dev pontoon"]))?;
    fixture.cluster.node(third).cli_ok(&["config", "rollback", "1"])?;
    fixture.ping()
}

/// Returns the network of site `n`. The networks are not adjacent, so none can be merged.
fn network(n: usize) -> String {
    format!("172.{}.{}.{}/27", 16 + n / 1024, n / 4 % 256, n % 4 * 64)
}

fn large_toml() -> String {
    let mut toml = Gateway::default().toml();
    for n in 0..USERS {
        let _ = write!(toml, "\n[secrets.user{n}]\nids = [\"user{n}@example.org\"]\neap = \"{n:020}\"\n");
    }
    for n in 0..CONNECTIONS {
        let _ = write!(
            toml,
            "\n[connections.site{n}]\nlocal = {{ id = \"gw\", auth = \"psk\" }}\n\
             remote = {{ id = \"site{n}.example.org\", auth = \"psk\" }}\n\
             [connections.site{n}.children.net]\nlocal_ts = [\"{NET}\"]\nremote_ts = [\"{}\"]\n\
             [secrets.site{n}]\nids = [\"site{n}.example.org\"]\npsk = \"{n:032}\"\n",
            network(n)
        );
    }
    toml
}

fn large_swanctl() -> String {
    let Gateway { ike, esp, pools, dpd, .. } = Gateway::default();
    let connection = |name: &str, remote: &str, settings: &str, child: &str| {
        format!(
            "{name} {{\n{settings}dpd_delay = {dpd}\nproposals = {}\n\
             local {{\nid = gw\nauth = psk\n}}\nremote {{\nid = {remote}\nauth = psk\n}}\n\
             children {{\nnet {{\nesp_proposals = {}\n{child}\n}}\n}}\n}}\n",
            ike[0], esp[0]
        )
    };
    let mut connections =
        connection("clients", "%any", "pools = v4, v6\n", &format!("local_ts = {NET}, {NET6}"));
    let mut secrets = format!("ike-clients {{\nsecret = \"{PSK}\"\n}}\n");
    for n in 0..USERS {
        let _ = write!(secrets, "eap-user{n} {{\nid = user{n}@example.org\nsecret = pw{n:018}\n}}\n");
    }
    for n in 0..CONNECTIONS {
        let (id, child) =
            (format!("site{n}.example.org"), format!("local_ts = {NET}\nremote_ts = {}", network(n)));
        connections += &connection(&format!("site{n}"), &id, "", &child);
        let _ = write!(secrets, "ike-site{n} {{\nid = {id}\nsecret = key{n:029}\n}}\n");
    }
    let pools = format!("v4 {{\naddrs = {}\n}}\nv6 {{\naddrs = {}\n}}\n", pools[0], pools[1]);
    format!("connections {{\n{connections}}}\npools {{\n{pools}}}\nsecrets {{\n{secrets}}}\n")
}
