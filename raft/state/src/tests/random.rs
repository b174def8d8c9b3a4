//! Random histories: for any commands, replicas agree, invariants hold, and each sequence number is granted once.
//!
//! A history is a list of small numbers, each interpreted as a command for the current state. Most commands are valid;
//! the rest are stale, from the wrong owner, or malformed. `World` checks every step on two replicas.

use std::collections::BTreeMap;

use ipsec::record::{Claimed, CloseReason, Outstanding, Purpose};
use proptest::prelude::*;

use super::*;

/// Selectors for the action, the target SA and the variant.
type Pick = (u8, u8, u8);

const SEGMENTS: [Segment; 3] = [Segment(0), SEG, Segment(255)];

/// A `World` and every sequence number that was ever granted.
#[derive(Default)]
struct History {
    world: World,
    nodes: Vec<NodeId>,
    next_run: u64,
    next_spi: u32,
    /// The range granted to each Child SA in each epoch.
    granted: BTreeMap<ChildSpi, BTreeMap<Epoch, (u64, u64)>>,
    /// For each Child SA with `replay = "strict"`, the highest number that each epoch may accept.
    claimed: BTreeMap<ChildSpi, BTreeMap<Epoch, EspSeq>>,
    /// SPIs of deleted IKE SAs.
    ended: Vec<Spi>,
}

/// Returns a Child SA that has strict replay protection if its SPI is even.
fn maybe_strict(spi_in: ChildSpi) -> ChildRecord {
    let claimed = spi_in.0.is_multiple_of(2).then_some(Claimed::FIRST);
    ChildRecord { claimed, ..a_child(spi_in) }
}

impl History {
    fn new() -> History {
        let (world, b) = World::with_b();
        History { world, nodes: vec![A, b], next_run: 0x1000, next_spi: 1, ..History::default() }
    }

    fn step(&mut self, (action, target, variant): Pick) {
        let command = self.command(action, target, variant);
        let alive: Vec<Spi> = self.world.state.records().map(|record| record.spi).collect();
        self.world.apply(command);
        let gone = |spi: &Spi| self.world.state.record(*spi).is_none();
        self.ended.extend(alive.into_iter().filter(gone));
        for spi in &self.ended {
            assert!(self.world.state.record(*spi).is_none(), "a deleted SA stays deleted (I5)");
        }
        self.check_blocks();
        self.check_claims();
    }

    /// Checks that the blocks of a Child SA never overlap between epochs and grow only at their end (I1, I2).
    fn check_blocks(&mut self) {
        for child in self.world.state.records().flat_map(|record| &record.children) {
            if child.block.first > child.block.last {
                continue;
            }
            let block = (child.block.first.0, child.block.last.0);
            let epochs = self.granted.entry(child.spi_in).or_default();
            if let Some((_, &(_, last))) = epochs.range(..child.block.epoch).next_back() {
                assert!(block.0 > last, "an epoch never gets numbers of an older one");
            }
            let later = epochs.range(child.block.epoch..).map(|(epoch, _)| *epoch).next_back();
            assert!(later.is_none_or(|epoch| epoch == child.block.epoch), "epochs never decrease");
            let noted = epochs.entry(child.block.epoch).or_insert(block);
            assert!(noted.0 == block.0 && noted.1 <= block.1, "a block only grows");
            *noted = block;
        }
    }

    /// Checks that no two epochs may accept the same sequence number (I7).
    fn check_claims(&mut self) {
        for child in self.world.state.records().flat_map(|record| &record.children) {
            let Some(Claimed { floor, ceiling }) = child.claimed else { continue };
            let epochs = self.claimed.entry(child.spi_in).or_default();
            if let Some((_, &older)) = epochs.range(..child.block.epoch).next_back() {
                assert!(floor >= older, "an epoch starts above the numbers that an older one could accept");
            }
            let noted = epochs.entry(child.block.epoch).or_insert(ceiling);
            assert!(ceiling >= *noted, "a claim never decreases");
            *noted = ceiling;
        }
    }

    fn command(&mut self, action: u8, target: u8, variant: u8) -> Command {
        let segment = SEGMENTS[usize::from(target) % SEGMENTS.len()];
        let node = self.nodes[usize::from(target) % self.nodes.len()];
        let records: Vec<Spi> = self.world.state.records().map(|record| record.spi).collect();
        let chosen = records.get(usize::from(target) % records.len().max(1)).copied();
        match (action % 22, chosen) {
            (0, _) => {
                let run = self.fresh_run(variant);
                self.world.start(node, run)
            }
            (1 | 2, _) => self.assign(segment, node, variant),
            (3, _) => {
                let segments = vec![(segment, self.world.state.segment(segment).epoch)];
                Command::SetStandby(SetStandby { segments, standby: (variant > 16).then_some(node) })
            }
            (4, _) if variant < 64 => Command::RemoveMember { node },
            (4, _) => self.join(node, variant),
            (5, _) => {
                let revision = self.world.state.configuration().map_or(0, |it| it.revision);
                configure(revision + u64::from(variant < 32), "version = 1")
            }
            (6, _) => rotate(self.world.state.cookies().version, variant),
            (7, _) if variant < 96 => Command::SetClusterVersion(variant.into()),
            (7, _) if variant < 176 => {
                let all = [Draining::No, Draining::UntilStart, Draining::UntilUndrain];
                Command::SetDraining { node, draining: all[usize::from(variant) % 3] }
            }
            (7, _) => {
                let generation =
                    self.world.state.members().get(node).map_or(0, |member| member.fence_generation);
                Command::Unfence(Unfence { node, fence_generation: generation + u64::from(variant < 192) })
            }
            (20, _) => {
                let suffrage = if variant < 128 { Suffrage::Learner } else { Suffrage::Voter };
                Command::SetSuffrage { node, suffrage }
            }
            (21, _) => {
                let it = TokenUse { id: TokenId((variant % 4).into()), proof: TokenProof([variant % 8; 32]) };
                token(it, Suffrage::Learner, u32::from(target % 3), (variant / 16).into())
            }
            (8..=11, _) | (_, None) => self.establish(segment, target, variant),
            (12, Some(spi)) => self.sa(spi, variant, vec![Step::Remove { why: CloseReason::PeerDeleted }]),
            (13, Some(spi)) => {
                let child = maybe_strict(self.fresh_child(spi.segment(), variant));
                self.sa(spi, variant, vec![Step::AddChild(Box::new(child))])
            }
            (14, Some(spi)) => {
                let record = self.world.state.record(spi).expect("chosen");
                let spi_in = record.children.first().map_or(ChildSpi(300), |child| child.spi_in);
                self.sa(spi, variant, vec![Step::RemoveChild { spi_in, why: CloseReason::Rekeyed }])
            }
            (15, Some(spi)) => {
                let new_spi = self.fresh_spi(spi.segment());
                let mut record = record(new_spi, "p", &[]);
                record.peer_id = self.world.state.record(spi).expect("chosen").peer_id.clone();
                self.sa(spi, variant, vec![Step::AddIke(Box::new(record)), Step::Inherit { by: new_spi }])
            }
            (16, Some(spi)) => {
                let record = self.world.state.record(spi).expect("chosen");
                let message_id = record.next_request;
                let ours = Outstanding { message_id, octets: vec![variant], purpose: Purpose::Liveness };
                let expected = MessageId(record.expected.0 + u32::from(variant < 16));
                let steps = vec![
                    Step::Responded { message_id: expected, octets: vec![variant; 40] },
                    Step::Requested(Box::new(ours)),
                ];
                self.sa(spi, variant, steps)
            }
            (_, Some(spi)) => self.reserve(spi, variant),
        }
    }

    /// Returns a join of a new node, a replacement of `node`, or a repeated join.
    fn join(&mut self, node: NodeId, variant: u8) -> Command {
        let fresh = format!("n{}", self.world.index);
        let named = self.world.state.members().get(node).map(|member| member.name.clone());
        let (name, replaces) = match variant % 4 {
            0 => (named.unwrap_or(fresh), Some(node)),
            1 => (named.unwrap_or(fresh), None),
            _ => (fresh, None),
        };
        let foreign = TokenUse { id: TokenId((variant % 4).into()), proof: TokenProof([variant % 8; 32]) };
        let token = if variant > 200 { foreign } else { OPEN };
        let key =
            if variant.is_multiple_of(8) { key(&format!("{name} {}", self.world.index)) } else { key(&name) };
        self.nodes.push(NodeId(self.world.index + 1));
        Command::AddMember(AddMember {
            key,
            replaces,
            at: Millis((variant / 32).into()),
            ..add_with(&name, token)
        })
    }

    fn assign(&self, segment: Segment, node: NodeId, variant: u8) -> Command {
        let running = self.world.state.members().get(node).map_or(RUN_B, |member| member.incarnation);
        let segments = SEGMENTS
            .into_iter()
            .filter(|&it| variant > 128 || it == segment)
            .map(|it| (it, Epoch(self.world.state.segment(it).epoch.0 + u32::from(variant < 16))))
            .collect();
        let standby = self.nodes.get(usize::from(variant) % 3).copied();
        let cause = Cause::NodeSilent;
        Command::Assign(Assign { standby, cause, at: Millis(9), ..assignment(segments, node, running) })
    }

    fn establish(&mut self, segment: Segment, target: u8, variant: u8) -> Command {
        let spi = self.fresh_spi(segment);
        let address = format!("10.99.0.{}", target % 8);
        let mut steps = Vec::new();
        if variant > 100
            && let Some(holder) = self.world.state.leases().holder(ip(&address))
        {
            steps.push(Step::Supersede { spi: holder, silently: variant > 200 });
        }
        let mut record = record(spi, &format!("peer{}", target % 8), &[&address]);
        record.children = vec![maybe_strict(self.fresh_child(segment, variant))];
        steps.push(Step::Establish(Box::new(record)));
        self.sa(spi, variant, steps)
    }

    fn reserve(&self, spi: Spi, variant: u8) -> Command {
        let record = self.world.state.record(spi).expect("chosen");
        let count = if variant > 250 { u64::MAX } else { u64::from(variant) * 1_000_000 };
        let wanted =
            |child: &ChildRecord| BlockRequest { ike: spi, child: child.spi_in, count, upto: EspSeq(count) };
        let children = record.children.iter().map(wanted).collect();
        Command::Reserve(Reserve { guard: self.some_guard(spi.segment(), variant), children })
    }

    fn sa(&self, spi: Spi, variant: u8, steps: Vec<Step>) -> Command {
        let revision = self.world.state.record(spi).map_or(Revision(0), |record| record.revision);
        let revision = Revision(revision.0 + u64::from(variant % 16 == 1));
        let guard = self.some_guard(spi.segment(), variant);
        Command::Sa(Change { guard, spi, revision, at: Millis(9), steps })
    }

    /// Returns a guard that is usually valid.
    fn some_guard(&self, segment: Segment, variant: u8) -> Guard {
        let mut guard = self.world.guard(segment);
        match variant % 32 {
            2 => guard.epoch.0 -= 1,
            3 => guard.incarnation = RUN_B,
            4 => guard.segment.0 ^= 1,
            _ => {}
        }
        guard
    }

    fn fresh_run(&mut self, variant: u8) -> Incarnation {
        self.next_run += 1;
        if variant < 8 { RUN_A } else { Incarnation(self.next_run) }
    }

    fn fresh_spi(&mut self, segment: Segment) -> Spi {
        self.next_spi += 1;
        spi(segment, self.next_spi.into())
    }

    /// Returns an unused SPI, or occasionally one that is in use.
    fn fresh_child(&mut self, segment: Segment, variant: u8) -> ChildSpi {
        self.next_spi += 1;
        let used = self.world.state.records_of(segment).flat_map(|record| &record.children).next();
        match used {
            Some(child) if variant % 16 == 5 => child.spi_in,
            _ => child_spi(segment, self.next_spi),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn histories(picks in proptest::collection::vec(any::<Pick>(), 1..160)) {
        let mut history = History::new();
        let mut running = RunningDigest::default();
        let mut digests = |state: &State| {
            let mut state = state.clone();
            state.cluster.as_mut().unwrap().version = LATEST_VERSION;
            (state.digest(), running.follow(&state), RunningDigest::default().follow(&state))
        };
        let mut before = digests(&history.world.state);
        for pick in picks {
            history.step(pick);
            let now = digests(&history.world.state);
            prop_assert_eq!(now.1, now.2, "the running digest does not depend on earlier states");
            prop_assert_eq!(now.0 == before.0, now.1 == before.1, "both digests change together");
            before = now;
        }
        let state = &history.world.state;
        let mut again = through_snapshot(state);
        prop_assert_eq!(again.digest(), state.digest());
        prop_assert_eq!(again.applied(), state.applied());
        // The restored replica behaves like the others.
        let index = state.applied() + 1;
        let mut original = state.clone();
        for (n, command) in [start_after(RUN_A, A, Incarnation(0xffff)), configure(0, "x"), rotate(0, 1)].iter().enumerate() {
            let index = index + n as u64;
            prop_assert_eq!(again.apply(index, command), original.apply(index, command));
        }
        prop_assert_eq!(again.digest(), original.digest());
    }

    /// No input makes a decoder panic, and only canonical encodings are accepted.
    #[test]
    fn any_octets(octets in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut with_format = vec![1];
        with_format.extend_from_slice(&octets);
        for octets in [&octets, &with_format] {
            if let Ok(command) = Command::decode(octets) {
                prop_assert_eq!(&command.encode(), octets);
            }
            let _ = SnapshotDecoder::default().push(octets);
            let _ = State::decode_snapshot(&mut octets.as_slice());
        }
    }
}

/// A snapshot is rejected wherever it is modified or truncated.
#[test]
fn corrupt_snapshots_are_rejected() {
    let mut world = World::new();
    world.establish(spi(SEG, 1), child_spi(SEG, 1), "alice", &["10.99.0.1"]);
    world.apply_ok(configure(0, "version = 1"));
    world.apply_ok(rotate(0, 1));
    let octets = encoded_snapshot(&world.state);
    assert_eq!(State::decode_snapshot(&mut octets.as_slice()).unwrap().digest(), world.state.digest());
    // The digest excludes the applied index; the store's checksum covers it.
    let header = 4 + usize::from(octets[3]);
    for at in (header..octets.len()).step_by(7).chain(octets.len() - 40..octets.len()) {
        let mut damaged = octets.clone();
        damaged[at] ^= 0x41;
        assert!(State::decode_snapshot(&mut damaged.as_slice()).is_err(), "byte {at}");
    }
    for len in (0..octets.len()).step_by(97).chain(octets.len() - 50..octets.len()) {
        assert!(State::decode_snapshot(&mut &octets[..len]).is_err(), "cut at {len}");
    }
    let records: Vec<Vec<u8>> = world.state.snapshot().collect();
    let mut decoder = SnapshotDecoder::default();
    assert!(decoder.push(&records[1]).is_err(), "the header comes first");
    records.iter().try_for_each(|record| decoder.push(record)).expect("the complete snapshot decodes");
    assert!(decoder.is_complete());
    for record in &records {
        assert!(decoder.push(record).is_err(), "nothing follows the end");
    }
    // A record left out.
    for left_out in 0..records.len() {
        let mut decoder = SnapshotDecoder::default();
        let kept = records.iter().enumerate().filter(|(n, _)| *n != left_out);
        let pushed: Result<(), SnapshotError> =
            kept.map(|(_, record)| record).try_for_each(|record| decoder.push(record));
        assert!(pushed.is_err() || decoder.finish().is_err(), "record {left_out}");
    }
}
