//! Configurations that a node cannot enforce are refused before the commit, and skipped by a node that receives one
//! anyway.

use testbed_net::world::cluster::{LINK_DEVICE, Placement};
use testbed_net::world::pontoon::CliOutput;

use crate::prelude::*;
use crate::routing::{Peer, connection};

scenarios! {
    /// check, apply and rollback refuse what any live node cannot enforce, with the reason
    "config::refused" => refused,
    /// a node that cannot enforce a committed revision serves the one before, also after a restart
    "config::last_enforceable" => last_enforceable,
    /// the last of 255 local_ts entries is reached, also after a rekey
    "config::selectors" => selectors,
}

const TIMEOUT: Duration = Duration::from_secs(30);

/// A network behind a peer. `IN_SITE` is an address in it that one machine gets.
const SITE: &str = "172.16.5.0/24";
const IN_SITE: &str = "172.16.5.1/24";

/// Returns the default configuration plus a site with these networks.
fn with_site(remote_ts: &str) -> String {
    format!(
        "{}\n[connections.site]\nlocal = {{ id = \"gw\", auth = \"psk\" }}\nremote = {{ id = \"site\", auth = \"psk\" }}\n\
         [connections.site.children.net]\nlocal_ts = [\"{NET}\"]\nremote_ts = [\"{remote_ts}\"]\n",
        Gateway::default().toml()
    )
}

/// Runs a command on a configuration file, written next to the node's `clients.psk`.
pub(crate) fn run_on_file(node: &Pontoon, command: &[&str], toml: &str) -> Result<CliOutput> {
    let file = node.data_dir().with_file_name("candidate.toml");
    std::fs::write(&file, toml).context("candidate.toml")?;
    std::fs::write(file.with_file_name("clients.psk"), PSK).context("clients.psk")?;
    node.cli(&[command, &[&*file.to_string_lossy()]].concat())
}

fn expect_refused(output: &CliOutput, reasons: &[&str]) -> Result {
    ensure!(output.code == Some(USAGE), "expected a refusal for {reasons:?}: {output:?}");
    expect_text(&format!("{}{}", output.stdout, output.stderr), reasons)
}

fn refused(env: &TestEnv) -> Result {
    let fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let (cluster, third) = (&fixture.cluster, Edge::named("edge-3")?);
    let node = cluster.node(Edge::named("edge-1")?);
    let apply = |remote_ts: &str| run_on_file(node, &["config", "apply"], &with_site(remote_ts));
    let upper_half = with_site("0.0.0.0/0") + "routes = [\"128.0.0.0/1\"]\n";
    expect_refused(&run_on_file(node, &["check"], &upper_half)?, &["reserved"])?;
    expect_refused(&run_on_file(node, &["config", "apply"], &upper_half)?, &["reserved"])?;
    expect_refused(&apply("198.51.100.0/29")?, &["service address 198.51.100.1"])?;
    expect_refused(&apply("198.18.0.13")?, &["edge-3's advertise address"])?;
    expect_refused(&apply("198.51.0.0/16")?, &["connected network 198.51.100.0/24"])?;
    node.apply(&with_site(SITE))?;
    // The hub's own network may lie within the range of its spokes.
    node.apply(&with_site("10.0.0.0/8"))?;

    cluster.machine(third).address(LINK_DEVICE, IN_SITE)?;
    expect_refused(&apply(SITE)?, &["on edge-3: ", "172.16.5.1"])?;
    expect_refused(&node.cli(&["config", "rollback", "2"])?, &["on edge-3: ", "172.16.5.1"])?;
    let diff = run_on_file(node, &["config", "diff"], &with_site(SITE))?;
    ensure!(diff.stdout.contains("cannot be enforced on edge-3"), "diff does not warn: {diff:?}");

    let disable_ipv6 = |value| cluster.machine(third).sysctl("net.ipv6.conf.pontoon0.disable_ipv6", value);
    disable_ipv6("1")?;
    expect_refused(&apply("fd00:20::/64")?, &["on edge-3: ", "disable_ipv6"])?;
    disable_ipv6("0")?;
    let revision = &node.json(&["status"])?["config_revision"];
    ensure!(revision == 3, "a refused file was committed: revision {revision}");
    fixture.ping()
}

fn last_enforceable(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let third = Edge::named("edge-3")?;
    let reports = |fixture: &ClusterFixture, code: &str, text: &str| {
        eventually(TIMEOUT, || {
            let node = fixture.cluster.node(third);
            expect_text(&node.health_text(code)?, &[text])?;
            expect_check_fails(node)
        })
    };
    fixture.cluster.stop(third)?;
    fixture.cluster.machine(third).address(LINK_DEVICE, IN_SITE)?;
    fixture.cluster.machine(third).address(LINK_DEVICE, "172.16.7.1/24")?;
    let with_dynamic = format!(
        "[connections.carol]\nlocal = {{ id = 'gw', auth = 'psk' }}\nremote = {{ id = 'carol', auth = 'psk' }}\n\
         children.net = {{ local_ts = '{NET}', remote_ts = 'dynamic' }}\n[connections.clients]"
    );
    let skipped = with_site(&format!("{SITE}\", \"172.16.6.0/24\", \"172.16.7.0/24"));
    let skipped = skipped.replace("[connections.clients]", &with_dynamic);
    fixture.cluster.any()?.apply(&skipped)?;
    let carol = Peer::start(&mut fixture.cluster, "announce", "carol", 53)?;
    carol.charon.connect(&connection("carol", "dynamic", NET))?;
    // At the first start the node receives the revision from the others; at the second it is in its own log.
    for _ in 0..2 {
        fixture.cluster.restart(third)?;
        reports(&fixture, "config-not-enforced", "serving revision 1")?;
        fixture.cluster.wait_ready()?;
        // Only the networks that conflict are not routed into the TUN.
        for (ip, device) in [("172.16.6.9", "pontoon0"), ("172.16.5.9", LINK_DEVICE)] {
            let route = || fixture.cluster.machine(third).ip(&format!("route get {ip}"));
            eventually(TIMEOUT, || expect_text(&route()?, &[device]))?;
        }
        let peers = || fixture.cluster.machine(third).ip("route show table 214");
        eventually(TIMEOUT, || expect_text(&peers()?, &["198.51.100.53 dev pontoon0"]))?;
        fixture.cluster.wait_balanced()?;
        fixture.reconnect_until(|owner| Ok(owner == third))?;
        fixture.ping()?;
        fixture.cluster.kill(third)?;
    }

    // An address in the pool conflicts with every revision.
    fixture.cluster.machine(third).address(LINK_DEVICE, "10.99.200.1/16")?;
    fixture.cluster.wait_served()?;
    fixture.cluster.any()?.apply(&(skipped + "[pools.later]\naddresses = '172.16.8.0/24'\n"))?;
    fixture.cluster.restart(third)?;
    reports(&fixture, "config-unusable", "10.99.200.1")?;
    let routes = || fixture.cluster.machine(third).ip("route show table all dev pontoon0");
    eventually(TIMEOUT, || expect_text(&routes()?, &["172.16.8.0/24", "198.51.100.53 table 214"]))?;
    // A family that is no longer forwarded stays blocked.
    let disable_ipv6 =
        |value| fixture.cluster.machine(third).sysctl("net.ipv6.conf.pontoon0.disable_ipv6", value);
    let before = fixture.cluster.node(third).health_text("config-unusable")?;
    disable_ipv6("1")?;
    wait_until!(
        TIMEOUT,
        fixture.cluster.node(third).health_text("config-unusable")? != before,
        "still {before}"
    )?;
    expect_text(&fixture.cluster.machine(third).ip("-6 route show type blackhole")?, &[POOL6])?;
    // The routes of the other family still change.
    fixture.cluster.machine(third).ip(&format!("address del 172.16.7.1/24 dev {LINK_DEVICE}"))?;
    eventually(TIMEOUT, || expect_text(&routes()?, &["172.16.7.0/24"])).context("without IPv6")?;
    fixture.cluster.machine(third).address(LINK_DEVICE, "172.16.7.1/24")?;
    wait_until!(TIMEOUT, !routes()?.contains("172.16.7.0/24"), "a conflicting network stays routed")?;
    disable_ipv6("0")?;
    let elsewhere = |it: &Placement| it.owner.is_some_and(|owner| owner != third);
    wait_until!(TIMEOUT, fixture.cluster.placement()?.iter().all(elsewhere), "{third} keeps segments")?;
    fixture.ping()?;
    let remove = |address: &str| {
        fixture.cluster.machine(third).ip(&format!("address del {address} dev {LINK_DEVICE}"))
    };
    remove("10.99.200.1/16")?;
    reports(&fixture, "config-not-enforced", "serving revision 1")?;
    remove("172.16.7.1/24")?;
    let route = || fixture.cluster.machine(third).ip("route get 172.16.7.9");
    eventually(TIMEOUT, || expect_text(&route()?, &["pontoon0"])).context("with one conflict left")?;
    remove(IN_SITE)?;
    eventually(TIMEOUT, || {
        let raised = fixture.cluster.node(third).health()?.remove("config-not-enforced");
        ensure!(raised.is_none(), "the repaired host still reports {raised:?}");
        expect_text(&fixture.cluster.machine(third).ip("route get 172.16.5.9")?, &["pontoon0"])
    })?;
    fixture.ping()?;

    // The revision in force names a service address that the node no longer has, as after a restore elsewhere.
    let snat = format!("\n[pools.out]\naddresses = \"10.98.0.0/24\"\nsnat = \"{SERVICE}\"\n");
    fixture.cluster.any()?.apply(&(Gateway::default().toml() + &snat))?;
    fixture
        .cluster
        .restart_with_node_toml(third, |it| it.replace(&format!("{SERVICE}/"), "198.51.100.77/"))?;
    reports(&fixture, "config-not-enforced", "only in part: pools.out.snat")
}

fn selectors(env: &TestEnv) -> Result {
    let with = |count: usize| {
        let others: String = (1..count).map(|n| format!("\"10.11.{n}.0/24\", ")).collect();
        Gateway::default().toml().replace(&format!("\"{NET}\", \"{NET6}\""), &format!("{others}\"{NET}\""))
    };
    let wide = |it| Connection { remote_ts: vec!["10.0.0.0/8".to_owned()], vips: vec!["0.0.0.0"], ..it };
    let connected = Connected::loaded(env, &Gateway::default(), &Settings::default(), wide)?;
    connected.node.apply(&with(255))?;
    connected.client.initiate(ALICE)?;
    let complete = || {
        let count = connected.client.only_sa(ALICE)?.child()?.remote_ts.len();
        ensure!(count == 255, "the client has {count} of 255 selectors");
        connected.ping()
    };
    complete()?;
    connected.client.rekey_child(ALICE)?;
    complete()?;
    expect_refused(&run_on_file(&connected.node, &["check"], &with(256))?, &["256 entries"])
}
