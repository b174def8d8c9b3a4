//! Passes frames to the worker of their segment, from the mesh thread or another worker, by swapping a shared buffer.
//!
//! ```text
//!   push ─> filling ── flush: swap or append ──> shared ── take: swap ──> worker ── recycle ──> spare
//! ```
//!
//! The shared buffer is bounded by frames and bytes, not by batches, because a worker that is waiting for a CPU may be
//! sent one batch per frame. The buffers circulate, so nothing is allocated once they have grown. A worker
//! that falls behind loses frames, which are counted. The mesh thread also answers heartbeats, so a producer never waits
//! for the worker to process anything.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ipsec::types::Segment;
use node_io::{Waker, worker_of};

use super::frame::{HOPS_AT, HOPS_MAX, Header, SEGMENT_AT};

/// Maximum frames and bytes queued for one worker: a few milliseconds of its throughput.
const FRAMES_MAX: usize = 4_096;
const BYTES_MAX: usize = 4 << 20;

/// Frames for one worker, stored contiguously.
#[derive(Clone, Debug, Default)]
pub struct Frames {
    pub octets: Vec<u8>,
    pub ranges: Vec<Range<usize>>,
}

impl Frames {
    fn has_room(&self, len: usize) -> bool {
        self.ranges.len() < FRAMES_MAX && self.octets.len() + len <= BYTES_MAX
    }

    /// Appends a frame. Returns false if there is no room.
    pub fn add(&mut self, frame: &[u8]) -> bool {
        let fits = self.has_room(frame.len());
        if fits {
            self.push(frame);
        }
        fits
    }

    /// Appends a frame from another node, whose hop limit is not trusted. The caller bounds the number of frames.
    pub fn push_relayed(&mut self, frame: &[u8]) {
        if let Some(hops) = self.push(frame).get_mut(HOPS_AT) {
            *hops = HOPS_MAX.min(*hops);
        }
    }

    pub(crate) fn push(&mut self, frame: &[u8]) -> &mut [u8] {
        let start = self.octets.len();
        self.octets.extend_from_slice(frame);
        self.ranges.push(start..start + frame.len());
        &mut self.octets[start..]
    }

    pub fn clear(&mut self) {
        self.octets.clear();
        self.ranges.clear();
    }
}

/// The frames queued for one worker. A producer locks it once per batch, and the worker only to swap buffers.
type SharedBuffer = Arc<Mutex<Frames>>;

fn lock(shared: &SharedBuffer) -> MutexGuard<'_, Frames> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The worker's end of the queue.
#[derive(Debug)]
pub(crate) struct Outlet {
    shared: SharedBuffer,
    spare: Frames,
}

impl Outlet {
    /// Takes all queued frames. Return the buffer with `recycle`.
    pub fn take(&mut self) -> Option<Frames> {
        let mut shared = lock(&self.shared);
        (!shared.ranges.is_empty()).then(|| std::mem::replace(&mut *shared, std::mem::take(&mut self.spare)))
    }

    /// Returns a buffer for reuse.
    pub fn recycle(&mut self, mut frames: Frames) {
        frames.clear();
        self.spare = frames;
    }
}

/// One thread's end of all workers' queues. Each producer has its own clone.
#[derive(Clone, Debug)]
pub struct Inlet {
    queues: Vec<InletQueue>,
}

#[derive(Clone, Debug)]
pub(crate) struct InletQueue {
    filling: Frames,
    shared: SharedBuffer,
    lost: Arc<AtomicU64>,
    waker: Waker,
    woken: Arc<AtomicBool>,
}

/// Creates both ends of one worker's queue. `lost` counts the frames dropped for lack of room.
pub(crate) fn channel(waker: Waker, woken: Arc<AtomicBool>, lost: Arc<AtomicU64>) -> (InletQueue, Outlet) {
    let shared = SharedBuffer::default();
    let queue = InletQueue { filling: Frames::default(), shared: shared.clone(), lost, waker, woken };
    (queue, Outlet { shared, spare: Frames::default() })
}

impl Inlet {
    pub(crate) fn new(queues: Vec<InletQueue>) -> Inlet {
        Inlet { queues }
    }

    pub(crate) fn worker_count(&self) -> usize {
        self.queues.len()
    }

    /// Returns the index of the worker that serves `segment`.
    pub(crate) fn worker_of(&self, segment: Segment) -> usize {
        worker_of(segment, self.queues.len())
    }

    /// Copies a frame from another node for the worker of its segment, which receives it on `flush`.
    pub fn push(&mut self, frame: &[u8]) {
        let segment = Segment(frame.get(SEGMENT_AT).copied().unwrap_or(0));
        if let Some(frames) = self.room(segment, frame.len()) {
            frames.push_relayed(frame);
        }
    }

    /// Like `push`, for a packet that this node has received directly.
    pub(crate) fn push_packet(&mut self, header: &Header, packet: &[u8]) {
        if let Some(frames) = self.room(header.segment, header.emitted_len() + packet.len()) {
            let start = frames.octets.len();
            header.append_to(&mut frames.octets, packet);
            frames.ranges.push(start..frames.octets.len());
        }
    }

    /// Returns the buffer for the worker of `segment`, or counts a lost frame if `len` bytes cannot fit.
    fn room(&mut self, segment: Segment, len: usize) -> Option<&mut Frames> {
        let worker = self.worker_of(segment);
        let queue = self.queues.get_mut(worker)?;
        if !queue.filling.has_room(len) {
            queue.flush();
        }
        if !queue.filling.has_room(len) {
            queue.lost.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(&mut queue.filling)
    }

    /// Discards the frames pushed since the last `flush`, and returns their number.
    pub(crate) fn discard(&mut self) -> usize {
        let pushed = self.queues.iter().map(|queue| queue.filling.ranges.len()).sum();
        self.queues.iter_mut().for_each(|queue| queue.filling.clear());
        pushed
    }

    /// Hands the pushed frames to the workers. Call after each batch.
    pub fn flush(&mut self) {
        self.queues.iter_mut().for_each(InletQueue::flush);
    }
}

impl InletQueue {
    fn flush(&mut self) {
        if self.filling.ranges.is_empty() {
            return;
        }
        let mut shared = lock(&self.shared);
        if shared.ranges.is_empty() {
            std::mem::swap(&mut *shared, &mut self.filling);
        } else {
            let Frames { octets, ranges } = &self.filling;
            let refused = ranges.iter().filter(|range| !shared.add(&octets[(*range).clone()])).count();
            self.lost.fetch_add(refused as u64, Ordering::Relaxed);
        }
        drop(shared);
        self.filling.clear();
        if !self.woken.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use node_io::Poller;

    use super::*;

    #[test]
    fn buffers_are_reused_and_overflow_is_counted() {
        let (poller, woken, lost) = (Poller::new().unwrap(), Arc::default(), Arc::<AtomicU64>::default());
        let (queue, mut outlet) = channel(poller.waker(), woken, lost.clone());
        let mut inlet = Inlet::new(vec![queue]);
        let mut buffers = std::collections::BTreeSet::new();
        for round in 0..30 {
            inlet.push(&[round; 40]);
            inlet.push(&[round; 50]);
            inlet.flush();
            let frames = outlet.take().unwrap();
            assert_eq!(frames.ranges, [0..40, 40..90]);
            buffers.insert(frames.octets.as_ptr());
            outlet.recycle(frames);
        }
        assert_eq!(buffers.len(), 3, "nothing is allocated after the first round");
        assert!(outlet.take().is_none());
        assert!(poller.wait(Some(0)).unwrap().woken);
        inlet.push(&vec![0; BYTES_MAX + 1]);
        assert_eq!(lost.load(Ordering::Relaxed), 1);
    }

    /// A worker that is waiting for a CPU may receive one batch per frame.
    #[test]
    fn queue_is_bounded_by_frames_not_batches() {
        let (poller, lost) = (Poller::new().unwrap(), Arc::<AtomicU64>::default());
        let (queue, mut outlet) = channel(poller.waker(), Arc::default(), lost.clone());
        let mut inlet = Inlet::new(vec![queue]);
        for number in 0..FRAMES_MAX + 7 {
            inlet.push(&[number as u8; 60]);
            inlet.flush();
        }
        let frames = outlet.take().unwrap();
        assert_eq!((frames.ranges.len(), lost.load(Ordering::Relaxed)), (FRAMES_MAX, 7));
        let first_octets = frames.ranges.iter().map(|range| frames.octets[range.start]);
        assert!(first_octets.eq((0..FRAMES_MAX).map(|number| number as u8)), "in order");
        outlet.recycle(frames);
        // The same in one batch.
        (0..2 * FRAMES_MAX + 7).for_each(|_| inlet.push(&[1; 60]));
        inlet.flush();
        let taken = outlet.take().map_or(0, |frames| frames.ranges.len());
        assert_eq!((taken, lost.load(Ordering::Relaxed)), (FRAMES_MAX, 7 + FRAMES_MAX as u64 + 7));
    }

    #[test]
    fn each_frame_goes_to_the_worker_of_its_segment() {
        let poller = Poller::new().unwrap();
        let (queues, mut outlets): (Vec<_>, Vec<_>) =
            (0..2).map(|_| channel(poller.waker(), Arc::default(), Arc::default())).unzip();
        let mut inlet = Inlet::new(queues);
        for segment in [0, 1, 7, 6] {
            inlet.push(&[4, 2, 0, segment, 9]);
        }
        inlet.flush();
        let segments = outlets.iter_mut().map(|outlet| {
            let frames = outlet.take().unwrap();
            frames.ranges.iter().map(|range| frames.octets[range.clone()][SEGMENT_AT]).collect::<Vec<_>>()
        });
        assert_eq!(segments.collect::<Vec<_>>(), [vec![0, 1, 7], vec![6]]);
    }
}
