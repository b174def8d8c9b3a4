//! A bounded packet queue that serves hashed buckets in turn, and a newly active bucket first (RFC 8290, 4, without CoDel).
//!
//! Packets are stored in linked cells of one allocation. Order is preserved within a bucket.
//!
//! A long queue absorbs bursts, but does not fit the CPU's cache, which costs a seventh of a worker's time. It is of no
//! use to a sender that ignores losses, so such a bucket is kept short until it has become empty.

use std::collections::VecDeque;

const BUCKETS: usize = 1_024;

/// Two cells hold a packet of Ethernet size.
const CELL_LEN: usize = 768;
const CELLS_MAX: usize = 20_480;

/// A bucket holds at most this multiple of the free cells, so a long one leaves room for the others.
const SHARE_OF_FREE: usize = 4;

/// A bucket's excess rises by this for each refused cell, and falls by one for each accepted one. TCP loses far less.
const EXCESS_PER_REFUSED: usize = 16;

/// The excess from which a bucket counts as flooded, and the cells that it may then hold: a little more than four turns.
const FLOODED_FROM: usize = EXCESS_PER_REFUSED * CELLS_MAX;
const FLOODED_CELLS_MAX: usize = 400;

/// The bytes of a bucket's turn: enough for one super-packet, or one segmented send.
pub(super) const TURN_LEN: usize = 62_000;

/// Short packets count as this long, because most of a packet's cost does not depend on its length.
const CHARGE_MIN: usize = TURN_LEN.div_ceil(64);

/// Returns the part of a turn that a packet of `len` bytes uses.
pub(super) fn charge(len: usize) -> usize {
    len.max(CHARGE_MIN)
}

/// Packets, each with metadata `M`.
pub(super) struct FairQueue<M> {
    cells: Vec<Cell<M>>,
    free: Vec<usize>,
    buckets: Vec<Bucket>,
    /// The buckets in their first turn, and the other active ones.
    new: VecDeque<usize>,
    old: VecDeque<usize>,
    packets: usize,
}

struct Cell<M> {
    meta: M,
    /// The length of the whole packet.
    len: usize,
    next: usize,
    bytes: [u8; CELL_LEN],
}

#[derive(Clone, Copy, Default)]
struct Bucket {
    first: usize,
    last: usize,
    cells: usize,
    /// The part of its turn that the bucket has used.
    used: usize,
    /// See `EXCESS_PER_REFUSED`.
    excess: usize,
    is_listed: bool,
}

impl<M: Copy> FairQueue<M> {
    /// Reserves all memory, which becomes resident only when it is used.
    pub fn new() -> FairQueue<M> {
        FairQueue {
            cells: Vec::with_capacity(CELLS_MAX),
            free: Vec::with_capacity(CELLS_MAX),
            buckets: vec![Bucket::default(); BUCKETS],
            new: VecDeque::with_capacity(BUCKETS),
            old: VecDeque::with_capacity(BUCKETS),
            packets: 0,
        }
    }

    /// Returns the number of packets.
    pub fn len(&self) -> usize {
        self.packets
    }

    /// Copies a packet into the bucket of `key`. Returns false if the packet is empty or exceeds the bucket's share.
    pub fn push(&mut self, key: usize, meta: M, packet: &[u8]) -> bool {
        let (bucket, len) = (&mut self.buckets[key % BUCKETS], packet.len());
        let cells = len.div_ceil(CELL_LEN);
        let left = (CELLS_MAX - self.cells.len() + self.free.len()).checked_sub(cells);
        let is_flooded = bucket.excess >= FLOODED_FROM && bucket.cells >= FLOODED_CELLS_MAX;
        if len == 0 || is_flooded || left.is_none_or(|left| bucket.cells > SHARE_OF_FREE * left) {
            bucket.excess = (bucket.excess + EXCESS_PER_REFUSED * cells).min(2 * FLOODED_FROM);
            return false;
        }
        bucket.excess = bucket.excess.saturating_sub(cells);
        for part in packet.chunks(CELL_LEN) {
            let index = self.free.pop().unwrap_or(self.cells.len());
            if index == self.cells.len() {
                self.cells.push(Cell { meta, len, next: 0, bytes: [0; CELL_LEN] });
            }
            let cell = &mut self.cells[index];
            (cell.meta, cell.len) = (meta, len);
            cell.bytes[..part.len()].copy_from_slice(part);
            match bucket.cells {
                0 => bucket.first = index,
                _ => self.cells[bucket.last].next = index,
            }
            bucket.last = index;
            bucket.cells += 1;
        }
        if !std::mem::replace(&mut bucket.is_listed, true) {
            self.new.push_back(key % BUCKETS);
        }
        self.packets += 1;
        true
    }

    /// Moves the next packet into the buffer that `room` returns for its metadata and length. Returns these two.
    pub fn pop<'a>(&mut self, room: impl FnOnce(M, usize) -> &'a mut [u8]) -> Option<(M, usize)> {
        let index = self.next_bucket()?;
        let bucket = &mut self.buckets[index];
        let Cell { meta, len, .. } = self.cells[bucket.first];
        for part in room(meta, len)[..len].chunks_mut(CELL_LEN) {
            let cell = &self.cells[bucket.first];
            part.copy_from_slice(&cell.bytes[..part.len()]);
            self.free.push(bucket.first);
            bucket.first = cell.next;
            bucket.cells -= 1;
        }
        bucket.used += charge(len);
        self.packets -= 1;
        Some((meta, len))
    }

    fn next_bucket(&mut self) -> Option<usize> {
        loop {
            let is_new = !self.new.is_empty();
            let list = if is_new { &mut self.new } else { &mut self.old };
            let index = *list.front()?;
            let bucket = &mut self.buckets[index];
            if bucket.cells > 0 && bucket.used < TURN_LEN {
                return Some(index);
            }
            list.pop_front();
            bucket.used = 0;
            // A new bucket becomes old even if it is empty. Otherwise, new buckets could starve the old ones.
            bucket.is_listed = is_new || bucket.cells > 0;
            if bucket.is_listed {
                self.old.push_back(index);
            } else {
                bucket.excess = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pop(queue: &mut FairQueue<usize>) -> Option<(usize, Vec<u8>)> {
        let mut buffer = vec![0; 4_000];
        let room = &mut buffer[..];
        let (meta, len) = queue.pop(move |_, _| room)?;
        Some((meta, buffer[..len].to_vec()))
    }

    #[test]
    fn packets_of_any_length_leave_unchanged_and_in_order() {
        let mut queue = FairQueue::new();
        let packet = |len: usize| (0..len).map(|at| (at % 251) as u8).collect::<Vec<u8>>();
        let lengths = [1, CELL_LEN, 4_000, CELL_LEN + 1, 2 * CELL_LEN];
        for key in 0..3 {
            assert!(lengths.iter().all(|&len| queue.push(key, len, &packet(len))));
            assert_eq!(lengths.map(|_| pop(&mut queue)), lengths.map(|len| Some((len, packet(len)))));
            assert_eq!((pop(&mut queue), queue.len(), queue.cells.len()), (None, 0, 12));
        }
    }

    #[test]
    fn only_a_bucket_that_keeps_losing_much_is_kept_short() {
        for (offered_per_100_served, is_short) in [(102, false), (125, true)] {
            let mut queue = FairQueue::new();
            let fill = |queue: &mut FairQueue<usize>| (0..).take_while(|_| queue.push(1, 1, &[0])).count();
            let capacity = fill(&mut queue);
            for _ in 0..2_000 {
                (0..100).for_each(|_| _ = pop(&mut queue).unwrap());
                (0..offered_per_100_served).for_each(|_| _ = queue.push(1, 1, &[0]));
            }
            assert_eq!(queue.len(), if is_short { FLOODED_CELLS_MAX } else { capacity });
            while pop(&mut queue).is_some() {}
            assert_eq!(fill(&mut queue), capacity, "after the flood");
        }
    }

    #[test]
    fn full_buckets_alternate_and_a_new_one_goes_first() {
        let mut queue = FairQueue::new();
        while queue.push(1, 1, &[0]) | queue.push(2, 2, &[0]) {}
        for key in [1, 2, 1, 2] {
            assert!((0..64).all(|_| pop(&mut queue).unwrap().0 == key));
        }
        while queue.push(1, 1, &[0]) | queue.push(2, 2, &[0]) {}
        assert!(queue.push(3, 3, &[7; 1_400]));
        assert_eq!(pop(&mut queue), Some((3, vec![7; 1_400])));
    }
}
