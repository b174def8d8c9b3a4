//! A client that reconnects gets its previous inner address.

use crate::prelude::*;

scenarios! {
    /// a reconnecting client gets its previous inner address
    "connect::same_address" => same_address,
}

fn same_address(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    let first = connected.client.only_sa(ALICE)?.virtual_addresses;
    connected.client.terminate(ALICE)?;
    connected.client.connect(&Connection::client("bob"))?;
    let other = connected.client.only_sa("bob")?.virtual_addresses;
    ensure!(first.iter().all(|address| !other.contains(address)), "bob got alice's {first:?}");
    connected.client.initiate(ALICE)?;
    let again = connected.client.only_sa(ALICE)?.virtual_addresses;
    ensure!(first == again, "the client had {first:?} and now has {again:?}");
    Ok(())
}
