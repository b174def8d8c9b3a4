//! An entry that only a newer program knows: the node stops at it, says so, and keeps it for that program.

use std::sync::Arc;

use crypto::Secret;
use ipsec::types::Millis;

use super::Proposal;
use crate::cluster::{Cluster, Fatal, OpenError, Opened, Options};
use crate::state::{NewMember, speaks};
use crate::store::StoreError;
use crate::timing;
use crate::transport::NoLinks;

/// A command of the future: field 1000 of a command, a length of one.
const UNKNOWN: [u8; 5] = [1, 0xc2, 0x3e, 1, 0];

async fn open(dir: &std::path::Path) -> Result<Opened, OpenError> {
    let links = Arc::new(NoLinks);
    let options = Options {
        data_dir: dir.to_owned(),
        storage_key_file: None,
        mark_dir: None,
        engine: Default::default(),
        timing: timing::CI,
        links,
    };
    Cluster::open(options).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_is_not_known_is_never_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let Opened::Vacant(vacant) = open(dir.path()).await.unwrap() else { panic!("a vacant one") };
    let (name, address) = ("n1".into(), "198.18.0.11:7400".into());
    let me = NewMember { name, address, software: "test".into(), speaks: speaks() };
    let cluster = vacant.init("c1", me, Millis(1)).await.unwrap();
    let before = cluster.state().digest();
    // Past the door that keeps such out: as a leader of a newer program writes it.
    cluster.inner.raft.write(Proposal(Arc::new(Secret::from(UNKNOWN.to_vec())))).await.unwrap_err();
    let told = |why: &StoreError| {
        let known =
            matches!(why, StoreError::Outgrown { why } if why.contains("has parts that this version"));
        assert!(known, "{why}");
    };
    let Fatal::Store(why) = cluster.fatal().await else { panic!("it does not know why") };
    told(&why);
    assert_eq!(cluster.state().digest(), before);
    cluster.shutdown().await;
    drop(cluster);
    // Again at the next start, as often as it is tried.
    match open(dir.path()).await {
        Err(OpenError::Store(why)) => told(&why),
        Ok(Opened::Member(cluster)) => {
            let Fatal::Store(why) = cluster.fatal().await else { panic!("it does not know why") };
            told(&why);
            cluster.shutdown().await;
        }
        other => panic!("{other:?}"),
    }
    assert!(!dir.path().join("quarantine").exists());
}
