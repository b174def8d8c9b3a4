//! Runs openraft's storage test suite against the state machine and both log engines.

use std::sync::Arc;

use futures_util::FutureExt;
use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};

use super::{Log, Published, StateMachine, TypeConfig, or_log_id};
use crate::store::identity::{DataDir, Phase};
use crate::store::{Engine, Entry, LogId, Payload};
use crate::test_support::{identity, open_log, open_machine, temp_data_dir};

struct Builder(Engine);

/// Keeps the directory alive until the test ends.
type Guard = (tempfile::TempDir, DataDir);

impl StoreBuilder<TypeConfig, Log, StateMachine, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, Log, StateMachine), StorageError<TypeConfig>> {
        let (dir, data_dir) = temp_data_dir();
        let identity = identity(0, Phase::Founding);
        let log = open_log(&data_dir, &identity, self.0).unwrap();
        let machine = open_machine(&data_dir, &identity, Published::new());
        Ok(((dir, data_dir), Log::new(Arc::new(log)), machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_passes_on_wal() {
    Suite::test_all(Builder(Engine::Wal)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_passes_on_sled() {
    Suite::test_all(Builder(Engine::Sled)).await.unwrap();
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
