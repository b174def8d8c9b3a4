//! `start` per child, with strongSwan as the branch gateway.

use crate::initiator::{BRANCH, branch, owner, psk_config, start_branch};
use crate::prelude::*;

scenarios! {
    /// one child is kept up, one starts with a packet after a takeover, one only by command
    "initiator::start_child" => run,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const LAB: Ipv4Addr = Ipv4Addr::new(10, 20, 1, 1);
const VOICE: Ipv4Addr = Ipv4Addr::new(10, 20, 2, 1);

fn run(env: &TestEnv) -> Result {
    let child = |name: &str, host: Ipv4Addr, start: &str| {
        format!(
            "[connections.{BRANCH}.children.{name}]\nlocal_ts = [\"{NET}\"]\nremote_ts = [\"{host}\"]\nstart = \"{start}\"\n"
        )
    };
    let toml = psk_config("always") + &child("lab", LAB, "none") + &child("voice", VOICE, "trap");
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &toml)?;
    [LAB, VOICE].iter().try_for_each(|host| cluster.client.address("lo", &format!("{host}/32")))?;
    let peer = start_branch(&cluster.client, &cluster.path("branch"), &Settings::default())?;
    peer.load(&Connection { local_ts: vec!["10.20.0.0/16".to_owned()], ..branch() })?;
    let ping = |cluster: &Cluster, host: Ipv4Addr| {
        cluster.server.run("ping", &["-n", "-c", "1", "-W", "1", &host.to_string()])
    };
    expect_children(&cluster, &["net"])?;
    cluster.kill(owner(&cluster)?)?;
    eventually(TIMEOUT, || ping(&cluster, VOICE))?;
    ensure!(ping(&cluster, LAB).is_err(), "a packet started the child lab");
    expect_children(&cluster, &["net", "voice"])?;
    cluster.any()?.cli_ok(&["initiate", BRANCH])?;
    expect_children(&cluster, &["net", "voice", "lab"])?;
    eventually(TIMEOUT, || ping(&cluster, LAB)).map(drop)
}

fn expect_children(cluster: &Cluster, expected: &[&str]) -> Result {
    eventually(TIMEOUT, || {
        let sas = cluster.any()?.sas()?;
        let children = sas.iter().filter_map(|sa| sa["children"].as_array()).flatten();
        let names: Vec<&str> = children.filter_map(|child| child["name"].as_str()).collect();
        ensure!(names == expected, "the children are {names:?} instead of {expected:?}");
        Ok(())
    })
}
