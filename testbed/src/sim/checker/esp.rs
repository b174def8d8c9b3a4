//! ESP packets to clients: numbers, IVs, blocks, epochs, and silence after a delete.

use std::collections::HashMap;
use std::net::IpAddr;

use ipsec::record::{Block, ChildRecord, IkeRecord};
use ipsec::types::{Epoch, Segment};
use raft::state::{Cause, NodeId, Outcome, State, Touched};

use super::history::Position;
use super::{Invariant, Judge, name_of};
use crate::client::place_of;
use crate::profile::steps;

/// How long after the apply of a delete its owner may need to tell the worker: actors run within two steps.
const TOLD_WITHIN_MS: u64 = 20;

/// A child as clients see it: the SPI that they chose, and who they are.
type Key = (u32, Option<u8>);

#[derive(Default)]
pub struct Book {
    children: HashMap<Key, Child>,
    /// The content of each number and of each IV.
    numbers: HashMap<(Key, u32), u64>,
    ivs: HashMap<(Key, u64), u64>,
    /// How far each node had applied the log, and since when.
    applied: HashMap<NodeId, Vec<(Position, u64)>>,
    last: Option<(Key, Vec<u8>)>,
}

struct Child {
    segment: Segment,
    blocks: Vec<Block>,
    /// Where it was deleted.
    ended: Option<Position>,
    /// The branch whose discontinuity made it stale. No block that is granted from there on may be used.
    retired: Option<Position>,
}

impl Judge {
    /// Takes in the blocks of an entry, and which children it has ended.
    pub(super) fn blocks(&mut self, before: &State, outcome: &Outcome) {
        let state = self.current.state.clone();
        let mut changed: Vec<_> = Vec::new();
        for touched in &outcome.touched {
            match *touched {
                Touched::Segment(segment) => {
                    changed.extend(state.records_of(segment).cloned());
                    let (old, new) = (before.segment(segment), state.segment(segment));
                    let by_failure =
                        matches!(new.cause, Cause::NodeSilent | Cause::Restarted | Cause::ActorFailed);
                    if old.epoch < new.epoch && by_failure {
                        self.takeovers += 1;
                        self.inner.taken_over(self.now, self.whole_at);
                    }
                }
                Touched::Ike(spi) => {
                    changed.extend(state.record(spi).cloned());
                    let gone = before.record(spi).into_iter().flat_map(|record| {
                        record
                            .children
                            .iter()
                            .map(|child| (key(record, child), child.spi_in))
                            .collect::<Vec<_>>()
                    });
                    for (key, _) in gone.filter(|(_, spi_in)| state.find_child(*spi_in).is_none()) {
                        if let Some(child) = self.esp.children.get_mut(&key) {
                            child.ended = Some(self.history.current(outcome.index));
                        }
                    }
                }
                _ => {}
            }
        }
        for record in changed {
            for child in &record.children {
                self.block(key(&record, child), child);
            }
        }
    }

    fn block(&mut self, key: Key, child: &ChildRecord) {
        let fresh =
            || Child { segment: child.spi_in.segment(), blocks: Vec::new(), ended: None, retired: None };
        let known = self.esp.children.entry(key).or_insert_with(fresh);
        let block = child.block;
        if known.retired.is_none()
            && known.blocks.last() != Some(&block)
            && block.first <= block.last
            && !grant(&mut known.blocks, block)
        {
            self.object(Invariant::I2, format!("child {:08x}: {block:?} was granted before in part", key.0));
        }
    }

    /// The current branch begins: all children so far are stale in it.
    pub(super) fn retire_children(&mut self) {
        let here = self.history.current(0);
        for child in self.esp.children.values_mut() {
            child.retired.get_or_insert(here);
        }
    }

    /// `node` has applied the log up to `state`.
    pub fn has_applied(&mut self, node: NodeId, state: &State) {
        let position = self.history.position(state);
        let known = self.esp.applied.entry(node).or_default();
        if known.last().is_none_or(|(last, _)| *last != position) {
            known.push((position, self.now));
        }
    }

    pub(super) fn position_of(&self, node: NodeId) -> Position {
        self.esp
            .applied
            .get(&node)
            .and_then(|known| known.last())
            .map_or_else(Position::default, |last| last.0)
    }

    /// An ESP packet leaves for a client.
    pub(super) fn esp(&mut self, node: NodeId, to: IpAddr, packet: &[u8]) {
        let word =
            |at: usize| packet[at..at + 4].iter().fold(0, |word: u32, octet| word << 8 | u32::from(*octet));
        let (mut spi, mut number) = (word(0), word(4));
        let iv = u64::from(word(8)) << 32 | u64::from(word(12));
        let epoch = Epoch((iv >> 40) as u32);
        let content = name_of(packet);
        if self.is_planted(Invariant::I1)
            && let Some(((last, there), octets)) = &self.esp.last
            && *there == place_of(to)
        {
            // The number of the packet before, with the content of this one.
            spi = *last;
            number = octets[4..8].iter().fold(0, |word, octet| word << 8 | u32::from(*octet));
        }
        if self.is_planted(Invariant::I2) {
            number += 1 << 30;
        }
        let key = (spi, place_of(to));
        if self.esp.numbers.insert((key, number), content).is_some_and(|before| before != content) {
            self.object(
                Invariant::I1,
                format!("node {node}, child {spi:08x}: number {number} with another content"),
            );
        }
        if self.esp.ivs.insert((key, iv), content).is_some_and(|before| before != content) {
            self.object(
                Invariant::I1,
                format!("node {node}, child {spi:08x}: IV {iv:016x} with another content"),
            );
        }
        self.esp.last = Some((key, packet.to_vec()));
        let Some(child) = self.esp.children.get(&key) else {
            return self.object(
                Invariant::I2,
                format!("node {node}: a packet for child {spi:08x}, which was never committed"),
            );
        };
        let number = u64::from(number);
        let granted =
            |block: &Block| block.epoch == epoch && (block.first.0..=block.last.0).contains(&number);
        let (is_granted, &Child { segment, ended, retired, .. }) = (child.blocks.iter().any(granted), child);
        if !is_granted {
            self.object(
                Invariant::I2,
                format!("node {node}, child {spi:08x}: number {number} is in no block of epoch {epoch}"),
            );
        }
        self.owner(node, segment, epoch);
        let ended = if self.is_planted(Invariant::I5) { ended.or(Some(Position::default())) } else { ended };
        if ended.is_some_and(|position| self.knows_of(node, position)) {
            self.object(
                Invariant::I5,
                format!("node {node} sends on child {spi:08x}, which it knows to be deleted"),
            );
        }
        if retired.is_some_and(|position| self.knows_of(node, position)) {
            self.object(
                Invariant::I2,
                format!("node {node} sends on child {spi:08x}, which it knows to be stale"),
            );
        }
    }

    pub(super) fn knows_of(&self, node: NodeId, position: Position) -> bool {
        let applied = self.esp.applied.get(&node).into_iter().flatten();
        let since = applied.filter(|(applied, _)| *applied >= position).map(|(_, at)| *at).min();
        since.is_some_and(|since| self.now >= since + TOLD_WITHIN_MS.max(steps(2)))
    }

    /// Who writes for a segment must be whom the newest epoch names.
    fn owner(&mut self, node: NodeId, segment: Segment, epoch: Epoch) {
        let grant = self.current.state.segment(segment);
        let node = if self.is_planted(Invariant::I6) { NodeId(node.0 + 1_000_000) } else { node };
        if grant.epoch != epoch || grant.owner.is_none_or(|owner| owner.node != node) {
            let owner = grant.owner.map(|owner| owner.node);
            let what = format!(
                "node {node} writes for segment {segment} in epoch {epoch}; it is {owner:?}'s in {}",
                grant.epoch
            );
            self.object(Invariant::I6, what);
        }
    }
}

fn key(record: &IkeRecord, child: &ChildRecord) -> Key {
    (child.spi_out.0, place_of(record.path.peer.ip()))
}

/// Adds a block. False: some of its numbers were granted before. Within an epoch the same block comes again, and longer.
fn grant(blocks: &mut Vec<Block>, block: Block) -> bool {
    let begun = blocks.iter().position(|old| (old.epoch, old.first) == (block.epoch, block.first));
    let fresh = begun.map_or(block.first.0, |place| blocks.remove(place).last.0 + 1);
    let is_new = blocks.iter().all(|old| block.last < old.first || old.last.0 < fresh);
    blocks.push(block);
    is_new
}

#[cfg(test)]
mod tests {
    use ipsec::types::EspSeq;

    use super::*;

    #[test]
    fn a_block_may_grow_within_its_epoch_and_is_never_granted_twice() {
        let block =
            |epoch, first, last| Block { epoch: Epoch(epoch), first: EspSeq(first), last: EspSeq(last) };
        let mut blocks = Vec::new();
        for (next, is_new) in [
            (block(1, 1, 10), true),
            (block(1, 1, 30), true),
            (block(2, 31, 40), true),
            (block(2, 31, 50), true),
            (block(3, 45, 60), false),
            (block(1, 1, 35), false),
        ] {
            assert_eq!(grant(&mut blocks, next), is_new, "{next:?}");
        }
    }
}
