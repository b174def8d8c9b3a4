//! Helpers shared by the store and cluster tests.

pub mod child;
pub mod commits;
pub mod model;
pub mod mount;
pub mod power;
mod standalone;

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crypto::Secret;
use ipsec::types::Millis;
use raft::state::{Command, NewMember, RotateCookieSecret};
use raft::store::Engine;
use raft::{Cluster, OpenError, Opened, Options, timing};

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

pub async fn init_cluster(dir: &Path) -> Cluster {
    init_cluster_with(dir, Engine::default()).await
}

pub async fn init_cluster_with(dir: &Path, engine: Engine) -> Cluster {
    let Opened::Uninitialized(uninitialized) =
        Cluster::open(Options { engine, ..options(dir) }).await.unwrap()
    else {
        panic!("{} is already initialized", dir.display());
    };
    uninitialized.init("c1", me("n1"), Millis(1)).await.unwrap()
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
    ONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a multi-threaded runtime like the node's.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}
