//! Two cluster versions: what the next one brings is refused before it is in force, and stops a program that is too old.
//!
//! `PONTOON_NEXT_VERSION=1 cargo test -p raft --features next-version --test upgrade` runs the same as the next version.
#![allow(clippy::unwrap_used)]

mod common;

use common::{found, me, options, reopen, rotate, runtime, secret};
use raft::state::{Command, NewMember, State, speaks};
use raft::store::StoreError;
use raft::{Cluster, Fatal, OpenError, Opened, ProposeError};

/// As the next version writes it.
const SWEEP_TOKENS: &[u8] = include_bytes!("golden/command-sweep-tokens.v2.bin");

fn is_too_old(error: &StoreError) -> bool {
    let why =
        format!("the cluster is at version {}, and this program speaks up to {}", speaks() + 1, speaks());
    matches!(error, StoreError::Outgrown { .. }) && error.to_string().contains(&why)
}

/// A member that runs a newer program raised the version; then the older one was started again on its data.
#[test]
fn a_program_that_is_too_old_stops_and_leaves_all_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let Opened::Vacant(vacant) = Cluster::open(options(dir.path())).await.unwrap() else { panic!() };
        let newer = NewMember { speaks: speaks() + 1, ..me("n1") };
        let cluster = vacant.init("c1", newer, ipsec::types::Millis(1)).await.unwrap();
        cluster.propose(rotate(0, secret(1))).await.unwrap();
        let stopped = cluster.propose(Command::SetClusterVersion(speaks() + 1)).await;
        assert!(matches!(stopped, Err(ProposeError::Fatal(_))), "{stopped:?}");
        let Fatal::Store(why) = cluster.fatal().await else { panic!("not the reason that it knows") };
        assert!(is_too_old(&why) && why.remedy().contains("newer version"), "{why}");
        cluster.shutdown().await;
    });
    for _ in 0..2 {
        runtime().block_on(async {
            let why = match reopen(dir.path()).await {
                Err(OpenError::Store(why)) => why,
                Err(error) => panic!("{error}"),
                Ok(cluster) => {
                    let Fatal::Store(why) = cluster.fatal().await else { panic!("another reason") };
                    cluster.shutdown().await;
                    why
                }
            };
            assert!(is_too_old(&why), "{why}");
        });
        assert!(!dir.path().join("quarantine").exists(), "the newer program goes on with it");
    }
}

/// A state that has it in force is told apart before anything of it is read that is not known here.
#[test]
fn a_snapshot_of_a_later_version_is_refused_by_its_version() {
    let dir = tempfile::tempdir().unwrap();
    let mut state = runtime().block_on(async {
        let Opened::Vacant(vacant) = Cluster::open(options(dir.path())).await.unwrap() else { panic!() };
        let newer = NewMember { speaks: speaks() + 1, ..me("n1") };
        let cluster = vacant.init("c1", newer, ipsec::types::Millis(1)).await.unwrap();
        cluster.shutdown().await;
        State::clone(&cluster.state())
    });
    let read = |state: &State| {
        let mut octets = Vec::new();
        state.encode_snapshot(&mut octets).unwrap();
        State::decode_snapshot(&mut octets.as_slice()).map(|state| state.digest())
    };
    assert_eq!(read(&state).unwrap(), state.digest());
    state.apply(state.applied() + 1, &Command::SetClusterVersion(speaks() + 1)).result.unwrap();
    let why = read(&state).unwrap_err().to_string();
    assert!(why.contains(&format!("speaks up to {}", speaks())), "{why}");
}

#[test]
fn a_command_of_the_next_version_is_not_understood_before() {
    if speaks() > 1 {
        return begins_with_the_next_version();
    }
    assert_eq!(Command::decode(SWEEP_TOKENS), Err(raft::state::DecodeError::Unknown));
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let cluster = found(dir.path()).await;
        let forwarded = raft::transport::Request::Propose(std::sync::Arc::new(SWEEP_TOKENS.to_vec().into()));
        let refused = cluster.serve(forwarded).await.unwrap_err();
        assert!(refused.contains("does not know"), "it must not get into the log: {refused}");
        cluster.propose(rotate(0, secret(1))).await.unwrap();
        cluster.shutdown().await;
    });
}

/// What the next version itself does with it.
fn begins_with_the_next_version() {
    use raft::state::{Effect, Refusal};

    let command = Command::decode(SWEEP_TOKENS).unwrap();
    assert_eq!((command.since(), command.encode().as_slice()), (speaks(), SWEEP_TOKENS));
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        // A new cluster has all that its founder has.
        let cluster = found(dir.path()).await;
        assert_eq!(cluster.state().cluster().unwrap().version, speaks());
        assert_eq!(cluster.propose(command.clone()).await.unwrap().effect, Effect::Unchanged);
        cluster.shutdown().await;
    });
    let not_begun = Refusal::NotBegun { needs: speaks(), current: speaks() - 1 };
    assert_eq!(State::default().check_begun(&command), Err(not_begun));
}
