//! Tests of a single-member cluster: creation, restart, snapshot and purge.

use std::fs;
use std::path::Path;
use std::time::Duration;

use ipsec::record::{self, Change, Guard, Sealed};
use ipsec::types::{Epoch, Incarnation, Millis, Revision, Segment, Spi};
use raft::state::{Effect, Refusal};
use raft::{Applied, ProposeError, Role};

use crate::common::{init_cluster, reopen, rotate, runtime, secret, serial};

const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn founder_leads_single_node_cluster() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let cluster = init_cluster(dir.path()).await;
        let state = cluster.state();
        assert_eq!(state.cluster().unwrap().name, "c1");
        assert_eq!(state.members().get(cluster.node()).unwrap().name, "n1");
        let status = cluster.status();
        assert_eq!((status.role, status.leader), (Role::Leader, Some(cluster.node())));
        assert_eq!(status.voters, [cluster.node()]);

        let mut applied = cluster.applied();
        let committed = cluster.propose(rotate(0, secret(1))).await.unwrap();
        assert_eq!(committed.effect, Effect::CookieSecret(1));
        let Applied::Command { index, .. } = applied.recv().await.unwrap() else { panic!("no snapshot") };
        assert_eq!(index, committed.index);
        let refused = cluster.propose(rotate(0, secret(2))).await.unwrap_err();
        assert_eq!(refused, ProposeError::Refused(Refusal::CookieSecretChanged { current: 1 }));
        cluster.barrier().await.unwrap();
        cluster.shutdown().await;
        assert!(matches!(cluster.propose(rotate(1, secret(2))).await, Err(ProposeError::Fatal(_))));
    });
}

/// The effect of a proposal is in the published state when the proposal returns.
#[test]
fn proposal_returns_after_effect_is_published() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let cluster = init_cluster(dir.path()).await;
        for version in 0..200 {
            let committed = cluster.propose(rotate(version, secret(version))).await.unwrap();
            assert!(cluster.state().applied() >= committed.index);
            assert!(cluster.state().cookies().secret(version + 1).is_some());
        }
        cluster.shutdown().await;
    });
}

/// I3: a reply is opened only by the commit of its change.
#[test]
fn refused_change_does_not_open_reply() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let cluster = init_cluster(dir.path()).await;
        let guard = Guard { segment: Segment(0), epoch: Epoch(1), incarnation: Incarnation(1) };
        let change = Change { guard, spi: Spi(1), revision: Revision(0), at: Millis(1), steps: Vec::new() };
        let refused = cluster.commit(change, Sealed::new("the reply")).await.unwrap_err();
        assert_eq!(refused, ProposeError::Refused(Refusal::Record(record::Refusal::Deposed)));
        cluster.shutdown().await;
    });
}

#[test]
fn ten_thousand_proposals_survive_a_snapshot_a_purge_and_a_restart() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    let (digest, applied, version) = runtime().block_on(async {
        let cluster = init_cluster(dir.path()).await;
        let mut version = 0;
        // In each wave of 100 proposals, the first succeeds and the others are refused as stale.
        for wave in 0..100 {
            let proposals = (0..100).map(|number| cluster.propose(rotate(wave, secret(100 * wave + number))));
            let outcomes = futures_util::future::join_all(proposals).await;
            version += outcomes.iter().filter(|outcome| outcome.is_ok()).count() as u32;
            let refused = |outcome: &&Result<_, _>| matches!(outcome, Err(ProposeError::Refused(_)));
            assert_eq!(outcomes.iter().filter(refused).count(), 99);
            if wave == 60 {
                cluster.compact(100).await.unwrap();
            }
        }
        let status = cluster.status();
        assert!(status.purged >= Some(5_900), "{status:?}");
        let state = cluster.state();
        cluster.shutdown().await;
        (state.digest(), state.applied(), version)
    });
    assert_eq!(version, 100);
    runtime().block_on(async {
        let cluster = reopen(dir.path()).await.unwrap();
        cluster.recovered(TIMEOUT).await.unwrap();
        let state = cluster.state();
        assert_eq!((state.digest(), state.applied()), (digest, applied));
        cluster.propose(rotate(version, secret(version))).await.unwrap();
        cluster.shutdown().await;
    });
}

/// Once the old keys are destroyed, the data sealed with them is unreadable, and the node no longer needs it.
//= test I12
#[test]
fn node_runs_after_old_storage_keys_are_destroyed() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    let keys = || fs::read_to_string(dir.path().join("storage.key")).unwrap();
    let (digest, first) = runtime().block_on(async {
        let cluster = init_cluster(dir.path()).await;
        let first = keys();
        cluster.propose(rotate(0, secret(1))).await.unwrap();
        let second = cluster.begin_generation().await.unwrap();
        assert!(keys().ends_with(&first) && keys().lines().count() == 2);
        cluster.propose(rotate(1, secret(2))).await.unwrap();
        cluster.end_old_generations(&second).await.unwrap();
        cluster.begin_generation().await.unwrap();
        let digest = cluster.state().digest();
        cluster.shutdown().await;
        (digest, first)
    });
    assert!(!keys().contains(&first));
    runtime().block_on(async {
        // The node was stopped in the middle of a rotation.
        let cluster = reopen(dir.path()).await.unwrap();
        cluster.recovered(TIMEOUT).await.unwrap();
        assert_eq!(cluster.state().digest(), digest);
        let next = cluster.begin_generation().await.unwrap();
        assert_eq!(keys().lines().count(), 3);
        cluster.end_old_generations(&next).await.unwrap();
        assert_eq!(keys().lines().count(), 1);
        cluster.propose(rotate(2, secret(3))).await.unwrap();
        cluster.shutdown().await;
    });
    runtime().block_on(async {
        let cluster = reopen(dir.path()).await.unwrap();
        cluster.recovered(TIMEOUT).await.unwrap();
        assert!(cluster.state().cookies().secret(3).is_some());
        cluster.shutdown().await;
    });
}

#[test]
fn two_processes_never_open_one_directory() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let cluster = init_cluster(dir.path()).await;
        let error = reopen(dir.path()).await.unwrap_err();
        assert!(error.to_string().contains("in use by process"), "{error}");
        cluster.shutdown().await;
    });
}

//= test I12
#[test]
fn no_file_contains_cleartext_secret() {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let cluster = init_cluster(dir.path()).await;
        for version in 0..60 {
            cluster.propose(rotate(version, secret(version))).await.unwrap();
            if version == 30 {
                cluster.compact(10).await.unwrap();
            }
        }
        cluster.compact(10).await.unwrap();
        cluster.shutdown().await;
    });
    let mut seen = 0;
    walk(dir.path(), &mut |path, bytes| {
        seen += 1;
        for version in 0..60 {
            // A match of eight consecutive bytes is too unlikely to be chance.
            let secret = secret(version);
            let found = bytes.windows(8).any(|window| secret.windows(8).any(|part| part == window));
            assert!(!found, "secret {version} is in {}", path.display());
        }
    });
    assert!(seen >= 5, "only {seen} files were searched");
    // Check that the search works: the key file holds its key in hex.
    let key = fs::read(dir.path().join("storage.key")).unwrap();
    let digits = key.strip_suffix(b"\n").unwrap().rsplit(|&byte| byte == b' ').next().unwrap().to_vec();
    let mut holders = Vec::new();
    walk(dir.path(), &mut |path, bytes| {
        let raw: Vec<u8> = (0..32).map(|at| hex(&digits[2 * at..2 * at + 2])).collect();
        if bytes.windows(64).any(|window| window == digits) || bytes.windows(32).any(|window| window == raw) {
            holders.push(path.file_name().unwrap().to_owned());
        }
    });
    assert_eq!(holders, ["storage.key"]);
}

fn hex(pair: &[u8]) -> u8 {
    u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()
}

fn walk(dir: &Path, visit: &mut dyn FnMut(&Path, &[u8])) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { walk(&path, visit) } else { visit(&path, &fs::read(&path).unwrap()) }
    }
}
