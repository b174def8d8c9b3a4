//! Tests copies of a running node's `data_dir`, whose files are each from before or after some event.

use std::fs;
use std::path::Path;

use raft::store::Engine;
use raft::{Cluster, KeyStep};
use tempfile::TempDir;

use crate::common::{copy, init_cluster, restart, rotate, secret, serial, with_node};

const PARTS: [&str; 6] = ["log", "witness", "snapshots", "storage.key", "identity", "credentials"];

/// Commits a change, and copies the directory. Also returns the number of changes so far.
async fn moment(cluster: &Cluster, dir: &Path) -> (TempDir, u32) {
    let version = cluster.state().cookies().version;
    cluster.propose(rotate(version, secret(version))).await.unwrap();
    let copied = tempfile::tempdir().unwrap();
    copy(dir, copied.path());
    (copied, version + 1)
}

#[test]
#[ignore = "slow"]
fn copy_starts_whatever_the_order_of_its_files() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    let mut moments = with_node(init_cluster(dir.path(), Engine::Wal), async |cluster| {
        cluster.begin_generation().await.unwrap();
        vec![moment(cluster, dir.path()).await]
    });
    // The events between the moments: an election, the steps of a key rotation, and a snapshot with an immediate purge.
    with_node(restart(dir.path()), async |cluster| {
        moments.push(moment(cluster, dir.path()).await);
        for step in [KeyStep::Prepare, KeyStep::Purge, KeyStep::Switch] {
            cluster.take_key_step(step).await.unwrap();
            moments.push(moment(cluster, dir.path()).await);
        }
        cluster.compact(0).await.unwrap();
        moments.push(moment(cluster, dir.path()).await);
    });
    for (event, pair) in moments.windows(2).enumerate() {
        // The identity and the credentials depend only on the key, so they are taken together.
        for late in (0..32_usize).map(|bits| bits | (bits & 16) << 1) {
            let source = |part: usize| &pair[late >> part & 1];
            let mixed = tempfile::tempdir().unwrap();
            for (part, name) in PARTS.into_iter().enumerate() {
                let (from, to) = (source(part).0.path().join(name), mixed.path().join(name));
                if from.is_dir() {
                    copy(&from, &to);
                } else {
                    fs::copy(from, to).unwrap();
                }
            }
            // A purged log does not continue the old snapshot, which is that of the key rotation.
            let has_gap = event == 4 && late & 0b101 == 0b001;
            let expected = if has_gap { moments[1].1 } else { source(0).1 };
            println!("event {event}, late parts {late:06b}");
            for version in [expected, expected + 1] {
                with_node(restart(mixed.path()), async |cluster| {
                    cluster.propose(rotate(version, secret(version))).await.unwrap();
                });
            }
        }
    }
}
