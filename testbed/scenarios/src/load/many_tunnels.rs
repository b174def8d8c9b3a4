//! 200 simultaneous tunnels from one client machine, each with its own traffic.

use crate::prelude::*;

scenarios! {
    /// 200 tunnels at once, each with traffic
    "load::two_hundred_tunnels" => two_hundred,
}

const TUNNELS: usize = 200;
fn two_hundred(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    connected.ping()?;
    let Connected { client, node, world } = connected;
    let memory_at_one = node.resident_kib()?;
    client.terminate(ALICE)?;

    let start = Instant::now();
    let tunnels = Tunnels::connect(&client, TUNNELS)?;
    env.note(format_args!("{TUNNELS} tunnels in {:.1} s", start.elapsed().as_secs_f64()));
    let ours = node.sas()?;
    ensure!(ours.len() == TUNNELS, "the gateway shows {} IKE SAs", ours.len());
    tunnels.check_all_carry_traffic(&world.client, &client)?;
    env.note(format_args!(
        "memory {memory_at_one} KiB at 1 tunnel, {} KiB at {TUNNELS}",
        node.resident_kib()?
    ));
    Ok(())
}
