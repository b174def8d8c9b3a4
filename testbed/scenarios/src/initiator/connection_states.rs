//! `pontoon connections` and the health code `tunnel-down`, with strongSwan as the branch gateway.

use crate::initiator::{BRANCH, branch, owner, psk_config, start_branch};
use crate::prelude::*;

scenarios! {
    /// a site is idle, down and up, with the last error of another node
    "initiator::states" => states,
}

const TIMEOUT: Duration = Duration::from_secs(60);

fn states(env: &TestEnv) -> Result {
    let mut cluster = Cluster::start(env, ClusterSpec::wan(), &psk_config("trap"))?;
    cluster.wait_no_moves()?;
    let initiator = owner(&cluster)?;
    let other = cluster.other_than(&[initiator])?;
    let node = cluster.node(other);
    let idle = wait_state(node, "idle", "")?;
    ensure!(idle["last_error"].is_null(), "{idle}");

    // The peer has no connection yet, so it refuses the attempt that a packet starts.
    let peer = start_branch(&cluster.client, &cluster.path("branch"), &Settings::default())?;
    ensure!(
        cluster.server.run("ping", &["-n", "-c", "1", "-W", "1", "10.20.0.1"]).is_err(),
        "a reply without a tunnel"
    );
    wait_state(node, "down", "NO_PROPOSAL_CHOSEN")?;
    cluster.node(initiator).wait_raised("tunnel-down", "warning")?;

    // An IKE SA without its Child SA carries no traffic.
    peer.load(&Connection { local_ts: vec!["10.21.0.0/24".to_owned()], ..branch() })?;
    node.apply(&psk_config("always"))?;
    let down = wait_state(node, "down", "TS_UNACCEPTABLE")?;
    expect_text(&node.wait_raised("tunnel-down", "warning")?, &[BRANCH])?;
    for format in ["table", "tsv"] {
        expect_text(&node.cli_ok(&["connections", "-o", format])?, &[BRANCH, "down", "TS_UNACCEPTABLE"])?;
    }

    peer.load(&branch())?;
    eventually(TIMEOUT, || node.cli_ok(&["initiate", BRANCH]))?;
    let up = wait_state(node, "up", "TS_UNACCEPTABLE")?;
    ensure!(up["since"].as_str() > down["since"].as_str() && up["since_exact"] == true, "{down}, then {up}");
    node.wait_cleared("tunnel-down")?;

    cluster.kill(initiator)?;
    let document = cluster.node(other).json(&["connections"])?;
    ensure!(document["unanswered"][0]["node"] == *initiator.to_string(), "{document}");
    cluster.restart_and_wait(initiator)?;
    let since = |edge| wait_state(cluster.node(edge), "up", "").map(|row| row["since"].clone());
    wait_eq(TIMEOUT, "the time on the restarted node", document["connections"][0]["since"].clone(), || {
        since(initiator)
    })
}

fn wait_state(node: &Pontoon, state: &str, error: &str) -> Result<Value> {
    eventually(TIMEOUT, || {
        let row = node.json(&["connections"])?["connections"][0].take();
        ensure!(
            row["state"] == state && row["last_error"].to_string().contains(error),
            "not {state} with {error:?}: {row}"
        );
        Ok(row)
    })
}
