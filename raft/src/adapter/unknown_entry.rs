//! Tests an entry from a newer version: the node stops at it, reports why, and keeps it for the newer binary.

use std::sync::Arc;

use crypto::Secret;
use ipsec::types::Millis;

use super::Proposal;
use crate::cluster::{Cluster, Fatal, OpenError, Opened};
use crate::state::{NewMember, supported_version};
use crate::store::StoreError;
use crate::{standalone, timing};

/// A command from a future version: field 1000, with length one.
const UNKNOWN: [u8; 5] = [1, 0xc2, 0x3e, 1, 0];

async fn open(dir: &std::path::Path) -> Result<Opened, OpenError> {
    Cluster::open(standalone::options(dir, timing::CI)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_entry_is_never_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let Opened::Uninitialized(uninitialized) = open(dir.path()).await.unwrap() else {
        panic!("expected an uninitialized node")
    };
    let (name, address) = ("n1".into(), "198.18.0.11:7400".into());
    let me = NewMember { name, address, software: "test".into(), max_version: supported_version() };
    let cluster = uninitialized.init("c1", me, Millis(1)).await.unwrap();
    let before = cluster.state().digest();
    // Bypass the validation of proposals, to write the entry as a newer leader would.
    cluster.inner.raft.write(Proposal(Arc::new(Secret::from(UNKNOWN.to_vec())))).await.unwrap_err();
    let assert_too_old = |why: &StoreError| {
        let known = matches!(why, StoreError::SoftwareTooOld { why } if why.contains("contains fields that this version"));
        assert!(known, "{why}");
    };
    let Fatal::Store(why) = cluster.fatal().await else { panic!("expected a store error") };
    assert_too_old(&why);
    assert_eq!(cluster.state().digest(), before);
    cluster.shutdown().await;
    drop(cluster);
    // The node stops again at every restart.
    match open(dir.path()).await {
        Err(OpenError::Store(why)) => assert_too_old(&why),
        Ok(Opened::Member(cluster)) => {
            let Fatal::Store(why) = cluster.fatal().await else { panic!("expected a store error") };
            assert_too_old(&why);
            cluster.shutdown().await;
        }
        other => panic!("{other:?}"),
    }
    assert!(!dir.path().join("quarantine").exists());
}
