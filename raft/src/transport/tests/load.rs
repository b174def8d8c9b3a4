//! Tests Raft and its links under control plane load.

use super::*;

const DURATION: Duration = Duration::from_secs(3);

/// On a single shared runtime, the same load delays heartbeats by 80 ms at the median and 220 ms at most.
#[test]
#[ignore = "needs an idle machine"]
fn a_busy_control_plane_delays_no_heartbeat() {
    let build =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let (raft, control) = (build(), build());
    (0..64).for_each(|_| drop(control.spawn(work())));
    raft.block_on(async {
        let three = TestCluster::start(3).await;
        three.connected(&three.ids()).await;
        let link = three.links(1).link(NodeId(2), &Peer::default(), Lane::Urgent).unwrap();
        let mut took = Vec::new();
        let started = Instant::now();
        while started.elapsed() < DURATION {
            took.push(round_trip(&*link).await);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        took.sort();
        let (median, p99) = (took[took.len() / 2], took[took.len() * 99 / 100]);
        println!("a heartbeat takes {median:?}, p99 {p99:?}, max {:?}", took[took.len() - 1]);
        assert!(p99 < timing::CI.heartbeat, "{p99:?}");
        three.stop().await;
    });
    control.shutdown_background();
}

/// Simulates an actor that sets up many tunnels, computing key exchanges and signatures continuously.
async fn work() {
    loop {
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(1) {
            std::hint::black_box(crypto::hash::sha256(&[&[0; 1024]]));
        }
        tokio::task::yield_now().await;
    }
}
