//! What the tests of the store and the cluster share.
#![allow(dead_code, reason = "each test binary uses its part of it")]

pub mod child;
pub mod commits;
pub mod model;
pub mod mount;
pub mod power;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crypto::Secret;
use ipsec::types::Millis;
use raft::state::{Command, NewMember, RotateCookieSecret};
use raft::store::Engine;
use raft::transport::{Links, NoLinks};
use raft::{Cluster, OpenError, Opened, Options, timing};

pub fn options(dir: &Path) -> Options {
    options_with(dir, Arc::new(NoLinks))
}

pub fn options_with(dir: &Path, links: Arc<dyn Links>) -> Options {
    let engine = Engine::default();
    Options {
        data_dir: dir.to_owned(),
        storage_key_file: None,
        mark_dir: None,
        engine,
        timing: timing::CI,
        links,
    }
}

pub fn me(name: &str) -> NewMember {
    NewMember {
        name: name.into(),
        address: "198.18.0.11:7400".into(),
        software: "test".into(),
        speaks: raft::state::speaks(),
    }
}

pub async fn found(dir: &Path) -> Cluster {
    found_in(dir, Engine::default()).await
}

pub async fn found_in(dir: &Path, engine: Engine) -> Cluster {
    let Opened::Vacant(vacant) = Cluster::open(Options { engine, ..options(dir) }).await.unwrap() else {
        panic!("{} has a member", dir.display());
    };
    vacant.init("c1", me("n1"), Millis(1)).await.unwrap()
}

pub async fn reopen(dir: &Path) -> Result<Cluster, OpenError> {
    match Cluster::open(options(dir)).await? {
        Opened::Member(cluster) => Ok(cluster),
        Opened::Vacant(_) => panic!("{} has no member", dir.display()),
    }
}

/// A command that counts when `version` is the current one, with a secret that can be searched for.
pub fn rotate(version: u32, secret: [u8; 32]) -> Command {
    Command::RotateCookieSecret(RotateCookieSecret {
        expected_version: version,
        secret: Secret::from(secret),
        at: Millis(u64::from(version)),
    })
}

/// 32 octets that no other number gives.
pub fn secret(number: u32) -> [u8; 32] {
    crypto::hash::sha256(&[b"a secret of the tests", &number.to_be_bytes()])
}

/// Held by tests that start processes while others of their program open directories: between fork and exec a new process
/// has the locks of all threads.
pub fn alone() -> MutexGuard<'static, ()> {
    static ONE: Mutex<()> = Mutex::new(());
    ONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A multi-threaded runtime, as the node has.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}
