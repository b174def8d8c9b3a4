//! Connections that the gateway initiates to an unmodified strongSwan, which acts as a branch gateway with a network
//! behind it.
//!
//! ```text
//!   server 10.10.0.9 ── our gateway ══ strongSwan ── 10.20.0.1 (on its own `lo`)
//! ```

pub(crate) mod connection_states;
pub(crate) mod site_repair;
pub(crate) mod site_to_site;
pub(crate) mod start_child;

use ipsec::types::Segment;
use testbed_checkers::{i1_no_repeats, i3_same_bytes};
use testbed_net::fixtures::SLACK_US;
use testbed_net::world::switch::Impairment;

use crate::prelude::*;

scenarios! {
    /// a permanent tunnel: the peer closes it, goes down and returns
    "initiator::start_psk" => always,
    /// initiator with certificates and fragmentation; an untrusted responder is rejected
    "initiator::start_certificate" => by_certificate,
    /// a packet triggers the tunnel and is not lost
    "initiator::start_trap" => trap,
    /// both sides initiate at once: one tunnel remains
    "initiator::start_both" => both,
    /// both sides initiate with an 80 ms round trip: two IKE SAs come up, one tunnel remains
    "initiator::start_crossed" => crossed,
    /// the owner is killed during and after IKE_AUTH: the same tunnel continues
    "initiator::start_kill" => kill,
}

pub(crate) const BRANCH: &str = "branch";
const SITE: &str = "10.20.0.0/24";
pub(crate) const SITE_HOST: Ipv4Addr = Ipv4Addr::new(10, 20, 0, 1);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the gateway configuration. `ours` and `theirs` are the authentication settings of each side.
fn toml(start: &str, ours: &str, theirs: &str) -> String {
    format!(
        r#"version = 1
[connections.{BRANCH}]
local  = {{ id = "gw", {ours} }}
remote = {{ address = "{CLIENT}", id = "{BRANCH}", {theirs} }}
ike    = ["{IKE}"]
start  = "{start}"
dpd    = "5s"

[connections.{BRANCH}.children.net]
local_ts  = ["{NET}"]
remote_ts = ["{SITE}"]
esp       = ["{ESP}"]

[secrets.{BRANCH}]
ids = ["{BRANCH}"]
psk = {{ file = "clients.psk" }}
"#
    )
}

pub(crate) fn psk_config(start: &str) -> String {
    toml(start, "auth = \"psk\"", "auth = \"psk\"")
}

/// Returns strongSwan's side of the connection.
pub(crate) fn branch() -> Connection {
    Connection {
        local_address: Some(CLIENT.into()),
        vips: Vec::new(),
        local_ts: vec![SITE.to_owned()],
        remote_ts: vec![NET.to_owned()],
        ..Connection::client(BRANCH)
    }
}

/// Starts the branch's strongSwan and adds its host address. It initiates nothing.
pub(crate) fn start_branch(namespace: &Netns, dir: &Path, settings: &Settings) -> Result<Charon> {
    if !namespace.ip("address show dev lo")?.contains(&SITE_HOST.to_string()) {
        namespace.address("lo", &format!("{SITE_HOST}/32"))?;
    }
    Charon::start(namespace, dir, settings)
}

/// Like `start_branch`, with the default settings and the connection `branch` loaded.
pub(crate) fn default_branch(namespace: &Netns, dir: &Path) -> Result<Charon> {
    let charon = start_branch(namespace, dir, &Settings::default())?;
    charon.load(&branch()).map(|()| charon)
}

/// Waits until both sides have the same single IKE SA with one Child SA.
pub(crate) fn wait_established(client: &Charon, node: &Pontoon) -> Result {
    eventually(TIMEOUT, || {
        let theirs: Vec<_> = client.sas()?.into_iter().filter(|sa| sa.state == "ESTABLISHED").collect();
        let ours = node.sas()?;
        ensure!(theirs.len() == 1 && ours.len() == 1, "strongSwan has {theirs:?}, the gateway {ours:?}");
        theirs[0].child()?;
        ensure!(ours[0]["spi_i"] == *theirs[0].spi_i, "the two have different IKE SAs");
        ensure!(ours[0]["children"].as_array().is_some_and(|all| all.len() == 1), "{:?}", ours[0]);
        Ok(())
    })
}

pub(crate) fn echo(namespace: &Netns) -> Result {
    echo_from(namespace, SERVER.into(), Some(IpAddr::V4(SITE_HOST)), 5)
}

/// Waits until the tunnel is established, and checks that it carries traffic from `namespace`.
pub(crate) fn expect_tunnel(client: &Charon, node: &Pontoon, namespace: &Netns) -> Result {
    wait_established(client, node).and_then(|()| echo(namespace))
}

/// Waits until the gateway has reported a failed initiation and has no SA.
pub(crate) fn wait_start_failed(node: &Pontoon) -> Result {
    eventually(TIMEOUT, || {
        let events = node.events()?;
        let failed = events.iter().any(|event| event["what"] == "start-failed");
        ensure!(failed && node.sas()?.is_empty(), "the initiation has not failed; the events are {events:?}");
        Ok(())
    })
}

fn always(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let node = Pontoon::start(&world, &psk_config("always"))?;
    // The peer is not running yet.
    let mut client = default_branch(&world.client, &world.path("branch"))?;
    expect_tunnel(&client, &node, &world.client)?;
    let sa = node.sas()?.first().cloned().context("an SA")?;
    ensure!(sa["initiator"] == "us" && sa["connection"] == BRANCH, "{sa}");
    let spi = sa["spi_i"].as_str().context("an SPI")?;
    node.cli_ok(&["rekey", spi])?;
    node.cli_ok(&["rekey", sa["children"][0]["spi_in"].as_str().context("an SPI")?])?;
    wait_until!(TIMEOUT, node.sas()?.iter().all(|sa| sa["spi_i"] != *spi), "the old IKE SA still exists")?;
    expect_tunnel(&client, &node, &world.client)?;

    client.terminate(BRANCH)?;
    expect_tunnel(&client, &node, &world.client)?;
    client.terminate(BRANCH)?;
    client.kill()?;
    drop(client);
    std::thread::sleep(Duration::from_secs(4));
    let client = default_branch(&world.client, &world.path("branch-again"))?;
    expect_tunnel(&client, &node, &world.client)?;
    let events = node.events()?;
    let output = |what: &str| events.iter().filter(|event| event["what"] == what).count();
    ensure!(output("up") >= 3 && output("down") >= 2, "{events:?}");
    Ok(())
}

fn by_certificate(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let (root, untrusted_ca) = (Ca::root("test"), Ca::root("other"));
    let middle = root.intermediate("sites", |_| {});
    let mut own = middle.issue("gateway", &["gw"], Key::Rsa);
    own.certificate.push_str(&middle.certificate);
    let folder = env.path("certificates");
    CertificateAuth::new(folder.clone(), &own, &root)?;
    let file = |name: &str| folder.join(name).display().to_string();
    let ours = format!(r#"auth = "cert", cert = "{}", key = "{}""#, file("gw.pem"), file("gw.key"));
    let ca_section = format!("version = 1\n[authorities.test]\nfile = \"{}\"\n", file("authority.pem"));
    let text = toml("always", &ours, "auth = \"cert\"").replacen("version = 1\n", &ca_section, 1);

    let settings = Settings { fragment_size: 576, ..Settings::default() };
    let client = start_branch(&world.client, &world.path("branch"), &settings)?;
    client.load(&branch().with_certificate(&untrusted_ca.issue(BRANCH, &[BRANCH], Key::P256), &root))?;
    let node = Pontoon::start(&world, &text)?;
    wait_start_failed(&node).context("with an untrusted peer")?;
    client.load(&branch().with_certificate(&root.issue(BRANCH, &[BRANCH], Key::Rsa), &root))?;
    expect_tunnel(&client, &node, &world.client)?;
    client.expect_logged("reassembled fragmented IKE message")
}

/// Sends one packet, which the gateway must queue until an SA exists.
fn send_trigger(world: &World) -> Result {
    world.server.run("ping", &["-n", "-q", "-c", "1", "-W", "3", &SITE_HOST.to_string()]).map(drop)
}

fn trap(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let client = default_branch(&world.client, &world.path("branch"))?;
    let node = Pontoon::start(&world, &psk_config("trap"))?;
    for _ in 0..2 {
        std::thread::sleep(Duration::from_secs(2));
        ensure!(node.sas()?.is_empty(), "the tunnel came up without traffic");
        send_trigger(&world)?;
        expect_tunnel(&client, &node, &world.client)?;
        client.terminate(BRANCH)?;
    }
    // The `initiate` command also brings it up.
    let output = node.json(&["initiate", BRANCH])?;
    ensure!(output["initiated"] == true && output["peer_id"] == BRANCH, "{output}");
    wait_established(&client, &node)?;
    ensure!(
        node.json(&["initiate", BRANCH])?["initiated"] == false,
        "an established tunnel was initiated again"
    );
    expect_exit(&node, &["initiate", "nowhere"], 5, "")?;

    // It waits for a silent peer, but not once the connection is removed.
    client.terminate(BRANCH)?;
    drop(client);
    let mut command = node.spawn_cli(&["initiate", BRANCH, "--timeout", "5m"])?;
    std::thread::sleep(Duration::from_secs(1));
    command.still_running()?;
    node.apply("version = 1\n")?;
    let status = command.wait_exit(Duration::from_secs(30))?;
    ensure!(status.code() == Some(5), "initiate ended with {status}");
    Ok(())
}

/// Returns settings with which strongSwan always initiates its own IKE SA, even if the peer has established one.
fn own_sas() -> Settings {
    Settings { shares_ike_sas: false, ..Settings::default() }
}

fn both(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let client = start_branch(&world.client, &world.path("branch"), &own_sas())?;
    client.load(&branch())?;
    let node = Pontoon::start(&world, &psk_config("none"))?;
    let crossed = initiate_from_both_sides(&client, &node, &world.client, env.choose(6, 40))?;
    env.note(format_args!("two IKE SAs came up and one remained in {crossed} rounds"));
    Ok(())
}

/// The link is so slow that each side initiates before it sees the other's request.
fn crossed(env: &TestEnv) -> Result {
    let shape = ClusterSpec { nodes: 1, impairment_seed: Some(1), ..ClusterSpec::relaxed() };
    let cluster = Cluster::start(env, shape, &psk_config("none"))?;
    let client = start_branch(&cluster.client, &cluster.path("branch"), &own_sas())?;
    client.load(&branch())?;
    cluster.impair(Impairment { delay: Duration::from_millis(40), ..Impairment::default() })?;
    let wanted = env.choose(4, 21);
    let (mut rounds, mut crossed) = (0, 0);
    // A busy machine may start one side's command later than the link delay. Such a round has no collision to check.
    while crossed < wanted {
        ensure!(rounds < 5 * wanted, "the initiations collided only {crossed} times in {rounds} rounds");
        crossed += initiate_from_both_sides(&client, cluster.any()?, &cluster.client, 1)?;
        rounds += 1;
    }
    env.note(format_args!("two IKE SAs came up and one remained in {crossed} of {rounds} rounds"));
    settles_with_reopening_peer(&client, &cluster)
}

/// The peer opens a new IKE SA for each duplicate that the gateway deletes.
fn settles_with_reopening_peer(client: &Charon, cluster: &Cluster) -> Result {
    client.load(&Connection { reopens: true, ..branch() })?;
    let mark = client.log_length();
    initiate_both(client, cluster.any()?)?;
    std::thread::sleep(Duration::from_secs(15));
    let created = client.log_since(mark).matches("established between").count();
    ensure!(created <= 4, "{created} IKE SAs came up");
    echo(&cluster.client)
}

fn initiate_both(client: &Charon, node: &Pontoon) -> Result {
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| client.initiate(BRANCH));
        node.cli_ok(&["initiate", BRANCH])?;
        theirs.join().map_err(|_| "the client panicked")?
    })
}

/// Initiates from both sides at once, `rounds` times, starting without SAs. Returns how often both IKE SAs came up.
fn initiate_from_both_sides(
    client: &Charon,
    node: &Pontoon,
    namespace: &Netns,
    rounds: usize,
) -> Result<usize> {
    let mut crossed = 0;
    for _ in 0..rounds {
        let mark = client.log_length();
        initiate_both(client, node)?;
        expect_tunnel(client, node, namespace)?;
        client.terminate(BRANCH)?;
        wait_no_sas(client, node, TIMEOUT)?;
        let log = client.log_since(mark);
        crossed += usize::from(log.matches("established between").count() > 1);
    }
    Ok(crossed)
}

/// Three nodes, and strongSwan as the branch.
fn kill(env: &TestEnv) -> Result {
    let cluster = Cluster::start(env, ClusterSpec::default(), &psk_config("none"))?;
    cluster.turn_offloads_off()?;
    let client = default_branch(&cluster.client, &cluster.path("branch"))?;
    let mut fixture = ClusterFixture { client, cluster };
    let capture = fixture.cluster.capture(SnapLen::Whole)?;
    let owner = owner(&fixture.cluster)?;
    // Drop the IKE_AUTH responses: the branch has an IKE SA, but no node learns of it.
    let answers = "iifname out-client udp sport 4500 @th,64,32 0 counter drop";
    fixture.cluster.fabric.add_rule(answers)?;
    fixture.cluster.any()?.apply(&psk_config("always"))?;
    wait_until!(TIMEOUT, fixture.cluster.fabric.matched_frames()? > 0, "no IKE_AUTH response")?;
    fixture.cluster.kill(owner)?;
    fixture.cluster.heal()?;
    expect_tunnel(&fixture.client, fixture.cluster.any()?, &fixture.cluster.client)?;
    let first = fixture.client.only_sa(BRANCH)?;
    let log = fixture.client.log();
    ensure!(log.matches("established between").count() == 1, "the gateway established more than one IKE SA");
    fixture.cluster.restart_and_rebalance(owner)?;

    let owner = fixture.cluster.owner_of(&first)?;
    fixture.cluster.kill(owner)?;
    eventually(TIMEOUT, || echo(&fixture.cluster.client))?;
    wait_established(&fixture.client, fixture.cluster.any()?)?;
    let second = fixture.client.only_sa(BRANCH)?;
    ensure!(first.spi_i == second.spi_i, "the tunnel was replaced: {first:?} and {second:?}");

    let seen = CapturedTraffic::read(&fixture, capture.stop()?)?;
    i1_no_repeats::check(&seen.outside).must_hold("I1")?;
    let established = u64::from_str_radix(&first.spi_i, 16).context("an SPI")?;
    i3_same_bytes::check(&seen.outside, SERVICE.into(), &[established], &[], SLACK_US).must_not_break("I3")
}

/// Returns the node that initiates the connection.
pub(crate) fn owner(cluster: &Cluster) -> Result<Edge> {
    let segment = usize::from(Segment::of_connection(BRANCH).0);
    cluster.placement()?[segment].owner.context("its segment has no owner")
}
