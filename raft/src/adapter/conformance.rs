//! Runs openraft's storage test suite against the state machine and both log engines.

use std::sync::Arc;

use futures_util::FutureExt;
use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};

use super::{Log, Published, StateMachine, TypeConfig, or_log_id};
use crate::metrics::Timings;
use crate::state::{ClusterId, NodeId};
use crate::store::identity::{DataDir, Identity, Phase};
use crate::store::snapshot::Snapshots;
use crate::store::{DiskLog, Engine, Entry, LogId, Payload, Peer};

struct Builder(Engine);

/// Keeps the directory alive until the test ends.
struct Guard {
    _dir: tempfile::TempDir,
    _data_dir: DataDir,
}

impl StoreBuilder<TypeConfig, Log, StateMachine, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, Log, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::acquire(dir.path(), None).unwrap();
        let identity = Identity {
            cluster: ClusterId([1; 16]),
            cluster_name: "c1".into(),
            node: NodeId(0),
            me: Peer::default(),
            phase: Phase::Founding,
        };
        let keyring = Arc::new(data_dir.bind(&identity).unwrap());
        let timings = Arc::new(Timings::default());
        let log = DiskLog::open(&data_dir, &identity, keyring.clone(), timings, self.0).unwrap();
        let snapshots = Snapshots::open(&data_dir.file("snapshots"), &identity, keyring).unwrap();
        let machine = StateMachine::open(Arc::new(snapshots), Published::new()).unwrap();
        Ok((Guard { _dir: dir, _data_dir: data_dir }, Log::new(Arc::new(log)), machine))
    }
}

fn suite(engine: Engine) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(Suite::test_all(Builder(engine))).unwrap();
}

#[test]
fn openraft_suite_passes_on_wal() {
    suite(Engine::Wal);
}

#[test]
fn openraft_suite_passes_on_sled() {
    suite(Engine::Sled);
}

#[tokio::test]
async fn only_a_purge_of_the_whole_log_waits_for_the_disk() {
    let (_guard, mut log, _) = Builder(Engine::Wal).build().await.unwrap();
    let id = |index| LogId { term: 1, node: 1, index };
    let entries = (0..4).map(|index| Entry { id: id(index), payload: Payload::Blank }).collect();
    // The writer is blocked in this callback until `release` is dropped.
    let (release, released) = std::sync::mpsc::channel::<()>();
    log.store.append(entries, Box::new(move |_| assert!(released.recv().is_err())));

    assert!(log.purge(or_log_id(id(1))).now_or_never().is_some());
    assert_eq!(log.store.bounds().purged, Some(id(1)));
    assert!(log.flush_purge().now_or_never().is_none());
    assert!(log.purge(or_log_id(id(9))).now_or_never().is_none());
    drop(release);
    log.flush_purge().await.unwrap();
}
