//! Loss of as many nodes as the cluster tolerates, and loss of quorum.

use crate::prelude::*;

scenarios! {
    /// two of five nodes killed at once: no SA is lost
    "quorum_loss::two_of_five" => two_of_five,
    /// two of three killed: service stops and status reports it; the SAs resume with quorum
    "quorum_loss::majority_lost" => majority_lost,
    /// a partitioned owner stops serving
    "quorum_loss::partition" => partition,
    /// the only member drops nothing when it stalls; after two joins its lease ends in a partition
    "quorum_loss::lone_member" => lone_member,
}

const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for a node without quorum to stop serving; far longer than a lease that has not grown.
const SILENT_WITHIN: Duration = Duration::from_secs(2);
const ALIVE_REPLIES: usize = 50;

fn two_of_five(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec { nodes: 5, ..ClusterSpec::default() })?;
    let mut check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let (owner, leader) = (fixture.owner()?, fixture.cluster.leader()?);
    // Kill the owner and the leader, or any second node if the owner is the leader.
    let other = if leader == owner { fixture.cluster.other_than(&[owner])? } else { leader };
    let injected_at = Instant::now();
    fixture.cluster.kill(owner)?;
    fixture.cluster.kill(other)?;
    probe.wait_for(injected_at + Duration::from_millis(20), ALIVE_REPLIES, TIMEOUT)?;
    env.note(format_args!(
        "owner and one more of five nodes killed at once: outage of {} ms",
        probe.longest_silence(injected_at).as_millis()
    ));
    fixture.cluster.wait_settled()?;
    check.sample(&fixture.cluster);
    for edge in [owner, other] {
        fixture.cluster.restart(edge)?;
    }
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_balanced()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    drop(probe);
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn majority_lost(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::default())?;
    let check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    // Only the owner stays up.
    let owner = fixture.owner()?;
    let others = fixture.cluster.others(owner);
    for &edge in &others {
        fixture.cluster.kill(edge)?;
    }
    std::thread::sleep(SILENT_WITHIN);
    ensure!(
        probe.wait_for(Instant::now(), 1, Duration::from_secs(1)).is_err(),
        "a node without quorum keeps serving"
    );
    let alone = fixture.cluster.node(owner);
    let output = alone.cli(&["status", "--check"])?;
    ensure!(output.code != Some(0), "`status --check` succeeds without quorum");
    let first = output.stdout.lines().next().unwrap_or_default().to_owned();
    ensure!(first.to_lowercase().contains("quorum"), "the first line of status is {first:?}");
    expect_exit(alone, &["wait", "--for", "ready", "--timeout", "1s"], 7, "")?;
    let mark = fixture.client.log_length();
    ensure!(fixture.client.rekey_child(ALICE).is_err(), "an IKE request was answered without quorum");
    let log = fixture.client.log_since(mark);
    ensure!(!log.contains("parsed CREATE_CHILD_SA response"), "a response was sent without quorum");

    let back = Instant::now();
    for &edge in &others {
        fixture.cluster.restart(edge)?;
    }
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_settled()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    env.note(format_args!("serving {} ms after the other nodes restarted", back.elapsed().as_millis()));
    drop(probe);
    // A retransmission now completes the client's rekey, which replaces the Child SA.
    eventually(TIMEOUT, || fixture.ping())?;
    check.finish(env, &fixture, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}

fn lone_member(env: &TestEnv) -> Result {
    /// Several leases long.
    const STALL: Duration = Duration::from_millis(600);
    let mut fixture =
        ClusterFixture::connected(env, ClusterSpec { members: Some(1), ..ClusterSpec::relaxed() })?;
    let [first, second, third] = edges(&fixture.cluster)?;
    let probe = fixture.probe(4 * PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let losses = LossCheck::start(&fixture.cluster)?;
    for _ in 0..3 {
        fixture.cluster.pause(first)?;
        std::thread::sleep(STALL);
        fixture.cluster.resume(first)?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    }
    losses.finish(env, &fixture.cluster, vec![probe])?;

    fixture.cluster.join(second)?;
    fixture.cluster.join(third)?;
    fixture.cluster.wait_rebalanced()?;
    fixture.reconnect_until(|owner| Ok(owner == first))?;
    let mark = fixture.cluster.node(first).log().len();
    partition_owner(env, &mut fixture)?;
    expect_text(&fixture.cluster.node(first).log()[mark..], &["lease expired"])
}

fn partition(env: &TestEnv) -> Result {
    partition_owner(env, &mut ClusterFixture::connected(env, ClusterSpec::default())?)
}

fn partition_owner(env: &TestEnv, fixture: &mut ClusterFixture) -> Result {
    let mut check = InvariantCheck::start(fixture, SnapLen::Headers)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let owner = fixture.owner()?;
    let injected_at = Instant::now();
    fixture.cluster.partition(&[owner])?;
    probe.wait_for(injected_at + Duration::from_millis(20), ALIVE_REPLIES, TIMEOUT)?;
    fixture.cluster.wait_settled()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    env.note(format_args!(
        "owner partitioned: outage of {} ms",
        probe.longest_silence(injected_at).as_millis()
    ));
    expect_check_fails(fixture.cluster.node(owner))?;
    check.sample(&fixture.cluster);
    fixture.cluster.heal()?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_balanced()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    drop(probe);
    check.finish(env, fixture, Allowed::default()).map(drop)
}
