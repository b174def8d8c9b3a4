//! Post-quantum security against strongSwan: ML-KEM as an additional key exchange, and post-quantum pre-shared keys
//! (PPK).
//!
//! The installed strongSwan lacks ML-KEM, so `charon::newer` provides a newer build.

use testbed_net::charon::Ppk;

use crate::initiator::{BRANCH, branch, expect_tunnel, psk_config, start_branch, wait_start_failed};
use crate::prelude::*;

scenarios! {
    /// post-quantum pre-shared keys: matching, different, missing
    "post_quantum::ppk" => ppk,
    /// post-quantum pre-shared keys with the gateway as initiator
    "post_quantum::ppk_start" => ppk_start,
    /// ML-KEM-768 in IKE and Child SAs; rekeys by both sides; the owner is killed
    "post_quantum::mlkem" => mlkem,
    /// ML-KEM-768 with the gateway as initiator
    "post_quantum::mlkem_start" => mlkem_start,
}

const MLKEM: &str = "ke1_mlkem768";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Replaces `dpd` in a connection to require the PPK. The PPK is read from the same file as the PSK.
const REQUIRE_PPK: &str = "ppk = { id = \"quantum\", required = true }\ndpd";
const SECRET: &str = "\n[secrets.quantum]\nids = [\"quantum\"]\nppk = { file = \"clients.psk\" }\n";

fn key(key: &str, required: bool) -> Option<Ppk> {
    Some(Ppk { id: "quantum".to_owned(), key: key.to_owned(), required })
}

fn ppk(env: &TestEnv) -> Result {
    let connected = Connected::without_tunnel(env, &Gateway::default())?;
    let Connected { client, node, .. } = &connected;
    let toml = Gateway::default().toml() + SECRET;
    for (what, required, ppk, admitted) in [
        ("both have it", true, key(PSK, true), true),
        ("another key", true, key("another one of some length", false), false),
        ("the client has none", true, None, false),
        ("the client has none, and none is required", false, None, true),
        (
            "another PPK ID, and neither side requires it",
            false,
            key(PSK, false).map(|it| Ppk { id: "x".into(), ..it }),
            true,
        ),
    ] {
        let named = if required { REQUIRE_PPK } else { "dpd" };
        node.apply(&toml.replacen("dpd", named, 1))?;
        client.load(&Connection { ppk, ..Connection::client(ALICE) })?;
        let result = client.initiate(ALICE);
        ensure!(result.is_ok() == admitted, "{what}: {result:?}");
        if !admitted {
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

fn ppk_start(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let client = start_branch(&world.client, &world.path("branch"), &Settings::default())?;
    client.load(&Connection { ppk: key(PSK, true), ..branch() })?;
    let node = Pontoon::start(&world, &(psk_config("always").replacen("dpd", REQUIRE_PPK, 1) + SECRET))?;
    expect_tunnel(&client, &node, &world.client)?;

    // A peer with a different PPK must be rejected.
    client.load(&Connection { ppk: key("another one of some length", true), ..branch() })?;
    client.terminate(BRANCH)?;
    wait_start_failed(&node).context("with a different PPK")
}

/// Checks that the IKE SA uses ML-KEM and, if `child` is set, that its rekeyed Child SA does too.
fn expect_mlkem(sa: &Value, child: bool) -> Result {
    let suites = [&sa["suite"], &sa["children"][0]["suite"]];
    let wanted = if child { 2 } else { 1 };
    let with = suites.iter().take(wanted).all(|suite| suite.as_str().is_some_and(|it| it.contains(MLKEM)));
    ensure!(with, "no {MLKEM} in {sa}");
    Ok(())
}

fn mlkem(env: &TestEnv) -> Result {
    let (ike, esp) = (format!("{IKE}-{MLKEM}"), format!("{ESP}-ecp384-{MLKEM}"));
    let gateway = Gateway::with_suites(&ike, &esp);
    let settings = Settings { newer: true, ..Settings::default() };
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::default(), &gateway, &settings)?;
    fixture.client.connect(&Connection::client(ALICE).suites(&ike, &esp))?;
    fixture.ping()?;
    expect_mlkem(&fixture.cluster.sa(&fixture.client.only_sa(ALICE)?)?, false)?;

    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    for round in 0..2 {
        fixture.client.rekey_child(ALICE)?;
        fixture.ping().context("after a rekey of the Child SA")?;
        fixture.client.rekey_ike(ALICE)?;
        fixture.ping().context("after a rekey of the IKE SA")?;
        rekey_by_gateway(&fixture)?;
        expect_mlkem(&fixture.cluster.sa(&fixture.client.only_sa(ALICE)?)?, true)?;
        if round == 0 {
            let before = fixture.client.only_sa(ALICE)?;
            let owner = fixture.owner()?;
            fixture.cluster.kill(owner)?;
            eventually(TIMEOUT, || fixture.ping())?;
            expect_same_sas(&fixture.client, &before)?;
            fixture.cluster.restart_and_rebalance(owner)?;
        }
    }
    check.finish(env, &fixture, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}

/// Rekeys the Child SA and the IKE SA with the `rekey` command.
fn rekey_by_gateway(fixture: &ClusterFixture) -> Result {
    for child in [true, false] {
        let before = fixture.client.only_sa(ALICE)?;
        let sa = fixture.cluster.sa(&before)?;
        let ours = if sa["initiator"] == "us" { "spi_i" } else { "spi_r" };
        let spi = if child { &sa["children"][0]["spi_in"] } else { &sa[ours] };
        fixture.cluster.any()?.cli_ok(&["rekey", spi.as_str().context("an SPI")?])?;
        match child {
            true => fixture.client.wait_child_replaced(&before, TIMEOUT)?,
            false => fixture.client.wait_ike_replaced(&before, TIMEOUT)?,
        }
        wait_until!(TIMEOUT, fixture.client.only_sa(ALICE)?.child()?.state == "INSTALLED", "no Child SA")?;
        fixture.ping()?;
    }
    Ok(())
}

fn mlkem_start(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let settings = Settings { newer: true, ..Settings::default() };
    let client = start_branch(&world.client, &world.path("branch"), &settings)?;
    let (ike, esp) = (format!("{IKE}-{MLKEM}"), format!("{ESP}-ecp384-{MLKEM}"));
    client.load(&branch().suites(&ike, &esp))?;
    let toml =
        psk_config("always").replacen(IKE, &ike, 1).replacen(&format!("\"{ESP}\""), &format!("\"{esp}\""), 1);
    let node = Pontoon::start(&world, &toml)?;
    expect_tunnel(&client, &node, &world.client)?;
    let sa = node.sas()?.first().cloned().context("an SA")?;
    expect_mlkem(&sa, false)?;
    for spi in [&sa["children"][0]["spi_in"], &sa["spi_i"]] {
        let spi = spi.as_str().context("an SPI")?;
        node.cli_ok(&["rekey", spi])?;
        wait_until!(
            TIMEOUT,
            !node.sas()?.iter().any(|sa| sa.to_string().contains(spi)),
            "{spi} still exists"
        )?;
        expect_tunnel(&client, &node, &world.client)?;
    }
    expect_mlkem(&node.sas()?[0], true)
}
