//! Runs openraft's storage test suite against the state machine and both log engines.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::{Log, Published, StateMachine, TypeConfig};
use crate::metrics::Timings;
use crate::state::{ClusterId, NodeId};
use crate::store::identity::{DataDir, Identity, Phase};
use crate::store::snapshot::Snapshots;
use crate::store::{DiskLog, Engine, Peer};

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
