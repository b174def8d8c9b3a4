//! Users whom a FreeRADIUS knows, with the real client: by password and by certificate, with the first server dead, and with
//! owners that die in the middle of EAP and of a session.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::Scenario;
use super::eap_mschapv2::{PASSWORD, kill_after, settings};
use crate::ensure;
use crate::fixtures::cluster::Bridge;
use crate::fixtures::single_node::{ALICE, Certified, Connected, Gateway};
use crate::net::charon::{Charon, Connection};
use crate::net::world::cluster::{Edge, Shape};
use crate::net::world::netns::Netns;
use crate::net::world::radius::{FreeRadius, NAME, Told};
use crate::net::world::{Bed, SERVER, eventually};
use crate::support::ca::{Authority, Key};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s8-radius",
        what: "users of a FreeRADIUS: a password, a certificate, a wrong password; the first server is dead",
        run: users,
    },
    Scenario {
        name: "s8-radius-kill",
        what: "the owner is killed between two messages of such an IKE_AUTH, and in the middle of a session",
        run: kill,
    },
    Scenario {
        name: "s8-radius-disconnect",
        what: "the server ends sessions, and changes when one ends, by way of nodes that do not own them",
        run: disconnect,
    },
];

/// Nobody has this address in the protected network.
const DEAD: &str = "10.10.0.77";
/// The inner address that the server has for its users.
const INNER: &str = "10.99.7.7";

fn gateway(bed: &Bed, root: &Authority) -> Result<Gateway> {
    let own = root.issue("gateway", &["gw"], Key::Rsa);
    let certified = Certified::new(bed.path("certificates"), &own, root)?;
    let radius = vec![DEAD.to_owned(), SERVER.to_string()];
    Ok(Gateway { certified: Some(certified), radius, ..Gateway::default() })
}

fn serve(bed: &Bed, namespace: &Netns, root: &Authority) -> Result<FreeRadius> {
    let address = format!("Framed-IP-Address = {INNER}");
    let grants = [address.as_str(), "Class = 0x616263"];
    FreeRadius::start(namespace, &bed.path("freeradius"), root, (ALICE, PASSWORD), &grants)
}

fn users(bed: &Bed) -> Result {
    FreeRadius::require()?;
    Charon::require_passwords()?;
    let root = Authority::root("test");
    let connected = Connected::loaded(bed, &gateway(bed, &root)?, &settings(), |connection| connection)?;
    let server = serve(bed, &connected.world.server, &root)?;
    let by_password = |password: &str| Connection::client(ALICE).with_password(ALICE, password, &root);
    let own = root.issue(ALICE, &[ALICE], Key::P256);
    let by_certificate = Connection::client(ALICE).certified(&own, &root).by_eap(NAME);
    for (what, connection) in [("by password", by_password(PASSWORD)), ("by certificate", by_certificate)] {
        connected.client.load(&connection)?;
        connected.client.initiate(ALICE).context(what)?;
        connected.ping()?;
        let inner = connected.client.only(ALICE)?.virtual_addresses;
        ensure!(inner.contains(&INNER.to_owned()), "{what}: the client got {inner:?}");
        connected.client.terminate(ALICE)?;
    }
    let log = connected.node.log();
    let dead = format!("{DEAD}:1812");
    let told = log.lines().filter(|line| line.contains("does not answer") && line.contains(&dead));
    ensure!(told.count() == 1, "of the dead server one line tells");

    let mark = connected.client.log_length();
    connected.client.load(&by_password("wonderland"))?;
    ensure!(connected.client.initiate(ALICE).is_err(), "a wrong password: it got in");
    let log = connected.client.log_since(mark);
    ensure!(
        log.contains("received AUTHENTICATION_FAILED"),
        "a wrong password: the client was not told:\n{log}"
    );
    ensure!(connected.node.sas()?.is_empty(), "a wrong password: the gateway has an SA");

    for told in ended(&server, 2)? {
        let (start, stop) = (&told[0], &told[told.len() - 1]);
        ensure!(moments(&told) == ["Start", "Stop"], "a session is told of as {:?}", moments(&told));
        for (name, value) in [("User-Name", ALICE), ("Framed-IP-Address", INNER), ("Class", "0x616263")] {
            ensure!(start[name] == value && stop[name] == value, "{name} in {told:?}");
        }
        ensure!(stop["Acct-Terminate-Cause"] == "User-Request", "{stop:?}");
        ensure!(number(stop, "Acct-Input-Packets")? >= 4, "fewer packets than were sent: {stop:?}");
    }
    Ok(())
}

/// Waits for the end of so many sessions; each as the server was told of it.
fn ended(server: &FreeRadius, count: usize) -> Result<Vec<Vec<Told>>> {
    eventually(Duration::from_secs(10), || {
        let all = over(server)?;
        ensure!(all.len() == count, "{count} sessions are over, and told is {all:?}");
        Ok(all)
    })
}

/// All sessions that the server was told of; an error while one goes on.
fn over(server: &FreeRadius) -> Result<Vec<Vec<Told>>> {
    let mut sessions: BTreeMap<String, Vec<Told>> = BTreeMap::new();
    for told in server.told() {
        sessions.entry(told["Acct-Session-Id"].clone()).or_default().push(told);
    }
    let mut all: Vec<Vec<Told>> = sessions.into_values().collect();
    // What was told again, since its answer came late, counts once.
    for told in &mut all {
        told.dedup_by(|later, earlier| {
            let again = later["Acct-Status-Type"] == earlier["Acct-Status-Type"];
            if again {
                std::mem::swap(later, earlier);
            }
            again
        });
    }
    ensure!(all.iter().all(|told| moments(told).contains(&"Stop")), "a session is not over: {all:?}");
    Ok(all)
}

fn moments(told: &[Told]) -> Vec<&str> {
    told.iter().map(|told| told["Acct-Status-Type"].as_str()).collect()
}

fn number(told: &Told, name: &str) -> Result<u64> {
    told.get(name).context(name)?.parse().context(name)
}

fn kill(bed: &Bed) -> Result {
    FreeRadius::require()?;
    Charon::require_passwords()?;
    let root = Authority::root("test");
    let mut bridge = Bridge::loaded(bed, Shape::default(), &gateway(bed, &root)?, &settings())?;
    let server = serve(bed, &bridge.cluster.server, &root)?;
    bridge.client.load(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    let steps = bed.choose(&[2, 3][..], &[1, 2, 3, 4]);
    for answered in steps {
        kill_after(&mut bridge, *answered).context(format!("after {answered} messages"))?;
    }

    bridge.client.initiate(ALICE)?;
    bridge.ping()?;
    // The standby hears of the accounts every second.
    std::thread::sleep(Duration::from_millis(2_500));
    let owner = bridge.owner()?;
    bridge.cluster.kill(owner)?;
    eventually(Duration::from_secs(10), || bridge.ping())?;
    bridge.client.terminate(ALICE)?;
    // Nothing is said here of the sessions before: they lasted for a moment beside a change of the owner, and such a one may go
    // untold (README, Limits).
    let told = eventually(Duration::from_secs(10), || {
        let mut all = over(&server)?;
        all.retain(|told| moments(told).contains(&"Interim-Update"));
        let packets =
            |told: &Vec<Told>| told.iter().filter_map(|it| number(it, "Acct-Input-Packets").ok()).max();
        all.into_iter().max_by_key(packets).context("the next owner has said nothing of the session")
    })?;
    ensure!(moments(&told) == ["Start", "Interim-Update", "Stop"], "{:?}", moments(&told));
    for name in ["Acct-Session-Id", "NAS-IP-Address", "NAS-Identifier", "Class"] {
        ensure!(told.iter().all(|it| it[name] == told[0][name]), "{name} changes: {told:?}");
    }
    let packets: Vec<u64> =
        told[1..].iter().map(|it| number(it, "Acct-Input-Packets")).collect::<Result<_>>()?;
    ensure!(packets[0] >= 4 && packets[1] >= 8, "the next owner has forgotten what was counted: {packets:?}");
    Ok(())
}

fn disconnect(bed: &Bed) -> Result {
    FreeRadius::require()?;
    FreeRadius::require_demands()?;
    Charon::require_passwords()?;
    let root = Authority::root("test");
    let mut bridge = Bridge::loaded(bed, Shape::default(), &gateway(bed, &root)?, &settings())?;
    let server = serve(bed, &bridge.cluster.server, &root)?;
    bridge.client.load(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    let ask = |bridge: &Bridge, to: Edge, what: &str, attributes: &[String]| {
        server.demand(&bridge.cluster.server, to.inside().into(), what, attributes)
    };
    let user = format!("User-Name = {ALICE}");

    // By name, at a node that does not have the tunnel.
    let id = connect(&bridge, &server)?;
    let other = another(&bridge)?;
    let said = ask(&bridge, other, "disconnect", std::slice::from_ref(&user))?;
    ensure!(said.contains("Disconnect-NAK") && said.contains("Missing-Attribute"), "without a time: {said}");
    let elsewhere = format!("Acct-Session-Id = {}", "0".repeat(id.len()));
    let said = ask(&bridge, other, "disconnect", &[elsewhere])?;
    ensure!(
        said.contains("Disconnect-NAK") && said.contains("Session-Context-Not-Found"),
        "nobody's: {said}"
    );
    bridge.ping()?;
    let said = ask(&bridge, other, "disconnect", &[user, now()])?;
    ensure!(said.contains("Disconnect-ACK"), "{said}");
    let stop = gone(&bridge, &server, &id)?;
    ensure!(stop["Acct-Terminate-Cause"] == "Admin-Reset", "{stop:?}");

    // Another end than none.
    let id = connect(&bridge, &server)?;
    let session = format!("Acct-Session-Id = {id}");
    let other = another(&bridge)?;
    let change = |seconds: u32| [session.clone(), format!("Session-Timeout = {seconds}"), now()];
    for seconds in [600, 3] {
        let said = ask(&bridge, other, "coa", &change(seconds))?;
        ensure!(said.contains("CoA-ACK"), "{said}");
        bridge.ping()?;
    }
    let stop = gone(&bridge, &server, &id)?;
    ensure!(stop["Acct-Terminate-Cause"] == "Session-Timeout", "{stop:?}");

    // Once its owner is dead, at whoever is left; a stranger gets no answer.
    let id = connect(&bridge, &server)?;
    let owner = bridge.owner()?;
    bridge.cluster.kill(owner)?;
    eventually(Duration::from_secs(10), || bridge.ping())?;
    let other = another(&bridge)?;
    let session = format!("Acct-Session-Id = {id}");
    let stranger = bridge.cluster.machine(bridge.owner()?);
    let said =
        server.demand(stranger, other.inside().into(), "disconnect", std::slice::from_ref(&session))?;
    ensure!(!said.contains("Received"), "a stranger: {said}");
    let metrics = bridge.cluster.node(other).metrics()?;
    ensure!(metrics.contains("radius_stranger"), "strangers are not counted");
    bridge.ping()?;
    let said = ask(&bridge, other, "disconnect", &[session])?;
    ensure!(said.contains("Disconnect-ACK"), "{said}");
    gone(&bridge, &server, &id).map(drop)
}

/// A node that is there and has nothing to do with alice's tunnel.
fn another(bridge: &Bridge) -> Result<Edge> {
    let owner = bridge.owner()?;
    bridge.cluster.present().into_iter().find(|edge| *edge != owner).context("no other node")
}

/// Connects; the id of the session, once the server knows it.
fn connect(bridge: &Bridge, server: &FreeRadius) -> Result<String> {
    let known = server.told().len();
    bridge.client.initiate(ALICE)?;
    bridge.ping()?;
    eventually(Duration::from_secs(10), || {
        let told = server.told();
        let start = told[known..].iter().find(|told| told["Acct-Status-Type"] == "Start");
        Ok(start.context("no session has begun")?["Acct-Session-Id"].clone())
    })
}

/// Waits until a session is over for everybody; what the server was told last.
fn gone(bridge: &Bridge, server: &FreeRadius, id: &str) -> Result<Told> {
    eventually(Duration::from_secs(15), || {
        ensure!(bridge.client.sas()?.is_empty(), "the client has an SA");
        ensure!(bridge.cluster.any()?.sas()?.is_empty(), "the gateway has an SA");
        let ended = |told: &Told| told["Acct-Session-Id"] == id && told["Acct-Status-Type"] == "Stop";
        server.told().into_iter().find(ended).context("the server was not told of the end")
    })
}

pub(super) fn now() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("Event-Timestamp = {}", since.as_secs())
}
