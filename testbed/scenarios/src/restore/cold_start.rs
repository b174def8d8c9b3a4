//! Many tunnels recover from a power cut of all nodes, although their segments change owners in the middle of the rekeys.

use crate::prelude::*;

scenarios! {
    /// after three nodes reboot, a drain and a crash overtake the responses to the rekeys: no loss
    "restore::reboot_handovers" => handovers,
}

const TUNNELS: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Matches CREATE_CHILD_SA after the UDP header and the non-ESP marker (RFC 7296, 3.1).
const CREATE_CHILD_SA: &str = "udp dport 4500 @th,64,32 0 @th,240,8 36";

fn handovers(env: &TestEnv) -> Result {
    let ike = vec!["aes128gcm16-prfsha256-x25519".into()];
    let gateway = Gateway { ike, dpd: "0s", ..Gateway::default() };
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &gateway.toml())?;
    let population = Population::start(&cluster.client)?;
    population.run(|clients| clients.connect(TUNNELS))?;

    cluster.kill_all()?;
    cluster.edges().try_for_each(|edge| cluster.reboot(edge))?;
    let client = Port::new(Net::Outside, "client");
    cluster.fabric.add_rule(&format!("iifname {client} {CREATE_CHILD_SA} drop"))?;
    cluster.restart_all()?;
    wait_eq(TIMEOUT, "IKE SAs that wait for the response to a rekey", TUNNELS, || {
        let is_rekeying =
            |sa: &&Value| sa["state"] == "stale" && sa["message_ids"]["ours"].as_u64() > Some(0);
        Ok(cluster.any()?.sas()?.iter().filter(is_rekeying).count())
    })?;

    cluster.drain(Edge::named("edge-2")?)?;
    cluster.fail_over(Edge::named("edge-3")?)?;
    cluster.fabric.heal()?;
    let lost = population.run(|clients| clients.census(TIMEOUT))?.lost;
    ensure!(lost == 0, "{lost} of {TUNNELS} tunnels carry no traffic");
    Ok(())
}
