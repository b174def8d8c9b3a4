//! A revocation list that one node fetches for all: who gets on it loses the tunnel and stays outside, whichever node
//! dies.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::Scenario;
use crate::ensure;
use crate::fixtures::cluster::Bridge;
use crate::fixtures::single_node::{ALICE, Certified, Gateway};
use crate::net::charon::{Connection, Settings};
use crate::net::world::cluster::Shape;
use crate::net::world::http::Server;
use crate::net::world::{Bed, SERVER, eventually};
use crate::support::ca::{Authority, Key};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[Scenario {
    name: "s8-revoked",
    what: "a fetched revocation list: its clients lose their tunnels and do not get in again, also after a kill",
    run: revoked,
}];

const BOB: &str = "bob";
const PORT: u16 = 8080;
const PATH: &str = "/corp.crl";

/// A list that is so short-lived is fetched again every ten seconds.
const LIVES_S: u64 = 80;
const PATIENCE: Duration = Duration::from_secs(40);

/// Where the authority tells whom it has revoked.
struct Lists {
    server: Server,
    root: Authority,
    made: u64,
}

impl Lists {
    fn publish(&mut self, serials: &[u64]) -> Result {
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).context("a clock")?.as_secs();
        // Each is newer than the one before, also within one second.
        self.made = (self.made + 1).max(now_s - 5);
        self.server.publish(PATH, self.root.revoke(serials, (self.made, now_s + LIVES_S)));
        Ok(())
    }
}

fn revoked(bed: &Bed) -> Result {
    let root = Authority::root("test");
    let own = root.issue("gateway", &["gw"], Key::P256);
    let certified = Certified::new(bed.path("certificates"), &own, &root)?;
    let gateway = Gateway { certified: Some(certified), ..Gateway::default() };
    let mut bridge = Bridge::loaded(bed, Shape::default(), &gateway, &Settings::default())?;
    let (alice, bob) = (root.issue_numbered(ALICE, &[ALICE], 7), root.issue_numbered(BOB, &[BOB], 8));
    for (name, own) in [(ALICE, &alice), (BOB, &bob)] {
        let connection = Connection { vips: vec!["0.0.0.0"], ..Connection::client(name) };
        bridge.client.load(&connection.certified(own, &root))?;
    }
    let mut lists = Lists { server: Server::start(&bridge.cluster.server, PORT)?, root, made: 0 };
    lists.publish(&[])?;
    let crl = format!("[authorities.test]\ncrl = \"http://{SERVER}:{PORT}{PATH}\"\n");
    bridge.cluster.any()?.apply(&gateway.toml().replace("[authorities.test]\n", &crl))?;
    wait_in_force(&bridge, 0)?;
    bed.note(format_args!("the list was fetched by {:?}", lists.server.readers(PATH)));
    for name in [ALICE, BOB] {
        bridge.client.initiate(name).context(name)?;
    }
    let kept = bridge.client.only(BOB)?;

    lists.publish(&[7])?;
    wait_in_force(&bridge, 1)?;
    eventually(PATIENCE, || {
        let sas = bridge.cluster.any()?.sas()?;
        ensure!(sas.len() == 1 && sas[0]["peer_id"] == BOB, "the gateway has {sas:?}");
        Ok(())
    })?;
    let down = eventually(PATIENCE, || {
        let mut told = bridge.cluster.events()?.into_iter().map(|(_, event)| event);
        let down = told.find(|event| event["what"] == "down" && event["peer_id"] == ALICE);
        down.context("no event tells of the end")
    })?;
    ensure!(down["why"] == "its certificate is revoked", "{down}");
    ensure!(bridge.client.only(ALICE).is_err(), "the client was not told");
    stays_outside(&bridge)?;
    bridge.client.rekey_child(BOB).context("who is on no list")?;

    let owner = bridge.cluster.owner_of(&bridge.client.only(BOB)?)?;
    bridge.cluster.kill(owner)?;
    bridge.cluster.wait_settled()?;
    eventually(PATIENCE, || bridge.client.rekey_child(BOB)).context("after a kill")?;
    ensure!(bridge.client.only(BOB)?.spi_r == kept.spi_r, "it is another IKE SA");
    stays_outside(&bridge)?;

    // Nobody can be asked any more: the node has its list from before, and serves its share by it.
    drop(lists);
    bridge.cluster.restart(owner)?;
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()?;
    stays_outside(&bridge)
}

/// Until all nodes have said that a list with so many entries is in force.
fn wait_in_force(bridge: &Bridge, entries: u64) -> Result {
    eventually(PATIENCE, || {
        let told = bridge.cluster.events()?;
        for edge in bridge.cluster.present() {
            let has = |(teller, event): &(_, serde_json::Value)| {
                *teller == edge && event["what"] == "revocations" && event["entries"] == entries
            };
            ensure!(told.iter().any(has), "{edge} has no list with {entries} entries");
        }
        Ok(())
    })
}

/// Each attempt comes to another segment, and so to any of the nodes.
fn stays_outside(bridge: &Bridge) -> Result {
    for _ in 0..6 {
        let mark = bridge.client.log_length();
        ensure!(bridge.client.initiate(ALICE).is_err(), "a revoked client got in");
        let log = bridge.client.log_since(mark);
        ensure!(log.contains("received AUTHENTICATION_FAILED"), "it was not refused:\n{log}");
    }
    Ok(())
}
