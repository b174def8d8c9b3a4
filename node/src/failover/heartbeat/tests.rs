//! A pulse without a mesh: rounds and answers by hand; and what a probe says.

use std::collections::BTreeSet;

use crypto::Secret;
use raft::state::{Authority, ClusterId, Command, CreateCluster, KeyHash, NewMember, Start, State};

use super::*;
use crate::cluster::mesh::Pulse as _;
use crate::golden;

const ME: NodeId = NodeId(1);
const RUN: Incarnation = Incarnation(0xa1);
const LEASE_MS: u64 = 60;

/// Three voters; this node's own process runs.
struct Fixed(Arc<State>);

impl Ground for Fixed {
    fn state(&self) -> Arc<State> {
        self.0.clone()
    }

    fn voters(&self) -> Voters {
        Voters {
            sets: vec![(1..=3).map(NodeId).collect::<BTreeSet<_>>()],
            at: VotersAt { index: 1, ..VotersAt::default() },
            applied: 3,
        }
    }
}

fn ground() -> Fixed {
    let mut state = State::default();
    let (address, software, at) = ("192.0.2.1:7400".to_owned(), "1".to_owned(), Millis(1));
    let founder_as =
        NewMember { name: "a".into(), address: address.clone(), software: software.clone(), speaks: 1 };
    let create = Command::CreateCluster(CreateCluster {
        name: "lab".into(),
        id: ClusterId([1; 16]),
        founder: ME,
        founder_as,
        founder_key: KeyHash([1; 32]),
        authority: Authority { certificate: vec![1], key: Secret::from([1; 32]) },
        at,
    });
    let start = Start { incarnation: RUN, address, software, speaks: 1, at };
    let incarnate = Command::Incarnate { node: ME, expected: Incarnation(0), start };
    for (index, command) in [(2, create), (3, incarnate)] {
        state.apply(index, &command).result.unwrap();
    }
    Fixed(Arc::new(state))
}

fn answer(round: u64, verdict: Verdict) -> Vec<u8> {
    [&round.to_be_bytes()[..], &[verdict as u8]].concat()
}

/// Who acknowledges may have promised to do it no more right after: it is from the sending that it can be counted.
#[test]
fn a_lease_counts_from_the_sending_of_what_a_majority_acknowledged() {
    let lease = Lease::default();
    let mut pulse = Pulse::new(
        ground(),
        Parts {
            me: ME,
            incarnation: RUN,
            lease_ms: LEASE_MS,
            lease: lease.clone(),
            book: Arc::new(Book::new(ME, RUN, Millis(1))),
            lookout: Lookout::new(100, 20),
            regained: Box::new(|| {}),
        },
    );
    let peers = [NodeId(2), NodeId(3)];
    pulse.round(Millis(100), &peers);
    assert_eq!(lease.until(), Millis(0), "alone it is no majority");
    pulse.answered(NodeId(2), &answer(1, Verdict::Behind), Millis(110));
    assert_eq!(lease.until(), Millis(0), "a refusal is no acknowledgement");
    pulse.answered(NodeId(3), &answer(1, Verdict::Acknowledged), Millis(140));
    assert_eq!(lease.until(), Millis(100 + LEASE_MS));
    pulse.round(Millis(150), &peers);
    pulse.answered(NodeId(2), &answer(1, Verdict::Acknowledged), Millis(155));
    assert_eq!(lease.until(), Millis(100 + LEASE_MS), "an answer to an older round");
    pulse.answered(NodeId(2), &answer(2, Verdict::Acknowledged), Millis(158));
    assert_eq!(lease.until(), Millis(150 + LEASE_MS));
}

#[test]
fn new_voters_alone_need_what_was_committed_before_them() {
    for (before, now, needed) in [
        (&[&[1u64, 2, 3][..]][..], &[&[1u64, 2, 3][..]][..], None),
        (&[&[1, 2, 3]], &[&[1, 2, 3], &[1, 3, 4]], None),
        (&[&[1, 2, 3], &[1, 3, 4]], &[&[1, 3, 4]], Some(10)),
        // The entry between the two was never seen.
        (&[&[1, 2, 3]], &[&[1, 3, 4]], Some(20)),
        (&[&[1, 2, 3]], &[&[1, 3, 4], &[1, 4]], Some(20)),
        (&[&[1, 2, 3], &[1, 3, 4]], &[&[1, 2, 3]], Some(20)),
    ] {
        let voters = |sets: &[&[u64]], index: u64| Voters {
            sets: sets.iter().map(|set| set.iter().map(|&id| NodeId(id)).collect()).collect(),
            at: VotersAt { index, ..VotersAt::default() },
            applied: 0,
        };
        assert_eq!(voters(now, 20).need_applied(&voters(before, 10)), needed, "{before:?} {now:?}");
    }
}

#[test]
fn golden_probe() {
    let voters_at = VotersAt { term: 5, node: 6, index: 12 };
    let claim = Claim { incarnation: Incarnation(0xa1), applied: 300, voters_at };
    let probe = Probe { claim, sequence: 7, barred: false, deaf: true, restarts: false };
    assert_eq!(Probe::decode(&golden::same("mesh/probe.v1.bin", &probe.encode())), Some(probe));
    assert_eq!(Verdict::ALL.map(|verdict| verdict as u8), [0, 1, 2, 3, 4], "numbers in an answer");
}
