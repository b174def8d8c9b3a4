//! Tests of clusters that are founded on an existing state, by a restore or a recovery, and of crashes meanwhile.

use std::fs;
use std::path::Path;

use ipsec::types::Millis;
use raft::state::{Backup, Command, Configure};
use raft::store::Engine;

use crate::common::{init_cluster, me, open_empty, reopen, runtime, serial};

fn configure(expected_revision: u64) -> Command {
    let (toml, comment, by) = ("version = 1".into(), String::new(), "n1".into());
    Command::Configure(Configure { expected_revision, toml, files: [].into(), comment, at: Millis(1), by })
}

/// Opens `dir`, commits the revision after `revision`, and returns the cluster's id.
async fn reopen_and_commit(dir: &Path, revision: u64) -> raft::state::ClusterId {
    let cluster = reopen(dir).await.unwrap();
    cluster.recovered(None).await.unwrap();
    cluster.propose(configure(revision)).await.unwrap();
    assert_eq!(cluster.state().cluster().unwrap().id, cluster.identity().cluster);
    cluster.shutdown().await;
    cluster.identity().cluster
}

#[test]
fn recovery_completes_after_a_crash_at_any_step() {
    let _alone = serial();
    // Each case has what `install` had deleted when the process ended. `None`: it had only the seed left to delete.
    let deleted: [Option<&[&str]>; 4] =
        [Some(&[]), Some(&["log"]), Some(&["log", "snapshots", "witness"]), None];
    for (case, engine) in deleted.into_iter().zip([Engine::Wal, Engine::Sled].into_iter().cycle()) {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        runtime().block_on(async {
            let old = init_cluster(dir, engine).await;
            old.propose(configure(0)).await.unwrap();
            old.compact(0).await.unwrap();
            old.propose(configure(1)).await.unwrap();
            let new = old.found_successor(me("n1"), Millis(2)).await.unwrap().state.cluster().unwrap().id;
            assert_ne!(new, old.identity().cluster);
            old.shutdown().await;
            drop(old);
            let seed = fs::read(dir.join("seed")).unwrap();
            for path in case.unwrap_or_default().iter().map(|name| dir.join(name)) {
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
            }
            if case.is_none() {
                reopen(dir).await.unwrap().shutdown().await;
                fs::write(dir.join("seed"), seed).unwrap();
            }
            assert_eq!(reopen_and_commit(dir, 2).await, new, "{case:?}");
            assert_eq!(reopen_and_commit(dir, 3).await, new, "{case:?}: the seed is installed only once");
        });
    }
}

#[test]
fn failed_recovery_changes_nothing() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let cluster = init_cluster(dir.path(), Engine::Wal).await;
        let id = cluster.identity().cluster;
        // The temporary file cannot be renamed.
        fs::create_dir(dir.path().join("seed")).unwrap();
        cluster.found_successor(me("n1"), Millis(2)).await.unwrap_err();
        fs::remove_dir(dir.path().join("seed")).unwrap();
        cluster.shutdown().await;
        drop(cluster);
        assert_eq!(reopen_and_commit(dir.path(), 0).await, id);
    });
}

#[test]
fn restored_cluster_continues_the_history_under_a_new_id() {
    let _alone = serial();
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    runtime().block_on(async {
        let old = init_cluster(first.path(), Engine::Wal).await;
        old.propose(configure(0)).await.unwrap();
        let backup = Backup::of(&old.state(), Millis(2)).unwrap();
        old.shutdown().await;
        let empty = open_empty(second.path(), Engine::Wal).await;
        let new = empty.restore(&backup, me("n9"), Millis(3)).await.unwrap();
        assert_eq!(new.identity().cluster_name, "c1");
        assert_ne!(new.ca_fingerprint(), old.ca_fingerprint());
        new.shutdown().await;
        drop(new);
        assert_ne!(reopen_and_commit(second.path(), 1).await, old.identity().cluster);
    });
}
