//! Against quantum computers, with the real strongSwan: ML-KEM as a further key exchange, and pre-shared keys for the same
//! purpose.
//!
//! ML-KEM is what this machine's strongSwan does not know: `charon::newer` brings another one along.

use std::time::Duration;

use serde_json::Value;

use super::Scenario;
use super::initiator::{BRANCH, branch, echo, is_up, open, with_key};
use crate::ensure;
use crate::fixtures::cluster::{Allowed, Bridge, Proof};
use crate::fixtures::single_node::{ALICE, Connected, ESP, Gateway, IKE};
use crate::net::charon::{Connection, Ppk, Settings};
use crate::net::world::capture::Extent;
use crate::net::world::cluster::Shape;
use crate::net::world::pontoon::{PSK, Pontoon};
use crate::net::world::{Bed, World, eventually};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario { name: "s11-ppk", what: "post-quantum pre-shared keys: the same, another, none", run: ppk },
    Scenario { name: "s11-ppk-start", what: "the same where we call", run: ppk_start },
    Scenario {
        name: "s11-mlkem",
        what: "ML-KEM-768 in both kinds of SA; rekeys by both sides; the owner dies",
        run: mlkem,
    },
    Scenario { name: "s11-mlkem-start", what: "ML-KEM-768 where we call", run: mlkem_start },
];

const MLKEM: &str = "ke1_mlkem768";
const PATIENCE: Duration = Duration::from_secs(30);

/// In every connection of these configurations; the file with the key is that of the pre-shared keys.
const NAMED: &str = "ppk = { id = \"quantum\", required = true }\ndpd";
const SECRET: &str = "\n[secrets.quantum]\nids = [\"quantum\"]\nppk = { file = \"clients.psk\" }\n";

fn key(key: &str, required: bool) -> Option<Ppk> {
    Some(Ppk { id: "quantum".to_owned(), key: key.to_owned(), required })
}

fn ppk(bed: &Bed) -> Result {
    let connected = Connected::loaded(bed, &Gateway::default(), &Settings::default(), |client| client)?;
    let Connected { client, node, .. } = &connected;
    let toml = Gateway::default().toml() + SECRET;
    for (what, required, ppk, is_in) in [
        ("both have it", true, key(PSK, true), true),
        ("another key", true, key("another one of some length", false), false),
        ("the client has none", true, None, false),
        ("the client has none, and need not", false, None, true),
        (
            "another name, and neither wants it",
            false,
            key(PSK, false).map(|it| Ppk { id: "x".into(), ..it }),
            true,
        ),
    ] {
        let named = if required { NAMED } else { "dpd" };
        node.apply(&toml.replacen("dpd", named, 1))?;
        client.load(&Connection { ppk, ..Connection::client(ALICE) })?;
        let told = client.initiate(ALICE);
        ensure!(told.is_ok() == is_in, "{what}: {told:?}");
        if !is_in {
            continue;
        }
        connected.ping().context(what)?;
        client.rekey_ike(ALICE)?;
        client.rekey_child(ALICE)?;
        connected.ping().context(what)?;
        client.terminate(ALICE)?;
    }
    Ok(())
}

fn ppk_start(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let client = open(&world.client, &world.path("branch"), &Settings::default())?;
    client.load(&Connection { ppk: key(PSK, true), ..branch() })?;
    let node = Pontoon::start(&world, &(with_key("always").replacen("dpd", NAMED, 1) + SECRET))?;
    is_up(&client, &node)?;
    echo(&world.client)?;

    // Who has another one is not the branch.
    client.load(&Connection { ppk: key("another one of some length", true), ..branch() })?;
    client.terminate(BRANCH)?;
    eventually(PATIENCE, || {
        let failed = node.events()?.iter().any(|event| event["what"] == "start-failed");
        ensure!(failed && node.sas()?.is_empty(), "it is up with another key");
        Ok(())
    })
}

/// That the IKE SA, and its child where it was rekeyed, have ML-KEM in them.
fn has_mlkem(sa: &Value, child: bool) -> Result {
    let suites = [&sa["suite"], &sa["children"][0]["suite"]];
    let wanted = if child { 2 } else { 1 };
    let with = suites.iter().take(wanted).all(|suite| suite.as_str().is_some_and(|it| it.contains(MLKEM)));
    ensure!(with, "no {MLKEM} in {sa}");
    Ok(())
}

fn mlkem(bed: &Bed) -> Result {
    let (ike, esp) = (format!("{IKE}-{MLKEM}"), format!("{ESP}-ecp384-{MLKEM}"));
    let gateway = Gateway { ike: vec![ike.clone()], esp: vec![esp.clone()], ..Gateway::default() };
    let settings = Settings { newer: true, ..Settings::default() };
    let mut bridge = Bridge::loaded(bed, Shape::default(), &gateway, &settings)?;
    bridge.client.load(&Connection::client(ALICE).suites(&ike, &esp))?;
    bridge.client.initiate(ALICE)?;
    bridge.ping()?;
    has_mlkem(&bridge.cluster.sa(&bridge.client.only(ALICE)?)?, false)?;

    let proof = Proof::begin(&bridge, Extent::Heads)?;
    for round in 0..2 {
        bridge.client.rekey_child(ALICE)?;
        bridge.ping().context("after a rekey of the child")?;
        bridge.client.rekey_ike(ALICE)?;
        bridge.ping().context("after a rekey of the IKE SA")?;
        rekey_by_us(&bridge)?;
        has_mlkem(&bridge.cluster.sa(&bridge.client.only(ALICE)?)?, true)?;
        if round == 0 {
            let before = bridge.client.only(ALICE)?;
            let owner = bridge.owner()?;
            bridge.cluster.kill(owner)?;
            eventually(PATIENCE, || bridge.ping())?;
            let after = bridge.client.only(ALICE)?;
            ensure!(
                before.spi_i == after.spi_i && before.child()?.spi_in == after.child()?.spi_in,
                "other SAs"
            );
            bridge.cluster.restart(owner)?;
            bridge.cluster.wait_ready()?;
            bridge.cluster.wait_balanced()?;
        }
    }
    proof.end(bed, &bridge, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}

/// Both SAs, by order.
fn rekey_by_us(bridge: &Bridge) -> Result {
    for child in [true, false] {
        let before = bridge.client.only(ALICE)?;
        let sa = bridge.cluster.sa(&before)?;
        let ours = if sa["initiator"] == "us" { "spi_i" } else { "spi_r" };
        let spi = if child { &sa["children"][0]["spi_in"] } else { &sa[ours] };
        bridge.cluster.any()?.must(&["rekey", spi.as_str().context("an SPI")?])?;
        eventually(PATIENCE, || {
            let now = bridge.client.only(ALICE)?;
            let (old, new) = (before.child()?, now.child()?);
            let changed = if child {
                new.spi_in != old.spi_in
            } else {
                now.spi_r != before.spi_r && now.spi_i != before.spi_i
            };
            ensure!(changed && new.state == "INSTALLED", "still {now:?}");
            Ok(())
        })?;
        bridge.ping()?;
    }
    Ok(())
}

fn mlkem_start(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let settings = Settings { newer: true, ..Settings::default() };
    let client = open(&world.client, &world.path("branch"), &settings)?;
    let (ike, esp) = (format!("{IKE}-{MLKEM}"), format!("{ESP}-ecp384-{MLKEM}"));
    client.load(&branch().suites(&ike, &esp))?;
    let toml =
        with_key("always").replacen(IKE, &ike, 1).replacen(&format!("\"{ESP}\""), &format!("\"{esp}\""), 1);
    let node = Pontoon::start(&world, &toml)?;
    is_up(&client, &node)?;
    echo(&world.client)?;
    let sa = node.sas()?.first().cloned().context("an SA")?;
    has_mlkem(&sa, false)?;
    for spi in [&sa["children"][0]["spi_in"], &sa["spi_i"]] {
        let spi = spi.as_str().context("an SPI")?;
        node.must(&["rekey", spi])?;
        eventually(PATIENCE, || {
            ensure!(!node.sas()?.iter().any(|sa| sa.to_string().contains(spi)), "{spi} is still there");
            Ok(())
        })?;
        is_up(&client, &node)?;
        echo(&world.client)?;
    }
    has_mlkem(&node.sas()?[0], true)
}
