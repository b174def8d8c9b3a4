//! Two hundred tunnels of one client machine at once, each with traffic of its own.

use std::time::Instant;

use super::Scenario;
use crate::ensure;
use crate::fixtures::single_node::{ALICE, Connected};
use crate::fixtures::tunnels::Tunnels;
use crate::net::world::Bed;
use crate::support::outcome::Result;

pub(super) const LIST: &[Scenario] =
    &[Scenario { name: "s4-two-hundred", what: "200 tunnels at once, each with traffic", run: two_hundred }];

const TUNNELS: usize = 200;
fn two_hundred(bed: &Bed) -> Result {
    let connected = Connected::new(bed)?;
    connected.ping()?;
    let Connected { client, node, world } = connected;
    let memory_at_one = node.resident_kib()?;
    client.terminate(ALICE)?;

    let start = Instant::now();
    let tunnels = Tunnels::connect(&client, TUNNELS)?;
    bed.note(format_args!("{TUNNELS} tunnels in {:.1} s", start.elapsed().as_secs_f64()));
    let ours = node.sas()?;
    ensure!(ours.len() == TUNNELS, "the gateway shows {} IKE SAs", ours.len());
    tunnels.all_carry(&world.client, &client)?;
    bed.note(format_args!(
        "memory {memory_at_one} KiB at 1 tunnel, {} KiB at {TUNNELS}",
        node.resident_kib()?
    ));
    Ok(())
}
