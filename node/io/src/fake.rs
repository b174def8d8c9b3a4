//! In-memory implementations of `Outside` and `Inside`, for datapath tests.
//!
//! A fake is a pair of queues: the test holds a handle, and the code under test holds the socket or device. Handles can
//! be cloned and used from other threads.

use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use parking_lot::Mutex;

use super::batch::SlotMeta;
use super::{
    Coalescer, Drops, InnerBatch, Inside, KeptSegments, Offload, Outside, RecvBatch, Route, SendBatch,
    VirtioNetHdr,
};

/// A datagram with its source or destination.
pub type Sent = (Route, Vec<u8>);

#[derive(Debug)]
struct Queues<I, O> {
    to_code: VecDeque<I>,
    from_code: Vec<O>,
}

impl<I, O> Default for Queues<I, O> {
    fn default() -> Self {
        Queues { to_code: VecDeque::new(), from_code: Vec::new() }
    }
}

type SharedQueues<I, O> = Arc<Mutex<Queues<I, O>>>;

/// Equal-sized datagrams from one sender. The last may be shorter.
#[derive(Debug)]
struct Aggregate {
    from: Route,
    octets: Vec<u8>,
    stride: usize,
}

/// An in-memory socket.
#[derive(Debug)]
pub struct FakeOutside {
    shared: SharedQueues<Aggregate, Sent>,
    drops: Drops,
}

/// The test's end of a `FakeOutside`.
#[derive(Clone, Debug)]
pub struct OutsideHandle {
    shared: SharedQueues<Aggregate, Sent>,
}

impl FakeOutside {
    pub fn new() -> (FakeOutside, OutsideHandle) {
        let shared = SharedQueues::default();
        (FakeOutside { shared: shared.clone(), drops: Drops::default() }, OutsideHandle { shared })
    }
}

impl OutsideHandle {
    /// Queues a datagram for the code under test.
    pub fn deliver(&self, from: Route, datagram: &[u8]) {
        self.deliver_aggregate(from, datagram, 0);
    }

    /// Queues datagrams of `stride` bytes as one aggregate.
    pub fn deliver_aggregate(&self, from: Route, octets: &[u8], stride: usize) {
        self.shared.lock().to_code.push_back(Aggregate { from, octets: octets.to_vec(), stride });
    }

    /// Returns the datagrams sent since the last call.
    pub fn take(&self) -> Vec<Sent> {
        std::mem::take(&mut self.shared.lock().from_code)
    }
}

impl Outside for FakeOutside {
    fn receive(&mut self, batch: &mut RecvBatch) -> io::Result<usize> {
        batch.clear();
        let mut queues = self.shared.lock();
        for slot in 0..super::batch::RECV_SLOTS {
            let Some(Aggregate { from, octets, stride }) = queues.to_code.pop_front() else { break };
            let len = octets.len();
            let room = batch.slot(slot);
            let fits = len.min(room.len());
            room[..fits].copy_from_slice(&octets[..fits]);
            let filled = SlotMeta { peer: from.peer, tos: from.tos, skip: 0, len, stride };
            batch.accept(slot, filled, &mut self.drops);
            batch.is_full = slot + 1 == super::batch::RECV_SLOTS;
        }
        Ok(batch.len())
    }

    fn send(&mut self, batch: &mut SendBatch) -> usize {
        let sent = batch.len();
        self.shared.lock().from_code.extend(batch.iter().map(|(route, datagram)| (route, datagram.to_vec())));
        batch.clear();
        sent
    }

    fn set_filter(&mut self, _kept: &KeptSegments, _marked: bool) -> io::Result<()> {
        Ok(())
    }

    fn drops(&self) -> &Drops {
        &self.drops
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// An in-memory TUN device.
#[derive(Debug)]
pub struct FakeInside {
    shared: SharedQueues<(VirtioNetHdr, Vec<u8>), (VirtioNetHdr, Vec<u8>)>,
    offload: Offload,
    drops: Drops,
}

/// The test's end of a `FakeInside`.
#[derive(Clone, Debug)]
pub struct InsideHandle(SharedQueues<(VirtioNetHdr, Vec<u8>), (VirtioNetHdr, Vec<u8>)>);

impl FakeInside {
    pub fn new(offload: Offload) -> (FakeInside, InsideHandle) {
        let shared = SharedQueues::default();
        (FakeInside { shared: shared.clone(), offload, drops: Drops::default() }, InsideHandle(shared))
    }
}

impl InsideHandle {
    /// Queues a packet for the code under test.
    pub fn deliver(&self, packet: &[u8]) {
        self.deliver_super(VirtioNetHdr::default(), packet);
    }

    /// Queues a (super-)packet with its offload header.
    pub fn deliver_super(&self, header: VirtioNetHdr, packet: &[u8]) {
        self.0.lock().to_code.push_back((header, packet.to_vec()));
    }

    /// Returns the packets written since the last call, with super-packets split.
    ///
    /// # Panics
    /// If the code wrote a super-packet that cannot be split.
    pub fn take(&self) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        for (header, mut packet) in std::mem::take(&mut self.0.lock().from_code) {
            let mut segments =
                super::Segments::new(header, &mut packet).expect("the coalescer builds valid super-packets");
            while let Some(segment) = segments.next() {
                packets.push(segment.to_vec());
            }
        }
        packets
    }
}

impl Inside for FakeInside {
    fn receive(&mut self, batch: &mut InnerBatch) -> io::Result<usize> {
        batch.clear();
        let mut queues = self.shared.lock();
        while let Some((header, packet)) = queues.to_code.front() {
            if batch.slot().is_none() {
                break;
            }
            if !batch.push(*header, packet) {
                self.drops.count(super::Drop::BadSuperPacket, 1);
            }
            queues.to_code.pop_front();
        }
        Ok(batch.len())
    }

    fn send(&mut self, arena: &mut [u8], packets: &mut Coalescer) -> usize {
        let taken = packets.len();
        let mut queues = self.shared.lock();
        while let Some(write) = packets.next_write(arena) {
            let octets = write.pieces.iter().flat_map(|piece| arena[piece.clone()].iter().copied()).collect();
            queues.from_code.push((write.header, octets));
        }
        packets.clear();
        taken
    }

    fn offload(&self) -> Offload {
        self.offload
    }

    fn drops(&self) -> &Drops {
        &self.drops
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
