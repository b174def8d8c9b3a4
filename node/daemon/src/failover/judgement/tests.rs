//! Runs the judges of a cluster against each other, on links that a table describes.

use ipsec::types::Incarnation;
use raft::state::{Command, State, VotersAt};

use super::*;
use crate::failover::fencing::ProbeClaim;
use crate::test_support::commands::{applicant, apply, create_cluster, create_token, incarnate};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(5);
const C: NodeId = NodeId(6);
const ALL: [NodeId; 3] = [A, B, C];

/// Enough for any lasting fault to be proven.
const ROUNDS: u64 = SYMPTOM_ROUNDS + PROOF_ROUNDS + 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    Udp(NodeId, NodeId),
    Tcp(NodeId, NodeId),
    Large(NodeId, NodeId),
    /// No large probes are sent.
    Paced(NodeId, NodeId),
    /// One probe in this many is lost.
    Loss(NodeId, NodeId, u64),
    Disk(NodeId),
    /// Each flush takes this many rounds.
    Slow(NodeId, u64),
    Hung(NodeId),
    /// The node serves although it has another defect.
    Serving(NodeId),
    /// The node runs an older release.
    Old(NodeId),
    /// Its links lose one probe in three, and it measures them as congested.
    Saturated(NodeId),
}

use Defect::{Disk, Hung, Large, Loss, Old, Paced, Saturated, Serving, Slow, Tcp, Udp};

/// Three voters, of which `A` leads.
struct Judges {
    state: State,
    judges: BTreeMap<NodeId, Judge>,
    round: u64,
}

impl Judges {
    fn new(is_c_a_witness: bool) -> Judges {
        let mut judges = Judges::starting(is_c_a_witness);
        judges.run(SYMPTOM_ROUNDS, &[]);
        judges
    }

    fn starting(is_c_a_witness: bool) -> Judges {
        let mut state = State::default();
        let add_c = if is_c_a_witness { Command::AddWitness } else { Command::AddMember };
        let add_b = Command::AddMember(applicant(B.0));
        for command in
            [create_cluster(), Command::SetClusterVersion(2), create_token(), add_b, add_c(applicant(C.0))]
        {
            apply(&mut state, command);
        }
        Judges { state, judges: ALL.map(|node| (node, Judge::new(node, 15))).into(), round: 0 }
    }

    /// Returns each node's last judgement.
    fn run(&mut self, rounds: u64, defects: &[Defect]) -> BTreeMap<NodeId, Judgement> {
        (1..rounds).for_each(|_| drop(self.step(defects)));
        self.step(defects)
    }

    fn step(&mut self, defects: &[Defect]) -> BTreeMap<NodeId, Judgement> {
        self.round += 1;
        let has = |defect| defects.contains(&defect);
        for (from, to) in ALL.into_iter().flat_map(|from| ALL.map(|to| (from, to))) {
            let loses = |one_in| has(Loss(from, to, one_in)) || one_in == 3 && has(Saturated(to));
            let is_lost = |one_in: u64| loses(one_in) && self.round.is_multiple_of(one_in);
            if from == to || has(Udp(from, to)) || [3, 20, 31].into_iter().any(is_lost) {
                continue;
            }
            let claim = ProbeClaim {
                incarnation: Incarnation(1),
                applied: 0,
                voters_at: VotersAt::default(),
                lease_ms: None,
            };
            let probe = Probe {
                claim,
                sequence: self.round,
                fenced: false,
                isolated: false,
                restarts: true,
                slow: false,
                flapping: false,
                takes_reports: !has(Old(from)),
                has_large: !has(Paced(from, to)),
                report: self.judges[&from].report_for(to).filter(|_| !has(Old(from))),
            };
            let receiver = self.judges.get_mut(&to).unwrap();
            receiver.on_probe(from, 0, probe, 0);
            if !has(Large(from, to)) && !has(Paced(from, to)) {
                receiver.on_large_probe(from, 0, Some(self.round));
            }
            if !has(Udp(to, from)) {
                self.judges.get_mut(&from).unwrap().on_response(to);
            }
        }
        let round = self.round;
        let judge = |(&me, judge): (&NodeId, &mut Judge)| {
            let echoes = ALL.map(|to| (to, Symptoms::TCP_OUT.when(has(Tcp(me, to))))).into();
            let slow = [80, 140].into_iter().find(|rounds| has(Slow(me, *rounds)));
            let writes = has(Disk(me)).then_some(0).or(slow.map(|rounds| round / rounds));
            let seen = Observations {
                members: self.state.members(),
                voters: &[ALL.into()],
                log: LogActivity {
                    term: 1,
                    leader: Some(A),
                    may_campaign: true,
                    writes,
                    ..LogActivity::default()
                },
                echoes: &echoes,
                down: &ALL.into_iter().filter(|from| has(Udp(*from, me))).collect(),
                is_available: true,
                serves: has(Serving(me)),
                is_hung: has(Hung(me)),
                congested: &ALL.into_iter().filter(|peer| *peer != me && has(Saturated(me))).collect(),
                needs_no_relay: false,
                growth_ms: 0,
            };
            (me, judge.on_round(seen))
        };
        self.judges.iter_mut().map(judge).collect()
    }
}

#[test]
fn only_the_node_that_explains_all_failures_is_faulty() {
    let all_large = [Large(A, B), Large(B, C), Large(C, A)];
    type Case<'a> = (&'a str, bool, &'a [Defect], &'a [NodeId], Option<NodeId>);
    let cases: [Case<'_>; 17] = [
        ("no fault", false, &[], &[], None),
        ("a hung thread", false, &[Hung(C)], &[C], None),
        ("hung threads of a majority", false, &[Hung(B), Hung(C)], &[], None),
        ("slight loss on the leader's links", false, &[Loss(A, B, 31), Loss(A, C, 31)], &[], None),
        ("a follower's disk", false, &[Disk(B)], &[B], None),
        ("the leader's disk", false, &[Disk(A)], &[], None),
        ("the disks of a majority", false, &[Disk(A), Disk(B)], &[], None),
        ("TCP to a follower", false, &[Tcp(A, C), Tcp(B, C)], &[C], None),
        ("large frames from the leader", false, &[Large(A, B), Large(A, C)], &[A], None),
        ("a link of the leader", false, &[Udp(A, C)], &[], Some(B)),
        ("a link between followers", false, &[Tcp(B, C)], &[], None),
        ("a link between two gateways", true, &[Udp(A, B)], &[B], None),
        ("a link to the witness", true, &[Tcp(A, C)], &[C], None),
        ("large frames on all links", false, &all_large, &[], None),
        ("that, and a disk", false, &[&all_large[..], &[Disk(C)]].concat(), &[C], None),
        ("an older release", false, &[Old(C), Disk(C), Tcp(A, C), Tcp(B, C)], &[], None),
        ("the leader's links beside one", false, &[Old(C), Large(A, B), Tcp(A, C)], &[A], None),
    ];
    for (what, has_witness, defects, faulty, next_leader) in cases {
        let judgements = Judges::new(has_witness).run(ROUNDS, defects);
        for (node, judgement) in judgements.iter().filter(|(node, _)| !defects.contains(&Old(**node))) {
            let found = Vec::from_iter(judgement.faulty.keys().copied());
            assert_eq!(
                (&found[..], judgement.next_leader),
                (faulty, next_leader),
                "{what}, judged by {node}"
            );
            let is_gateway = !has_witness || *node != C;
            assert_eq!(
                judgement.is_taken_out,
                is_gateway && faulty.contains(node),
                "{what}, judged by {node}"
            );
        }
    }
}

#[test]
fn silent_node_is_lost_unless_a_better_leader_hears_it() {
    let (link, dead) = ([Udp(A, C), Udp(C, A)], [Udp(C, A), Udp(C, B)]);
    let cases: [(&str, bool, &[Defect], &[NodeId]); 5] = [
        ("a link of the leader", false, &link, &[]),
        ("a dead follower", false, &dead, &[C]),
        ("that link, beside an older release", false, &[link[0], link[1], Old(B)], &[C]),
        ("that link, beside a hung node", false, &[link[0], link[1], Hung(B)], &[C]),
        ("a link between two gateways", true, &[Udp(A, B), Udp(B, A)], &[B]),
    ];
    for (what, has_witness, defects, expected) in cases {
        let mut judges = Judges::new(has_witness);
        // One round brings the others' reports.
        judges.step(defects);
        for round in 0..ROUNDS {
            assert!(judges.step(defects)[&A].lost.iter().eq(expected), "{what}, in round {round}");
        }
    }
}

#[test]
fn link_that_comes_and_goes_does_not_spare_a_node_for_long() {
    let mut judges = Judges::new(false);
    let is_lost_in_outage = |node| {
        judges.run(SYMPTOM_ROUNDS, &[]);
        judges.run(SYMPTOM_ROUNDS + 5, &[Udp(A, node), Udp(node, A)])[&A].lost.contains(&node)
    };
    // The outages of one node do not count against another.
    assert_eq!([C, C, C, C, C, B].map(is_lost_in_outage), [false, false, false, true, true, false]);
}

/// A takeover passes over a standby that is a suspect.
#[test]
fn dead_leader_makes_no_survivor_a_suspect() {
    let dead = [Udp(A, B), Udp(A, C), Udp(B, A), Udp(C, A), Tcp(B, A), Tcp(C, A)];
    let mut judges = Judges::new(false);
    for round in 0..ROUNDS {
        let judgements = judges.step(&dead);
        for node in [B, C] {
            assert!(judgements[&node].suspects.iter().all(|it| *it == A), "{node}, in round {round}");
        }
    }
}

#[test]
fn slow_voter_completes_a_majority_and_is_faulty_only_without_need() {
    let lossy = [Loss(A, B, 3), Loss(A, C, 3)];
    for rounds in [80, 140] {
        let alone = if rounds == 80 { &[][..] } else { &[C] };
        let cases: [(&[Defect], &[NodeId]); 5] = [
            (&[], alone),
            (&[Tcp(A, B), Tcp(C, B)], &[B]),
            (&[Disk(B)], &[B]),
            (&[Tcp(A, B), Tcp(A, C)], &[A]),
            (&lossy, &[A]),
        ];
        for (defects, faulty) in cases {
            for (node, judgement) in
                Judges::new(false).run(3 * ROUNDS, &[defects, &[Slow(C, rounds)]].concat())
            {
                let found = (Vec::from_iter(judgement.faulty.into_keys()), judgement.abstains);
                assert_eq!(
                    found,
                    (faulty.to_vec(), faulty.contains(&node)),
                    "{defects:?}, {rounds} rounds, {node}"
                );
            }
        }
    }
}

#[test]
fn slow_node_is_no_better_leader_and_no_proof_against_a_slower_one() {
    let cases: [(&[Defect], &[NodeId]); 2] =
        [(&[Slow(B, 80), Tcp(A, C)], &[C]), (&[Slow(A, 80), Slow(B, 80), Slow(C, 140)], &[])];
    for (defects, faulty) in cases {
        let leader = Judges::new(false).run(2 * ROUNDS, defects).remove(&A).unwrap();
        assert_eq!(
            (Vec::from_iter(leader.faulty.into_keys()), leader.next_leader),
            (faulty.to_vec(), None),
            "{defects:?}"
        );
    }
}

#[test]
fn lossy_node_is_found_beside_slight_loss_and_stays_faulty_beside_more() {
    let mut judges = Judges::new(false);
    let mut faulty = |background, own: &[Defect]| {
        let defects = [&[Loss(A, B, background), Loss(B, A, background)], own].concat();
        Vec::from_iter(judges.run(3 * ROUNDS, &defects).remove(&A).unwrap().faulty.into_keys())
    };
    let lossy = [Loss(C, A, 3), Loss(C, B, 3)];
    assert_eq!(faulty(20, &[]), []);
    assert_eq!(faulty(20, &lossy), [], "no majority is clearly better");
    assert_eq!(faulty(31, &lossy), [C]);
    assert_eq!(faulty(20, &lossy), [C]);
    assert_eq!(faulty(20, &[]), []);
}

#[test]
fn tcp_gets_time_to_retransmit_after_a_congestion() {
    let (mut judges, stalled) = (Judges::new(false), [Tcp(A, C), Tcp(B, C)]);
    judges.run(2 * ROUNDS, &[stalled[0], stalled[1], Saturated(C)]);
    let mut is_faulty_after = |rounds| judges.run(rounds, &stalled)[&A].faulty.contains_key(&C);
    assert!(!is_faulty_after(2 * ROUNDS));
    assert!(is_faulty_after(ROUNDS));
}

#[test]
fn congested_link_accuses_no_node_and_makes_none_a_better_leader() {
    let leader_cut = [Tcp(A, B), Tcp(A, C)];
    type Case<'a> = (&'a str, bool, NodeId, &'a [Defect], &'a [NodeId], Option<NodeId>);
    let cases: [Case<'_>; 7] = [
        ("a follower", false, C, &[], &[], None),
        ("the leader", false, A, &[], &[], None),
        ("beside a faulty link of the leader", false, C, &[Tcp(A, B)], &[B], None),
        ("beside a faulty follower", false, C, &[Tcp(A, B), Tcp(C, B)], &[B], None),
        ("beside a faulty leader", false, C, &leader_cut, &[A], None),
        ("the same with the lower ID", false, B, &leader_cut, &[A], None),
        ("beside that and a witness", true, B, &leader_cut, &[A], None),
    ];
    for (what, has_witness, saturated, defects, faulty, next_leader) in cases {
        let defects = [defects, &[Saturated(saturated)]].concat();
        for (node, judgement) in Judges::new(has_witness).run(2 * ROUNDS, &defects) {
            let found = Vec::from_iter(judgement.faulty.into_keys());
            assert_eq!(
                (&found[..], judgement.next_leader),
                (faulty, next_leader),
                "{what}, judged by {node}"
            );
        }
    }
}

#[test]
fn saturated_leader_blames_a_node_that_others_do_not_reach_either() {
    for (third, expected) in [(&[Tcp(C, B)][..], &[B][..]), (&[], &[])] {
        let leader =
            Judges::new(true).run(2 * ROUNDS, &[&[Saturated(A), Tcp(A, B)], third].concat()).remove(&A);
        assert_eq!(Vec::from_iter(leader.unwrap().faulty.into_keys()), expected);
    }
}

#[test]
fn node_with_a_faulty_link_to_the_leader_gets_no_segments_until_another_leads() {
    let leader = Judges::new(false).run(ROUNDS, &[Loss(C, A, 3)]).remove(&A).unwrap();
    assert_eq!((leader.next_leader, leader.faulty.len(), leader.suspects), (Some(B), 0, [C].into()));
}

#[test]
fn leader_is_faulty_for_a_node_that_hears_it_although_the_best_one_does_not() {
    let judgement = Judges::new(false).run(ROUNDS, &[Udp(A, B), Loss(C, A, 3)]).remove(&C).unwrap();
    assert_eq!(Vec::from_iter(judgement.faulty.into_keys()), [A]);
}

#[test]
fn leader_that_is_cut_off_hands_over_by_way_of_the_witness() {
    for link in [&[Tcp(A, B)][..], &[Udp(B, A)], &[Udp(B, A), Udp(A, B), Tcp(A, B), Tcp(B, A)]] {
        // B cannot commit the end of its own fault.
        for cut_off in [&[A][..], &[A, B]] {
            let mut judges = Judges::new(true);
            judges.run(ROUNDS, link);
            for &node in cut_off {
                let incarnation = Incarnation(node.0);
                apply(&mut judges.state, incarnate(node, Incarnation(0), incarnation));
                apply(&mut judges.state, Command::SetCutOff { node, incarnation, cut_off: true });
            }
            assert_eq!(judges.run(ROUNDS, link)[&A].next_leader, Some(C), "{link:?}, {cut_off:?}");
        }
    }
}

#[test]
fn shared_stall_blames_no_node_although_the_disks_return_one_after_another() {
    let mut judges = Judges::new(false);
    for (rounds, stalled) in [(60, &[C][..]), (2_000, &ALL), (60, &[C]), (60, &[])] {
        let defects: Vec<Defect> = stalled.iter().copied().map(Disk).collect();
        for _ in 0..rounds {
            assert!(judges.step(&defects).values().all(|judgement| judgement.faulty.is_empty()));
        }
    }
}

#[test]
fn faulty_node_may_keep_its_tunnels_only_while_it_serves() {
    let mut judges = Judges::new(false);
    for (what, rounds, serves, expected) in [
        ("a stall", ROUNDS, true, true),
        ("a lapse of the lease", SYMPTOM_ROUNDS / 2, false, true),
        ("no lease", SYMPTOM_ROUNDS, false, false),
        ("a lease again", 5, true, true),
        ("a long stall", PATIENCE_MS / 15, true, false),
    ] {
        let defects = [Disk(C), Serving(if serves { C } else { A })];
        assert_eq!(judges.run(rounds, &defects)[&A].faulty[&C].may_keep_tunnels, expected, "{what}");
    }
}

#[test]
fn node_that_does_not_become_the_leader_is_passed_over() {
    let mut judges = Judges::new(false);
    let leader = judges.run(ROUNDS + TRANSFER_ROUNDS + PROOF_ROUNDS, &[Tcp(A, C)]).remove(&A).unwrap();
    assert_eq!((leader.next_leader, leader.faulty[&C].is_due), (None, true));
}

#[test]
fn leader_gives_way_to_a_node_that_reaches_a_starting_voter() {
    let starting = [Udp(C, A), Udp(C, B)];
    let cases: [(&[Defect], _); 5] = [
        (&[], None),
        (&[Disk(A)], None),
        (&[Tcp(A, C)], Some(B)),
        (&[Tcp(A, C), Disk(A)], Some(B)),
        (&[Tcp(A, C), Tcp(B, C)], None),
    ];
    for (cut, next_leader) in cases {
        let leader = Judges::new(false).run(ROUNDS, &[&starting, cut].concat()).remove(&A).unwrap();
        assert_eq!((leader.next_leader, leader.faulty.len()), (next_leader, 0), "{cut:?}");
    }
}

#[test]
fn node_that_is_connected_but_not_heard_has_faulty_links() {
    for (defects, expected) in [(&[][..], Some(&Symptoms::UDP_IN)), (&[Tcp(A, C)], None)] {
        let leader =
            Judges::new(false).run(ROUNDS, &[&[Udp(C, A), Udp(C, B)], defects].concat()).remove(&A).unwrap();
        assert_eq!(leader.lasting.get(&C), expected, "{defects:?}");
    }
}

#[test]
fn loss_that_is_no_fault_is_reported_unless_it_is_slight() {
    for (one_in, expected) in [(20, Some(&Symptoms::MORE_LOSS_IN)), (31, None)] {
        let leader = Judges::new(false).run(4 * ROUNDS, &[Loss(C, A, one_in)]).remove(&A).unwrap();
        assert_eq!((leader.lasting.get(&C), leader.faulty.len()), (expected, 0), "{one_in}");
    }
}

#[test]
fn loss_of_large_probes_ends_only_once_many_have_arrived() {
    let mut judges = Judges::new(false);
    judges.run(ROUNDS, &[Large(C, A)]);
    judges.run(2, &[]);
    let mut is_faulty = |defects| judges.run(2 * ROUNDS, defects)[&A].lasting.contains_key(&C);
    assert_eq!([is_faulty(&[Paced(C, A)]), is_faulty(&[])], [true, false]);
}

#[test]
fn promotion_needs_links_to_the_leader_and_its_working_voters() {
    for (defects, blocked) in [
        (&[][..], None),
        (&[Udp(C, A)], Some((A, Symptoms::UDP_OUT))),
        (&[Tcp(B, C)], Some((B, Symptoms::TCP_IN))),
        (&[Tcp(B, C), Tcp(B, A)], None),
        (&[Large(B, C), Large(B, A)], None),
        (&[Old(A), Udp(C, A)], Some((A, Symptoms::UDP_OUT))),
    ] {
        let judgement = Judges::new(false).run(ROUNDS, defects).remove(&C).unwrap();
        assert_eq!((judgement.blocked, judgement.is_connected), (blocked, blocked.is_none()), "{defects:?}");
    }
}

#[test]
fn takeover_is_awaited_but_not_for_long() {
    let mut judges = Judges::new(false);
    let mut awaits = |rounds| judges.run(rounds, &[Tcp(B, C), Tcp(B, A), Serving(B)])[&A].awaits_takeover;
    assert_eq!([PROOF_ROUNDS, 2 * PROOF_ROUNDS].map(&mut awaits), [true, false]);
}

#[test]
fn new_link_is_proven_early_without_loss_late_with_some_and_never_with_much() {
    for (defects, expected) in [
        (&[][..], [false, true, true]),
        (&[Loss(C, A, 20)], [false, false, true]),
        (&[Loss(C, A, 3)], [false; 3]),
        (&[Loss(A, C, 3)], [false; 3]),
    ] {
        let mut judges = Judges::starting(false);
        let mut is_ever_proven =
            |rounds| (0..rounds).filter(|_| judges.step(defects)[&C].is_connected).count() > 0;
        assert_eq!([15, 15, 2 * ROUNDS].map(&mut is_ever_proven), expected, "{defects:?}");
    }
}
