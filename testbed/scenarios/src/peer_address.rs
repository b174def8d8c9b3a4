//! `remote.address` as a DNS name, a list, a network and a range. Names come from a hosts file of the sandbox.

use testbed_support::sandbox;

use crate::initiator::{BRANCH, branch, default_branch, echo, expect_tunnel, psk_config, wait_established};
use crate::prelude::*;

scenarios! {
    /// the gateway initiates to a name, and after a takeover to its new address
    "peer_address::name_initiator" => initiator,
    /// networks, ranges, lists and names admit only their addresses
    "peer_address::address_responder" => responder,
}

const NAME: &str = "branch.test";
const MOVED: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);
const TIMEOUT: Duration = Duration::from_secs(20);
const REPLACED: [&str; 2] = ["/etc/hosts", "/etc/nsswitch.conf"];

fn initiator(env: &TestEnv) -> Result {
    let hosts = Hosts::mount(env)?;
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &config(&format!("{NAME:?}"), "none"))?;
    let client = default_branch(&cluster.client, &cluster.path("branch"))?;
    expect_exit(cluster.any()?, &["initiate", BRANCH], 1, "remote.address cannot be resolved")?;
    hosts.set(CLIENT)?;
    cluster.any()?.apply(&config(&format!("{NAME:?}"), "always"))?;
    expect_tunnel(&client, cluster.any()?, &cluster.client)?;

    // Neither a change of the name nor a takeover ends the tunnel.
    let sa = client.only_sa(BRANCH)?;
    cluster.client.address("eth0", &format!("{MOVED}/24"))?;
    hosts.set(MOVED)?;
    cluster.fail_over(cluster.owner_of(&sa)?)?;
    eventually(TIMEOUT, || echo(&cluster.client))?;
    ensure!(client.only_sa(BRANCH)?.spi_i == sa.spi_i, "the tunnel was replaced");

    client.load(&Connection { local_address: Some(MOVED.into()), ..branch() })?;
    client.terminate(BRANCH)?;
    wait_established(&client, cluster.any()?)?;
    let peer = cluster.sa(&client.only_sa(BRANCH)?)?["peer_address"].to_string();
    ensure!(peer.contains(&MOVED.to_string()), "the new tunnel leads to {peer}");
    echo(&cluster.client)
}

fn responder(env: &TestEnv) -> Result {
    let hosts = Hosts::mount(env)?;
    hosts.set(MOVED)?;
    let world = World::new(env)?;
    let others = format!(r#""198.51.100.64/26", "198.51.100.3-198.51.100.9", "203.0.113.1", {NAME:?}"#);
    let node = Pontoon::start(&world, &config(&format!("[{others}]"), "none"))?;
    let client = default_branch(&world.client, &world.path("branch"))?;
    // The client keeps retransmitting, and is accepted once the name has its address.
    ensure!(client.initiate_within(BRANCH, Duration::from_secs(2)).is_err(), "the client was admitted");
    ensure!(node.sas()?.is_empty(), "the gateway has an SA");
    hosts.set(CLIENT)?;
    use_and_close(&client, &node, &world)?;
    hosts.set(MOVED)?;
    for own in ["198.51.100.8/29", "198.51.100.10-198.51.100.12", "198.51.100.10"] {
        node.apply(&config(&format!("[{others}, {own:?}]"), "none"))?;
        client.initiate(BRANCH).context(own)?;
        use_and_close(&client, &node, &world)?;
    }
    Ok(())
}

fn use_and_close(client: &Charon, node: &Pontoon, world: &World) -> Result {
    expect_tunnel(client, node, &world.client)?;
    client.terminate(BRANCH)
}

/// Returns the configuration with this TOML value as `remote.address`.
fn config(address: &str, start: &str) -> String {
    psk_config(start).replace(&format!("\"{CLIENT}\""), address)
}

/// A hosts file that is the only source of names in the sandbox's mount namespace, until it is dropped.
struct Hosts(PathBuf);

impl Hosts {
    fn mount(env: &TestEnv) -> Result<Hosts> {
        ensure!(sandbox::inside(), "the hosts file may be replaced only in the sandbox");
        let hosts = Hosts(env.path("hosts"));
        let files = [(hosts.0.clone(), ""), (env.path("nsswitch.conf"), "hosts: files\n")];
        for ((file, text), target) in files.into_iter().zip(REPLACED) {
            std::fs::write(&file, text).context(file.display())?;
            exec::run(Command::new("mount").arg("--bind").arg(file).arg(target))?;
        }
        Ok(hosts)
    }

    fn set(&self, address: Ipv4Addr) -> Result {
        std::fs::write(&self.0, format!("{address} {NAME}\n")).context(self.0.display())
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // Best effort: the mounts end with the sandbox anyway.
        let _ = exec::run(Command::new("umount").args(REPLACED));
    }
}
