//! Checks ESP packets to clients: sequence numbers, IVs, blocks, epochs, and that nothing is sent after a delete.

use std::collections::HashMap;
use std::net::IpAddr;

use ipsec::record::{Block, ChildRecord, IkeRecord};
use ipsec::types::{Epoch, Segment};
use raft::state::{Cause, NodeId, Outcome, State, Touched};

use super::history::Position;
use super::{Checker, Invariant, fingerprint};
use crate::client::client_index;
use crate::profile::steps;

/// Time allowed from applying a delete until the owner has updated its worker. Actors run within two steps.
const WORKER_UPDATE_MS: u64 = 20;

/// A Child SA as clients see it: the SPI that the client chose, and the client's index.
type Key = (u32, Option<u8>);

#[derive(Default)]
pub struct EspState {
    children: HashMap<Key, Child>,
    /// The packet hash for each sequence number and each IV.
    numbers: HashMap<(Key, u32), u64>,
    ivs: HashMap<(Key, u64), u64>,
    /// The log positions that each node has applied, with the time of each.
    applied: HashMap<NodeId, Vec<(Position, u64)>>,
    last: Option<(Key, Vec<u8>)>,
    /// The owner of each epoch, with own addresses.
    owners: HashMap<(Segment, Epoch), NodeId>,
}

struct Child {
    segment: Segment,
    blocks: Vec<Block>,
    /// The position at which it was deleted.
    ended: Option<Position>,
    /// The branch whose discontinuity made it stale. No block that is granted from there on may be used.
    retired: Option<Position>,
}

impl Checker {
    /// Records the blocks that an entry grants and the Child SAs that it deletes.
    pub(super) fn track_blocks(&mut self, before: &State, outcome: &Outcome) {
        let state = self.current.state.clone();
        let mut changed: Vec<_> = Vec::new();
        for touched in &outcome.touched {
            match *touched {
                Touched::Segment(segment) => {
                    changed.extend(state.records_of(segment).cloned());
                    let (old, new) = (before.segment(segment), state.segment(segment));
                    if let Some(owner) = new.owner.filter(|_| self.own_addresses) {
                        self.esp.owners.insert((segment, new.epoch), owner.node);
                    }
                    let by_failure =
                        matches!(new.cause, Cause::NodeSilent | Cause::Restarted | Cause::ActorFailed);
                    if old.epoch < new.epoch && by_failure {
                        self.takeovers += 1;
                        self.inner.record_takeover(self.now, self.healthy_at);
                    }
                }
                Touched::Ike(spi) | Touched::Blocks(spi) => {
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
                self.track_block(key(&record, child), child);
            }
        }
    }

    fn track_block(&mut self, key: Key, child: &ChildRecord) {
        let fresh =
            || Child { segment: child.spi_in.segment(), blocks: Vec::new(), ended: None, retired: None };
        let known = self.esp.children.entry(key).or_insert_with(fresh);
        let block = child.block;
        if known.retired.is_none()
            && known.blocks.last() != Some(&block)
            && block.first <= block.last
            && !grant(&mut known.blocks, block)
        {
            self.report(
                Invariant::I2,
                format!("Child SA {:08x}: {block:?} overlaps an earlier grant", key.0),
            );
        }
    }

    /// Marks all existing Child SAs as stale from the start of the current branch.
    pub(super) fn retire_children(&mut self) {
        let here = self.history.current(0);
        for child in self.esp.children.values_mut() {
            child.retired.get_or_insert(here);
        }
    }

    /// Records that `node` has applied the log up to `state`.
    pub fn record_applied(&mut self, node: NodeId, state: &State) {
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

    /// Checks an ESP packet sent to a client.
    pub(super) fn check_esp(&mut self, node: NodeId, to: IpAddr, packet: &[u8]) {
        let word =
            |at: usize| packet[at..at + 4].iter().fold(0, |word: u32, octet| word << 8 | u32::from(*octet));
        let (mut spi, mut number) = (word(0), word(4));
        let iv = u64::from(word(8)) << 32 | u64::from(word(12));
        let epoch = Epoch((iv >> 40) as u32);
        let content = fingerprint(packet);
        if self.is_injected(Invariant::I1)
            && let Some(((last, there), octets)) = &self.esp.last
            && *there == client_index(to)
        {
            // Reuse the previous packet's sequence number with this packet's content.
            spi = *last;
            number = octets[4..8].iter().fold(0, |word, octet| word << 8 | u32::from(*octet));
        }
        if self.is_injected(Invariant::I2) {
            number += 1 << 30;
        }
        let key = (spi, client_index(to));
        if self.esp.numbers.insert((key, number), content).is_some_and(|before| before != content) {
            self.report(
                Invariant::I1,
                format!("node {node}, Child SA {spi:08x}: number {number} reused with different content"),
            );
        }
        if self.esp.ivs.insert((key, iv), content).is_some_and(|before| before != content) {
            self.report(
                Invariant::I1,
                format!("node {node}, Child SA {spi:08x}: IV {iv:016x} reused with different content"),
            );
        }
        self.esp.last = Some((key, packet.to_vec()));
        let Some(child) = self.esp.children.get(&key) else {
            return self.report(
                Invariant::I2,
                format!("node {node}: a packet for Child SA {spi:08x}, which was never committed"),
            );
        };
        let number = u64::from(number);
        let granted =
            |block: &Block| block.epoch == epoch && (block.first.0..=block.last.0).contains(&number);
        let (is_granted, &Child { segment, ended, retired, .. }) = (child.blocks.iter().any(granted), child);
        if !is_granted {
            self.report(
                Invariant::I2,
                format!("node {node}, Child SA {spi:08x}: number {number} is in no block of epoch {epoch}"),
            );
        }
        // A relayed packet is in transit, and the time at which its owner sent it is unknown.
        if self.esp.owners.get(&(segment, epoch)).is_some_and(|owner| *owner != node) {
            return;
        }
        self.check_owner(node, segment, epoch);
        let ended = if self.is_injected(Invariant::I5) { ended.or(Some(Position::default())) } else { ended };
        if ended.is_some_and(|position| self.has_acted_on(node, position)) {
            self.report(
                Invariant::I5,
                format!("node {node} sends on Child SA {spi:08x} after applying its deletion"),
            );
        }
        if retired.is_some_and(|position| self.has_acted_on(node, position)) {
            self.report(
                Invariant::I2,
                format!("node {node} sends on Child SA {spi:08x} after learning that it is stale"),
            );
        }
    }

    pub(super) fn has_acted_on(&self, node: NodeId, position: Position) -> bool {
        let applied = self.esp.applied.get(&node).into_iter().flatten();
        let since = applied.filter(|(applied, _)| *applied >= position).map(|(_, at)| *at).min();
        since.is_some_and(|since| self.now >= since + WORKER_UPDATE_MS.max(steps(2)))
    }

    /// Checks that the sender is the segment's owner in the newest epoch.
    fn check_owner(&mut self, node: NodeId, segment: Segment, epoch: Epoch) {
        let grant = self.current.state.segment(segment);
        let node = if self.is_injected(Invariant::I6) { NodeId(node.0 + 1_000_000) } else { node };
        if grant.epoch != epoch || grant.owner.is_none_or(|owner| owner.node != node) {
            let owner = grant.owner.map(|owner| owner.node);
            let what = format!(
                "node {node} writes for segment {segment} in epoch {epoch}; the owner is {owner:?} in epoch {}",
                grant.epoch
            );
            self.report(Invariant::I6, what);
        }
    }
}

fn key(record: &IkeRecord, child: &ChildRecord) -> Key {
    (child.spi_out.0, client_index(record.path.peer.ip()))
}

/// Adds a block. Returns false if some of its numbers were granted before. Within an epoch, a block may be extended.
fn grant(blocks: &mut Vec<Block>, block: Block) -> bool {
    let existing = blocks.iter().position(|old| (old.epoch, old.first) == (block.epoch, block.first));
    let fresh = existing.map_or(block.first.0, |index| blocks.remove(index).last.0 + 1);
    let is_new = blocks.iter().all(|old| block.last < old.first || old.last.0 < fresh);
    blocks.push(block);
    is_new
}

#[cfg(test)]
mod tests {
    use ipsec::types::EspSeq;

    use super::*;

    #[test]
    fn grant_allows_extension_and_detects_overlap() {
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
