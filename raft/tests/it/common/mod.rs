//! Helpers shared by the store and cluster tests.

pub mod child;
pub mod commits;
pub mod model;
pub mod mount;
pub mod power;
mod standalone;

use std::path::{Path, PathBuf};
use std::time::Duration;

use crypto::Secret;
use ipsec::types::Millis;
use parking_lot::{Mutex, MutexGuard};
use raft::state::{Command, NewMember, RotateCookieSecret};
use raft::store::Engine;
use raft::{Cluster, OpenError, Opened, Options, Uninitialized, timing};

pub fn options(dir: &Path) -> Options {
    standalone::options(dir, timing::CI)
}

pub fn me(name: &str) -> NewMember {
    NewMember {
        name: name.into(),
        address: "198.18.0.11:7400".into(),
        software: "test".into(),
        max_version: raft::state::supported_version(),
    }
}

pub async fn open_empty(dir: &Path, engine: Engine) -> Uninitialized {
    match Cluster::open(Options { engine, ..options(dir) }).await.unwrap() {
        Opened::Uninitialized(uninitialized) => uninitialized,
        Opened::Member(_) => panic!("{} is already initialized", dir.display()),
    }
}

pub async fn init_cluster(dir: &Path, engine: Engine) -> Cluster {
    open_empty(dir, engine).await.init("c1", me("n1"), Millis(1)).await.unwrap()
}

/// Runs `work` on the node that `start` returns, on a new runtime, and shuts the node down.
pub fn with_node<T>(start: impl Future<Output = Cluster>, work: impl AsyncFnOnce(&Cluster) -> T) -> T {
    runtime().block_on(async {
        let cluster = start.await;
        let result = work(&cluster).await;
        cluster.shutdown().await;
        result
    })
}

/// Reopens a node and waits until it has applied its log.
pub async fn restart(dir: &Path) -> Cluster {
    let cluster = reopen(dir).await.unwrap();
    cluster.recovered(Duration::from_secs(20)).await.unwrap();
    cluster
}

pub async fn reopen(dir: &Path) -> Result<Cluster, OpenError> {
    match Cluster::open(options(dir)).await? {
        Opened::Member(cluster) => Ok(cluster),
        Opened::Uninitialized(_) => panic!("{} is uninitialized", dir.display()),
    }
}

/// Returns a command that succeeds only if `version` is current, with a secret that tests can search for.
pub fn rotate(version: u32, secret: [u8; 32]) -> Command {
    Command::RotateCookieSecret(RotateCookieSecret {
        expected_version: version,
        secret: Secret::from(secret),
        at: Millis(u64::from(version)),
    })
}

/// Returns 32 bytes that are unique to `number`.
pub fn secret(number: u32) -> [u8; 32] {
    crypto::hash::sha256(&[b"a secret of the tests", &number.to_be_bytes()])
}

/// Serializes tests that spawn processes or open directories in the same binary, because between fork and exec a child
/// holds the file locks of all threads.
pub fn serial() -> MutexGuard<'static, ()> {
    static ONE: Mutex<()> = Mutex::new(());
    ONE.lock()
}

/// Returns a multi-threaded runtime like the node's.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Returns all files below `dir`, sorted.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// Copies a directory tree.
pub fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
