//! Sample values, temporary stores and waits that the unit tests share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use ipsec::types::Millis;
use tempfile::TempDir;

use crate::adapter::{Published, StateMachine};
use crate::pki::{self, Credentials, NodeKey};
use crate::state::{
    self, Ca, ClusterId, Command, CreateCluster, KeyHash, NewMember, NodeId, RotateCookieSecret,
};
use crate::store::identity::{DataDir, Identity, Phase};
use crate::store::snapshot::Snapshots;
use crate::store::{DiskLog, Engine, Peer, StoreError};
use crate::types::{RaftStatus, Role};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The files in `tests/golden/disk` belong to the identity of node 1.
pub fn identity(node: u64, phase: Phase) -> Identity {
    let me = Peer { name: format!("edge-{node}"), address: format!("198.18.0.1{node}:7400") };
    Identity { cluster: CLUSTER, cluster_name: "lyon".into(), node: NodeId(node), me, phase }
}

pub fn temp_data_dir() -> (TempDir, DataDir) {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::acquire(dir.path(), None).unwrap();
    (dir, data_dir)
}

/// Opens the log of a directory, creating it if the phase of `identity` allows.
pub fn open_log(dir: &DataDir, identity: &Identity, engine: Engine) -> Result<DiskLog, StoreError> {
    DiskLog::open(dir, identity, Arc::new(dir.keyring()?), Arc::default(), engine)
}

pub fn open_snapshots(dir: &DataDir, identity: &Identity) -> Snapshots {
    Snapshots::open(&dir.file("snapshots"), identity, Arc::new(dir.keyring().unwrap())).unwrap()
}

pub fn open_machine(dir: &DataDir, identity: &Identity, published: Arc<Published>) -> StateMachine {
    StateMachine::open(Arc::new(open_snapshots(dir, identity)), published).unwrap()
}

pub fn credentials(ca: &Ca, cluster: ClusterId, node: u64) -> Credentials {
    let key = NodeKey::generate().unwrap();
    let certificate = pki::issue(cluster, ca, NodeId(node), &key.public()).unwrap();
    Credentials { ca_certificate: ca.certificate.clone(), certificate, key: key.to_pkcs8() }
}

pub fn new_member(Peer { name, address }: Peer) -> NewMember {
    NewMember { name, address, software: "0.1.0".into(), max_version: state::supported_version() }
}

/// Returns the first command of a cluster that node 1 founds, with placeholders for the keys.
pub fn create_cluster(founder: Peer) -> CreateCluster {
    CreateCluster {
        name: "lyon".into(),
        id: CLUSTER,
        founder: NodeId(1),
        founder_member: new_member(founder),
        founder_key: KeyHash([1; 32]),
        ca: Ca { certificate: vec![0x30; 40], key: Secret::from([2; 32]) },
        at: Millis(1),
    }
}

/// Returns a command that succeeds only if `version` is the current cookie version.
pub fn rotate(version: u32) -> Command {
    let secret = Secret::from([version as u8; 32]);
    Command::RotateCookieSecret(RotateCookieSecret { expected_version: version, secret, at: Millis(1) })
}

pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < TIMEOUT, "{what}: not within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until all of `ids` agree on a leader among them, and returns it.
pub async fn agreed_leader(ids: &[u64], status: impl Fn(u64) -> RaftStatus) -> u64 {
    let mut found = None;
    eventually("a leader", || {
        let leaders: BTreeSet<_> = ids.iter().map(|&id| status(id).leader).collect();
        found = leaders.first().copied().flatten().map(|leader| leader.0);
        leaders.len() == 1 && found.is_some_and(|id| ids.contains(&id) && status(id).role == Role::Leader)
    })
    .await;
    found.unwrap()
}
