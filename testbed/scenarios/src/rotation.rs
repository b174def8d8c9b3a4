//! `pontoon rotate` and `members remove --compromised`, with strongSwan connected.

use crate::initiator::{BRANCH, default_branch, psk_config, wait_established};
use crate::prelude::*;
use crate::reauth::{Conversation, wait_replaced};

scenarios! {
    /// a rotation under traffic loses no packet; the history and an earlier backup open, and an earlier disk is refused
    "rotation::under_traffic" => under_traffic,
    /// two gateways and a witness: the leader is killed as it enters each phase, and the rotation completes
    "rotation::crashes" => crashes,
    /// a rotation waits for a learner that is down, which catches up, or is removed and told to join again
    "rotation::member_down" => member_down,
    /// a stolen node is removed: the client authenticates again, and the stolen disk is refused
    "rotation::stolen" => stolen,
    /// the running leader of two voters is removed as compromised, and the gateway authenticates again to a branch
    "rotation::compromised_leader" => compromised_leader,
}

const TIMEOUT: Duration = Duration::from_secs(60);

fn under_traffic(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let (cluster, [first, second, third]) = (&fixture.cluster, edges(&fixture.cluster)?);
    let node = cluster.node(first);
    let [backup, passphrase] = ["backup", "passphrase"].map(|name| cluster.path(name).display().to_string());
    std::fs::write(&passphrase, "a passphrase of the scenario\n")?;
    node.cli_ok(&["backup", &backup, "--passphrase-file", &passphrase])?;
    let token = node.cli_ok(&["token", "create"])?;
    let old_disk = cluster.back_up_running(third, "old")?;
    cluster.wait_rebalanced()?;
    let before = secrets(cluster)?;

    let (check, losses) = (InvariantCheck::start(&fixture, SnapLen::Headers)?, LossCheck::start(cluster)?);
    let probe = fixture.probe(Duration::from_millis(5))?;
    let rotated = node.json(&["rotate"])?;
    ensure!(rotated["generation"] == 1 && rotated["sas_replaced_by"].is_null(), "the result is {rotated}");
    losses.finish(env, cluster, vec![probe])?;
    check.finish(env, &fixture, Allowed::default())?;
    ensure!(secrets(cluster)?.iter().all(|it| !before.contains(it)), "a secret was kept");

    let cluster = &mut fixture.cluster;
    cluster.kill_all()?;
    cluster.restore(&old_disk)?;
    [first, second].into_iter().try_for_each(|edge| cluster.restart(edge))?;
    cluster.wait_ready()?;
    eventually(TIMEOUT, || expect_text(&cluster.node(first).cli_ok(&["sessions"])?, &["alice"]))?;
    ensure!(!cluster.node(first).data_dir().join("history.damaged").exists(), "the history did not open");
    expect_refused(cluster, third)?;
    let join = ["join", &first.advertised(), "--token", token.trim()];
    expect_exit(cluster.node(third), &join, 1, "voids earlier tokens")?;
    cluster.kill_all()?;
    cluster.node(third).cli_ok(&["restore", &backup, "--passphrase-file", &passphrase]).map(drop)
}

/// Returns the storage keys and the console tokens of all nodes.
fn secrets(cluster: &Cluster) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for node in cluster.edges().map(|edge| cluster.node(edge)) {
        all.extend(std::fs::read_to_string(node.data_dir().join("storage.key"))?.lines().map(String::from));
        all.push(node.json(&["console"])?["token"].to_string());
    }
    Ok(all)
}

/// Starts a node with a disk from before a rotation, checks that it gets no link, and resets it as its status advises.
fn expect_refused(cluster: &mut Cluster, edge: Edge) -> Result {
    cluster.start_daemon(edge)?;
    eventually(TIMEOUT, || cluster.node(edge).health_text("removed"))?;
    for member in cluster.present() {
        eventually(TIMEOUT, || expect_text(&cluster.node(member).log(), &["from before a key rotation"]))?;
    }
    let status = cluster.node(edge).json(&["status"])?;
    ensure!(status["quorum"]["up"].as_u64() <= Some(1), "{edge} reports {status}");
    cluster.leave(edge)
}

/// Waits until the console token is no longer `old`, and the rotation has ended.
fn wait_rotated(cluster: &Cluster, old: &Value) -> Result {
    eventually(TIMEOUT, || {
        ensure!(console_token(cluster)? != *old, "the CA is the same");
        cluster.any()?.cli_ok(&["token", "create"]).map(drop)
    })
}

fn console_token(cluster: &Cluster) -> Result<Value> {
    Ok(cluster.any()?.json(&["console"])?["token"].clone())
}

fn crashes(env: &TestEnv) -> Result {
    let mut fixture =
        ClusterFixture::connected(env, ClusterSpec { witness: true, ..ClusterSpec::relaxed() })?;
    let tunnel = fixture.client.only_sa(ALICE)?;
    let cluster = &mut fixture.cluster;
    for phase in ["phase=Pin", "phase=Trust", "phase=Switch", "phase=Retire"] {
        let (leader, old) = (eventually(TIMEOUT, || cluster.leader())?, console_token(cluster)?);
        let entered = || cluster.node(leader).log().matches(phase).count();
        let (before, started) = (entered(), Instant::now());
        let _command = cluster.node(leader).spawn_cli(&["rotate"])?;
        // A phase can be shorter than the interval of `eventually`.
        while entered() == before {
            ensure!(started.elapsed() < TIMEOUT, "{leader} has not logged {phase}");
            std::thread::sleep(Duration::from_millis(1));
        }
        cluster.fail_over(leader)?;
        cluster.restart_and_wait(leader)?;
        wait_rotated(cluster, &old)?;
    }
    cluster.wait_settled()?;
    eventually(TIMEOUT, || fixture.ping())?;
    expect_same_sas(&fixture.client, &tunnel)
}

fn member_down(env: &TestEnv) -> Result {
    let spec = ClusterSpec { members: Some(2), ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, spec, &Gateway::default().toml())?;
    let [first, _, learner] = edges(&cluster)?;
    let token = cluster.node(first).cli_ok(&["token", "create", "--role", "learner"])?;
    cluster.node(learner).cli_ok(&["join", &first.advertised(), "--token", token.trim()])?;
    for returns in [true, false] {
        cluster.kill(learner)?;
        let (node, old) = (cluster.node(first), console_token(&cluster)?);
        expect_exit(node, &["rotate", "--deadline", "1s"], TIMED_OUT, "edge-3")?;
        eventually(TIMEOUT, || expect_text(&node.health_text("rotating")?, &["waits for edge-3"]))?;
        expect_exit(node, &["token", "create"], 1, "key rotation")?;
        if returns {
            cluster.start_daemon(learner)?;
        } else {
            node.cli_ok(&["members", "remove", "edge-3"])?;
        }
        wait_rotated(&cluster, &old)?;
    }
    expect_refused(&mut cluster, learner)?;
    cluster.join(learner)?;
    let rotated = cluster.node(learner).json(&["rotate"])?;
    ensure!(rotated["generation"] == 3 && rotated["members"][2] == "edge-3", "the result is {rotated}");
    cluster.wait_settled()
}

fn stolen(env: &TestEnv) -> Result {
    let settings = Settings { make_before_break: true, ..Settings::default() };
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &Gateway::default(), &settings)?;
    fixture.client.initiate(ALICE)?;
    let (old, stolen) = (fixture.client.only_sa(ALICE)?, fixture.owner()?);
    let conversation = Conversation::open(&fixture.cluster)?;
    fixture.cluster.fail_over(stolen)?;
    let report =
        fixture.cluster.any()?.cli_ok(&["members", "remove", &stolen.to_string(), "--compromised"])?;
    expect_text(
        &report,
        &["no longer a member", "pre-shared keys", "external storage key", "pontoon api ca"],
    )?;
    fixture.client.wait_for_log(0, "reauthenticating IKE_SA", TIMEOUT)?;
    wait_replaced(&fixture.client, &fixture.cluster, &old)?;
    expect_refused(&mut fixture.cluster, stolen)?;
    conversation.check()
}

fn compromised_leader(env: &TestEnv) -> Result {
    let mut cluster =
        Cluster::start(env, ClusterSpec { nodes: 2, ..ClusterSpec::relaxed() }, &psk_config("none"))?;
    let peer = default_branch(&cluster.client, &cluster.path("branch"))?;
    peer.initiate(BRANCH)?;
    wait_established(&peer, cluster.any()?)?;
    let (old, conversation) = (peer.only_sa(BRANCH)?, Conversation::open(&cluster)?);
    let leader = cluster.leader()?;
    let remove = ["members", "remove", &leader.to_string(), "--compromised"];
    expect_exit(cluster.node(leader), &remove, 2, "on another member")?;
    cluster.node(cluster.other_than(&[leader])?).cli_ok(&remove)?;
    cluster.kill(leader)?;
    let second = wait_replaced(&peer, &cluster, &old)?;
    cluster.any()?.cli_ok(&["rotate", "--compromised"])?;
    wait_replaced(&peer, &cluster, &second)?;
    conversation.check()
}
