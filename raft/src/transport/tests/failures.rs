//! Tests of links that are cut, stalled or slow.

use crypto::rng::{OsRng, Rng};

use super::relay::{Relay, RelayMode};
use super::*;
use crate::state::Configure;

/// Starts three members, of which the third is reached through the relay.
async fn three_with_relay() -> (TestCluster, Relay) {
    let mut relay = None;
    let three = TestCluster::start_with(3, async |id, address| match id {
        3 => relay.insert(Relay::start(address).await).address,
        _ => address,
    })
    .await;
    three.connected(&three.ids()).await;
    (three, relay.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine"]
async fn cut_connection_is_detected_and_redialled() {
    let (three, relay) = three_with_relay().await;
    let session = three.links(1).session_to(NodeId(3)).unwrap();
    let mut seen = three.links(1).peers();
    let started = Instant::now();
    relay.cut();
    seen.wait_for(|peers| peers[&NodeId(3)].state == LinkState::Down).await.unwrap();
    let down = started.elapsed();
    // Datagrams sealed with the old session can still be opened.
    assert!(three.links(3).session(session.id).is_some());
    seen.wait_for(|peers| peers[&NodeId(3)].state == LinkState::Up).await.unwrap();
    println!("down after {down:?}, up again after {:?}", started.elapsed());
    assert!(down < Duration::from_millis(100), "{down:?}");
    let fresh = three.links(1).session_to(NodeId(3)).unwrap();
    assert_ne!(session.id, fresh.id);
    assert_eq!(three.links(3).session(fresh.id).unwrap(), fresh);
    three.node(3).propose(rotate(0)).await.unwrap();
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine"]
async fn stalled_member_is_down_until_it_responds() {
    let (three, relay) = three_with_relay().await;
    let mut seen = three.links(1).peers();
    let started = Instant::now();
    relay.set(RelayMode::Stalled);
    seen.wait_for(|peers| peers[&NodeId(3)].state == LinkState::Down).await.unwrap();
    let why = seen.borrow()[&NodeId(3)].why.clone();
    println!("down after {:?}: {why:?}", started.elapsed());
    assert!(started.elapsed() < 5 * timing::CI.election_max, "{:?}", started.elapsed());
    three.node(1).propose(rotate(0)).await.unwrap();
    three.node(2).propose(rotate(1)).await.unwrap();

    let resumed = Instant::now();
    relay.set(RelayMode::Forwarding);
    seen.wait_for(|peers| peers[&NodeId(3)].state == LinkState::Up).await.unwrap();
    println!("up again after {:?}", resumed.elapsed());
    three.converged().await;
    three.node(3).propose(rotate(2)).await.unwrap();
    three.stop().await;
}

/// A slow snapshot transfer does not delay the leader's heartbeats to the same node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine"]
async fn a_slow_snapshot_delays_no_heartbeat() {
    const CONFIGURATIONS: u64 = 6;
    const FILE_LEN: usize = 2_000_000;
    const BYTES_PER_S: u32 = 4_000_000;
    let (three, relay) = three_with_relay().await;
    three.first().propose(rotate(0)).await.unwrap();
    three.disconnect(3);
    let leader = three.leader_among(&[1, 2]).await;
    let mut index = 0;
    for revision in 0..CONFIGURATIONS {
        index = three.node(leader).propose(configure(revision, FILE_LEN)).await.unwrap().index;
    }
    for id in [1, 2] {
        eventually("all applied", || three.node(id).status().applied >= Some(index)).await;
        three.node(id).compact(0).await.unwrap();
    }
    let leader = three.leader_among(&[1, 2]).await;
    let term = three.node(leader).status().term;
    let quiet = heartbeats(&three, leader, 3 - leader, Instant::now).await;

    relay.slow_down(BYTES_PER_S);
    three.reconnect(3);
    three.connected(&three.ids()).await;
    let started = Instant::now();
    let caught_up = || three.node(3).status().applied >= Some(index);
    let until = || if caught_up() { started } else { Instant::now() + Duration::from_secs(1) };
    let busy = heartbeats(&three, leader, 3, until).await;
    eventually("caught up", caught_up).await;
    println!("snapshot of {} MB in {:?}", CONFIGURATIONS * 2, started.elapsed());
    println!("round trips: idle {quiet:?}, during the snapshot {busy:?}");
    assert!(started.elapsed() > Duration::from_secs(2), "the transfer was throttled");
    assert!(busy.max < timing::CI.election_min, "{busy:?}");
    assert_eq!(three.node(leader).status().term, term, "no election");
    three.stop().await;
}

#[derive(Debug)]
#[expect(dead_code, reason = "printed")]
struct RoundTrips {
    count: usize,
    median: Duration,
    max: Duration,
}

/// Measures round trips on the urgent lane every 10 ms, at least 50 times and while `until` is in the future.
async fn heartbeats(three: &TestCluster, from: u64, to: u64, until: impl Fn() -> Instant) -> RoundTrips {
    let mut took = Vec::new();
    while took.len() < 50 || until() > Instant::now() {
        let link = three.links(from).link(NodeId(to), &Peer::default(), Lane::Urgent).unwrap();
        took.push(round_trip(&*link).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    took.sort();
    RoundTrips { count: took.len(), median: took[took.len() / 2], max: took[took.len() - 1] }
}

fn configure(expected_revision: u64, file_len: usize) -> Command {
    let mut file = vec![0; file_len];
    OsRng.fill(&mut file);
    Command::Configure(Configure {
        expected_revision,
        toml: "version = 1".into(),
        files: [("large.bin".to_owned(), Secret::from(file))].into(),
        comment: String::new(),
        at: Millis(1),
        by: "test".into(),
    })
}
