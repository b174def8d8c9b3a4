//! Two clients share the address of one NAT.

use crate::prelude::*;

scenarios! {
    /// two clients behind one NAT
    "nat::two_clients" => behind_nat,
}

fn behind_nat(env: &TestEnv) -> Result {
    let world = World::behind_nat(env)?;
    let node = Pontoon::start(&world, &Gateway::default().toml())?;
    let second = world.client2.as_ref().context("the test network has no second client")?;
    let mut clients = Vec::new();
    for (namespace, name) in [(&world.client, "alice"), (second, "bob")] {
        let charon = Charon::start(namespace, &world.path(name), &Settings::default())?;
        charon.connect(&Connection::client(name))?;
        clients.push((namespace, charon, name));
    }
    for _ in 0..2 {
        for (namespace, ..) in &clients {
            echo_from(namespace, SERVER.into(), None, 3)?;
            transfer_both_ways(namespace, server(false), 1 << 20)?;
        }
    }
    let sas = node.sas()?;
    ensure!(sas.len() == 2, "{} SAs of two clients", sas.len());
    let addresses: Vec<&str> = sas.iter().filter_map(|sa| sa["peer_address"].as_str()).collect();
    ensure!(addresses[0] != addresses[1], "both clients are seen at {addresses:?}");
    for (_, charon, name) in &clients {
        charon.rekey_child(name)?;
        charon.rekey_ike(name)?;
    }
    for (namespace, ..) in &clients {
        echo_from(namespace, SERVER.into(), None, 3)?;
    }
    Ok(())
}
