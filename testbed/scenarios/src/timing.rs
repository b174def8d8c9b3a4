//! What an administrator sees of a distant node, and a login over a lossy link between the nodes. `cargo sim --rented` asserts
//! the losses and outages, and `cargo figures rented` measures them.

use crate::prelude::*;
use crate::spare_voters::member_row;

scenarios! {
    /// a distant node with a fixed lease says so and is not ready; one that adapts serves beside fixed ones
    "timing::distant_node" => distant_node,
    /// every second relayed IKE datagram is lost, and no client has to retransmit
    "timing::lost_ike" => lost_ike,
}

const TIMEOUT: Duration = Duration::from_secs(30);

/// Longer than the lease of profile `ci`.
const ROUND_TRIP: Duration = Duration::from_millis(240);

/// Two thirds of all logins are relayed.
const LOGINS: usize = 12;

/// Longer than an acknowledgement, and shorter than a relayed IKE_SA_INIT or IKE_AUTH.
const IKE_LEN_MIN: usize = 250;

fn distant_node(env: &TestEnv) -> Result {
    let spec = ClusterSpec { impairment_seed: Some(1), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let cluster = &mut fixture.cluster;
    for edge in cluster.edges() {
        cluster.restart_with_node_toml(edge, |text| text.replace("[timing]", "[timing]\nadapt = false"))?;
        cluster.wait_ready()?;
    }
    let (near, far) = (cluster.leader()?, cluster.follower()?);
    cluster.set_round_trips(ROUND_TRIP, |from, to| from == far || to == far)?;

    cluster.node(far).wait_health(
        "no-lease",
        Some("its lease of 200 ms: the nearest majority is"),
        TIMEOUT,
    )?;
    let health = cluster.node(far).health()?;
    env.note(format_args!("{far} with a fixed lease: {health:?}"));
    ensure!(!health.contains_key("unreachable"), "late probes are blamed on a firewall: {health:?}");
    wait_readyz(cluster.node(far), 503)?;
    wait_readyz(cluster.node(near), 200)?;
    wait_spare_count(cluster.node(near), 0)?;
    let third = cluster.edges().find(|edge| ![near, far].contains(edge)).context("no third node")?;
    cluster.node(third).cli_ok(&["drain"])?;
    let refusal =
        cluster.node(near).cli_ok(&["drain"]).err().context("a node without a lease counts as a target")?;
    expect_text(&refusal.to_string(), &["no node can take the segments"])?;
    cluster.node(third).cli_ok(&["undrain"])?;
    eventually(TIMEOUT, || fixture.ping())?;

    let cluster = &mut fixture.cluster;
    cluster.restart_with_node_toml(far, |text| text.replace("adapt = false", ""))?;
    cluster.node(near).wait_health("lease-grown", Some("because of its distance"), TIMEOUT)?;
    wait_readyz(cluster.node(far), 200)?;
    cluster.wait_rebalanced()?;
    env.note(format_args!("{}", cluster.node(near).cli_ok(&["members"])?));
    let of_near = &member_row(cluster.node(near), near)?["timing"];
    let of_far = &member_row(cluster.node(near), far)?["timing"];
    let covers_distance =
        |ms: &Value| ms.as_u64().is_some_and(|ms| u128::from(ms) + 1 >= ROUND_TRIP.as_millis());
    ensure!(of_near["lease_ms"] == 200, "the fixed lease of {near} has changed: {of_near}");
    ensure!(
        covers_distance(&of_far["lease_ms"]) && covers_distance(&of_far["round_trips_ms"][near.to_string()]),
        "`members` hides the distance of {far}: {of_far}"
    );
    // The near nodes could not keep their fixed leases with the distant one alone.
    wait_spare_count(cluster.node(near), 0)?;

    cluster.move_segment(cluster.segment_of(&fixture.client.only_sa(ALICE)?)?, far)?;
    eventually(TIMEOUT, || {
        ensure!(fixture.owner()? == far, "{far} does not own the tunnel");
        fixture.ping()
    })
}

fn wait_readyz(node: &Pontoon, wanted: u16) -> Result {
    eventually(TIMEOUT, || {
        let (status, body) = node.get("/readyz")?;
        ensure!(status == wanted, "/readyz of {} answers {status}, not {wanted}: {body}", node.name());
        Ok(())
    })
}

fn wait_spare_count(node: &Pontoon, wanted: u64) -> Result {
    eventually(TIMEOUT, || {
        let quorum = &node.json(&["status"])?["quorum"];
        ensure!(quorum["up"] == 3 && quorum["spare"] == wanted, "{} shows {quorum}", node.name());
        Ok(())
    })
}

fn lost_ike(env: &TestEnv) -> Result {
    let ClusterFixture { client, cluster } = ClusterFixture::without_tunnel(env, ClusterSpec::relaxed())?;
    cluster.wait_rebalanced()?;
    cluster.block_forwarding()?;
    let holder = cluster.holder()?.link();
    // Some probes are as long, but have the class CS6.
    cluster.fabric.add_rule(&format!(
        "ip saddr {holder} ip dscp != cs6 udp length >= {IKE_LEN_MIN} numgen inc mod 2 == 0 counter drop"
    ))?;
    let mut slowest = Duration::ZERO;
    for _ in 0..LOGINS {
        let started = Instant::now();
        client.initiate_within(ALICE, TIMEOUT)?;
        slowest = slowest.max(started.elapsed());
        client.terminate(ALICE)?;
    }
    let lost = cluster.fabric.matched_frames()?;
    env.note(format_args!(
        "{lost} datagrams lost; the slowest of {LOGINS} logins took {} ms",
        slowest.as_millis()
    ));
    ensure!(lost > 0, "no relayed datagram was lost");
    ensure!(!client.log().contains("retransmit 1 of request"), "the client had to retransmit");
    Ok(())
}
