//! Connections that we begin, to an unmodified strongSwan: the gateway of a branch with a network behind it.
//!
//! ```text
//!   server 10.10.0.9 ── our gateway ══ strongSwan ── 10.20.0.1 (on its own `lo`)
//! ```

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipsec::types::Segment;

use super::Scenario;
use crate::checkers::{i1_no_repeats, i3_same_bytes};
use crate::ensure;
use crate::fixtures::SLACK_US;
use crate::fixtures::cluster::{Bridge, Seen};
use crate::fixtures::single_node::{Certified, ESP, IKE};
use crate::net::charon::{Charon, Connection, Settings};
use crate::net::world::capture::Extent;
use crate::net::world::cluster::{Cluster, Edge, Shape};
use crate::net::world::netns::Netns;
use crate::net::world::pontoon::Pontoon;
use crate::net::world::switch::Way;
use crate::net::world::{Bed, CLIENT, NET, SERVER, SERVICE, World, echo_from, eventually};
use crate::support::ca::{Authority, Key};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s10-start",
        what: "a tunnel that we keep up; the peer ends it, goes away and comes back",
        run: always,
    },
    Scenario {
        name: "s10-start-certificate",
        what: "the same by certificate, in fragments; a stranger answers",
        run: by_certificate,
    },
    Scenario { name: "s10-start-trap", what: "a packet brings the tunnel up, and is not lost", run: trap },
    Scenario { name: "s10-start-both", what: "both sides begin at once: one tunnel is left", run: both },
    Scenario {
        name: "s10-start-crossed",
        what: "the same with 80 ms between them: two IKE SAs come up, and one tunnel is left",
        run: crossed,
    },
    Scenario {
        name: "s10-start-kill",
        what: "the owner dies within IKE_AUTH and after it: one tunnel, which goes on",
        run: kill,
    },
];

pub(super) const BRANCH: &str = "branch";
const SITE: &str = "10.20.0.0/24";
const SITE_HOST: Ipv4Addr = Ipv4Addr::new(10, 20, 0, 1);
const PATIENCE: Duration = Duration::from_secs(30);

/// `ours` and `theirs`: how each side proves itself.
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

pub(super) fn with_key(start: &str) -> String {
    toml(start, "auth = \"psk\"", "auth = \"psk\"")
}

/// What strongSwan knows of it.
pub(super) fn branch() -> Connection {
    Connection {
        local_address: Some(CLIENT.into()),
        vips: Vec::new(),
        local_ts: vec![SITE.to_owned()],
        remote_ts: vec![NET.to_owned()],
        ..Connection::client(BRANCH)
    }
}

/// The branch with its network, and nothing that begins by itself.
pub(super) fn open(namespace: &Netns, dir: &std::path::Path, settings: &Settings) -> Result<Charon> {
    if !namespace.ip("address show dev lo")?.contains(&SITE_HOST.to_string()) {
        namespace.address("lo", &format!("{SITE_HOST}/32"))?;
    }
    Charon::start(namespace, dir, settings)
}

/// Exactly one IKE SA on both sides, with one child, and packets pass.
pub(super) fn is_up(client: &Charon, node: &Pontoon) -> Result {
    eventually(PATIENCE, || {
        let theirs: Vec<_> = client.sas()?.into_iter().filter(|sa| sa.state == "ESTABLISHED").collect();
        let ours = node.sas()?;
        ensure!(theirs.len() == 1 && ours.len() == 1, "strongSwan has {theirs:?}, the gateway {ours:?}");
        theirs[0].child()?;
        ensure!(ours[0]["spi_i"] == *theirs[0].spi_i, "the two have different IKE SAs");
        ensure!(ours[0]["children"].as_array().is_some_and(|all| all.len() == 1), "{:?}", ours[0]);
        Ok(())
    })
}

pub(super) fn echo(namespace: &Netns) -> Result {
    echo_from(namespace, SERVER.into(), Some(IpAddr::V4(SITE_HOST)), 5)
}

fn always(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let node = Pontoon::start(&world, &with_key("always"))?;
    // Nobody answers yet.
    let mut client = open(&world.client, &world.path("branch"), &Settings::default())?;
    client.load(&branch())?;
    is_up(&client, &node)?;
    echo(&world.client)?;
    let sa = node.sas()?.first().cloned().context("an SA")?;
    ensure!(sa["initiator"] == "us" && sa["connection"] == BRANCH, "{sa}");
    let spi = sa["spi_i"].as_str().context("an SPI")?;
    node.must(&["rekey", spi])?;
    node.must(&["rekey", sa["children"][0]["spi_in"].as_str().context("an SPI")?])?;
    eventually(PATIENCE, || {
        ensure!(node.sas()?.iter().all(|sa| sa["spi_i"] != *spi), "the old IKE SA is still there");
        Ok(())
    })?;
    is_up(&client, &node)?;
    echo(&world.client)?;

    client.terminate(BRANCH)?;
    is_up(&client, &node)?;
    echo(&world.client)?;
    client.terminate(BRANCH)?;
    client.kill()?;
    drop(client);
    std::thread::sleep(Duration::from_secs(4));
    let client = open(&world.client, &world.path("branch-again"), &Settings::default())?;
    client.load(&branch())?;
    is_up(&client, &node)?;
    echo(&world.client)?;
    let events = node.events()?;
    let told = |what: &str| events.iter().filter(|event| event["what"] == what).count();
    ensure!(told("up") >= 3 && told("down") >= 2, "{events:?}");
    Ok(())
}

fn by_certificate(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let (root, stranger) = (Authority::root("test"), Authority::root("other"));
    let middle = root.below("sites", |_| {});
    let mut own = middle.issue("gateway", &["gw"], Key::Rsa);
    own.certificate.push_str(&middle.certificate);
    let folder = bed.path("certificates");
    Certified::new(folder.clone(), &own, &root)?;
    let file = |name: &str| folder.join(name).display().to_string();
    let ours = format!(r#"auth = "cert", cert = "{}", key = "{}""#, file("gw.pem"), file("gw.key"));
    let authority = format!("version = 1\n[authorities.test]\nfile = \"{}\"\n", file("authority.pem"));
    let text = toml("always", &ours, "auth = \"cert\"").replacen("version = 1\n", &authority, 1);

    let settings = Settings { fragment_size: 576, ..Settings::default() };
    let client = open(&world.client, &world.path("branch"), &settings)?;
    client.load(&branch().certified(&stranger.issue(BRANCH, &[BRANCH], Key::P256), &root))?;
    let node = Pontoon::start(&world, &text)?;
    eventually(PATIENCE, || {
        let events = node.events()?;
        let failed = events.iter().any(|event| event["what"] == "start-failed");
        ensure!(failed && node.sas()?.is_empty(), "a stranger has answered, and the gateway says {events:?}");
        Ok(())
    })?;
    client.load(&branch().certified(&root.issue(BRANCH, &[BRANCH], Key::Rsa), &root))?;
    is_up(&client, &node)?;
    echo(&world.client)?;
    let log = client.log();
    ensure!(log.contains("reassembled fragmented IKE message"), "our IKE_AUTH came whole");
    Ok(())
}

/// One packet, which has to wait until there is an SA for it.
fn knock(world: &World) -> Result {
    world.server.run("ping", &["-n", "-q", "-c", "1", "-W", "3", &SITE_HOST.to_string()]).map(drop)
}

fn trap(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let client = open(&world.client, &world.path("branch"), &Settings::default())?;
    client.load(&branch())?;
    let node = Pontoon::start(&world, &with_key("trap"))?;
    for _ in 0..2 {
        std::thread::sleep(Duration::from_secs(2));
        ensure!(node.sas()?.is_empty(), "it came up by itself");
        knock(&world)?;
        is_up(&client, &node)?;
        echo(&world.client)?;
        client.terminate(BRANCH)?;
    }
    // And by order.
    let told = node.json(&["initiate", BRANCH])?;
    ensure!(told["initiated"] == true && told["peer_id"] == BRANCH, "{told}");
    is_up(&client, &node)?;
    ensure!(node.json(&["initiate", BRANCH])?["initiated"] == false, "it was up already");
    ensure!(node.tell(&["initiate", "nowhere"])?.code == Some(5), "an unknown connection is not found");
    Ok(())
}

/// Who calls makes an IKE SA of his own, whatever the other has made by then.
fn own_sas() -> Settings {
    Settings { shares_ike_sas: false, ..Settings::default() }
}

fn both(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let client = open(&world.client, &world.path("branch"), &own_sas())?;
    client.load(&branch())?;
    let node = Pontoon::start(&world, &with_key("none"))?;
    let crossed = call_each_other(&client, &node, &world.client, bed.choose(6, 40))?;
    bed.note(format_args!("{crossed} times two IKE SAs came up, and one was left"));
    Ok(())
}

/// So far away that neither side can have heard of the other's call when it makes its own.
fn crossed(bed: &Bed) -> Result {
    let shape = Shape { nodes: 1, rough: Some(1), ..Shape::unhurried() };
    let cluster = Cluster::start(bed, shape, &with_key("none"))?;
    let client = open(&cluster.client, &cluster.path("branch"), &own_sas())?;
    client.load(&branch())?;
    cluster.roughen(Way { delay: Duration::from_millis(40), ..Way::default() })?;
    let rounds = bed.choose(6, 40);
    let crossed = call_each_other(&client, cluster.any()?, &cluster.client, rounds)?;
    bed.note(format_args!("{crossed} of {rounds} times two IKE SAs came up, and one was left"));
    // A busy machine may keep one of the two waiting for longer.
    ensure!(crossed * 2 > rounds, "they have crossed {crossed} times only");
    Ok(())
}

/// Again and again, with nothing left in between. How often both calls came through.
fn call_each_other(client: &Charon, node: &Pontoon, namespace: &Netns, rounds: usize) -> Result<usize> {
    let mut crossed = 0;
    for _ in 0..rounds {
        let mark = client.log_length();
        std::thread::scope(|scope| -> Result {
            let theirs = scope.spawn(|| client.initiate(BRANCH));
            let told = node.tell(&["initiate", BRANCH])?;
            ensure!(told.code == Some(0), "{}{}", told.stdout, told.stderr);
            theirs.join().map_err(|_| "the client panicked")?
        })?;
        is_up(client, node)?;
        echo(namespace)?;
        client.terminate(BRANCH)?;
        eventually(PATIENCE, || {
            ensure!(node.sas()?.is_empty() && client.sas()?.is_empty(), "something is left");
            Ok(())
        })?;
        let log = client.log_since(mark);
        crossed += usize::from(log.matches("established between").count() > 1);
    }
    Ok(crossed)
}

/// Three nodes, and strongSwan as the branch.
fn kill(bed: &Bed) -> Result {
    let cluster = Cluster::start(bed, Shape::default(), &with_key("none"))?;
    cluster.turn_offloads_off()?;
    let client = open(&cluster.client, &cluster.path("branch"), &Settings::default())?;
    client.load(&branch())?;
    let mut bridge = Bridge { client, cluster };
    let capture = bridge.cluster.capture(Extent::Whole)?;
    let owner = owner(&bridge.cluster)?;
    // The branch has an IKE SA, and its answers do not come to anybody who could believe it.
    let answers = "iifname out-client udp sport 4500 @th,64,32 0 counter drop";
    bridge.cluster.fabric.rule(answers)?;
    bridge.cluster.any()?.apply(&with_key("always"))?;
    eventually(PATIENCE, || {
        ensure!(bridge.cluster.fabric.met()? > 0, "no answer to IKE_AUTH");
        Ok(())
    })?;
    bridge.cluster.kill(owner)?;
    bridge.cluster.heal()?;
    is_up(&bridge.client, bridge.cluster.any()?)?;
    echo(&bridge.cluster.client)?;
    let first = bridge.client.only(BRANCH)?;
    let log = bridge.client.log();
    ensure!(log.matches("established between").count() == 1, "the branch was called more than once");
    bridge.cluster.restart(owner)?;
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()?;

    let owner = bridge.cluster.owner_of(&first)?;
    bridge.cluster.kill(owner)?;
    eventually(PATIENCE, || echo(&bridge.cluster.client))?;
    is_up(&bridge.client, bridge.cluster.any()?)?;
    let second = bridge.client.only(BRANCH)?;
    ensure!(first.spi_i == second.spi_i, "another tunnel has come up: {first:?} and {second:?}");

    let seen = Seen::read(&bridge, capture.stop()?)?;
    i1_no_repeats::check(&seen.outside).must_hold("I1")?;
    let established = u64::from_str_radix(&first.spi_i, 16).context("an SPI")?;
    i3_same_bytes::check(&seen.outside, SERVICE.into(), &[established], &[], SLACK_US).must_not_break("I3")
}

/// Who begins the connection.
fn owner(cluster: &Cluster) -> Result<Edge> {
    let segment = usize::from(Segment::of_connection(BRANCH).0);
    cluster.placement()?[segment].owner.context("its segment has no owner")
}
