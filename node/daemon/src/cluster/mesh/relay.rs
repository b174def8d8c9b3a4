//! Carries relay frames between the workers of different nodes.
//!
//! A worker sends bundles (`bundle`) from a socket of its own, so that GRO never merges them with heartbeats or with
//! another worker's bundles. They are addressed to the `advertise` port, where the kernel steers them past the mesh
//! thread to a worker's socket.
//!
//! Bundles are sent only to a peer that has recently accepted the worker's `offer`. Any other peer gets one sealed
//! datagram per frame through the mesh's socket, and its mesh thread queues the frames for its workers.

use std::fmt;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, PoisonError};

use node_datapath::relay::frame::{Header, RelayPayload};
use node_datapath::relay::{Frames, RelayLink};
use node_datapath::{DatapathHandle, WorkerCommand};
use node_io::{Drops, Outside, RecvBatch, Route, SendBatch, UdpSocket};
use raft::state::NodeId;

use super::bundle::{self, Class, Reassembler, Splitter};
use super::frame::session_of;
use super::thread::PROBE_TOS;
use super::{Frame, HEADROOM, KeySource, Kind, Mesh, MeshDrop, OVERHEAD, PeerPath, resend};

/// Mask that keeps DSCP and clears ECN between nodes. The client path's ECN mark is in the frame header (RFC 6040,
/// 4.1).
const DSCP: u8 = 0xfc;

/// Returns the DSCP of a relayed packet with this TOS. No peer may choose the probes' class, or a higher one.
fn dscp_of(tos: u8) -> u8 {
    if tos >= PROBE_TOS { 0 } else { tos & DSCP }
}

/// The queued bytes from which a link is full. They should stay in the processor's cache until they are sent.
const QUEUED_BYTES_MAX: usize = 192 << 10;

/// One worker's sockets for bundles.
#[derive(Debug)]
pub(super) struct BundleSockets {
    pub receiver: UdpSocket,
    pub sender: UdpSocket,
}

impl Mesh {
    /// Gives each worker a relay link, and passes the frames that the mesh thread receives to the workers.
    pub async fn connect_workers(&self, workers: &DatapathHandle) -> io::Result<()> {
        let mut inlet = workers.inlet();
        self.set_sink(Kind::Packet, move |frames: &[Frame], arena: &mut [u8]| {
            frames.iter().for_each(|frame| inlet.push(&arena[frame.text.clone()]));
            inlet.flush();
        });
        let mut links = self.links(workers.worker_count())?.into_iter();
        workers
            .send_each(|_| links.next().map(WorkerCommand::Link).into_iter().collect())
            .await
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Creates the links of `workers` workers, which take the port's sockets for bundles.
    pub(super) fn links(&self, workers: usize) -> io::Result<Vec<Box<dyn RelayLink>>> {
        let sockets =
            std::mem::take(&mut *self.0.bundle_sockets.lock().unwrap_or_else(PoisonError::into_inner));
        let mut sockets: Vec<_> = sockets.into_iter().map(Vec::into_iter).collect();
        let link = |worker| -> io::Result<Box<dyn RelayLink>> {
            Ok(Box::new(Link {
                mesh: self.clone(),
                keys: self.0.keys.clone(),
                worker: worker as u8,
                mesh_sockets: self.outside()?,
                sockets: sockets.iter_mut().filter_map(Iterator::next).collect(),
                read_last: 0,
                reassembler: Reassembler::new(worker, workers),
                queues: Vec::new(),
                spare: Vec::new(),
                queued_frames: 0,
                queued_bytes: 0,
                batch: SendBatch::new(),
            }))
        };
        (0..workers).map(link).collect()
    }
}

struct Link {
    mesh: Mesh,
    keys: Arc<dyn KeySource>,
    worker: u8,
    /// One for each local address.
    mesh_sockets: Vec<Box<dyn Outside>>,
    /// One for each local address; none on a substitute network.
    sockets: Vec<BundleSockets>,
    /// The index of the socket that was read last. Sockets take turns, so that a busy one cannot starve another.
    read_last: usize,
    reassembler: Reassembler,
    queues: Vec<Queue>,
    /// The emptied buffers of earlier queues.
    spare: Vec<Vec<u8>>,
    queued_frames: usize,
    queued_bytes: usize,
    batch: SendBatch,
}

/// The frames of one class for one node since the last flush, each after its length.
struct Queue {
    to: NodeId,
    class: Class,
    path: PeerPath,
    bundle: Vec<u8>,
}

impl RelayLink for Link {
    fn queue(&mut self, to: NodeId, header: &Header, packet: &[u8]) -> bool {
        let encrypted = !matches!(header.payload, RelayPayload::Outer { .. });
        let class = Class { worker: self.worker, dscp: dscp_of(header.tos), encrypted };
        let index = match self.queues.iter().position(|queue| queue.to == to && queue.class == class) {
            Some(index) => index,
            None => {
                let Some(path) = self.mesh.path_or_detour(to) else { return false };
                self.queues.push(Queue { to, class, path, bundle: self.spare.pop().unwrap_or_default() });
                self.queues.len() - 1
            }
        };
        let (bundle, tracked) =
            (&mut self.queues[index].bundle, self.mesh.0.tracker.track(to, header, packet));
        let len = tracked.as_ref().map_or(header.emitted_len() + packet.len(), Vec::len);
        bundle::start_frame(bundle, len as u16);
        match tracked {
            Some(frame) => bundle.extend_from_slice(&frame),
            None => header.append_to(bundle, packet),
        }
        self.queued_frames += 1;
        self.queued_bytes += len;
        true
    }

    fn is_full(&self) -> bool {
        self.queued_bytes >= QUEUED_BYTES_MAX
    }

    fn flush(&mut self) {
        for queue in &self.queues {
            let sealed = match (queue.path.bundle_len(self.worker), self.sockets.get_mut(queue.path.source)) {
                (Some(len), Some(sockets)) => queue.send_bundle(len, &mut self.batch, &mut sockets.sender),
                _ => queue.send_singly(&mut self.batch, &mut *self.mesh_sockets[queue.path.source]),
            };
            if sealed.is_none() {
                self.batch.clear();
                self.mesh.0.shared.count(MeshDrop::NoPath, 1);
            }
        }
        self.discard();
    }

    fn discard(&mut self) -> usize {
        for Queue { mut bundle, .. } in self.queues.drain(..) {
            bundle.clear();
            self.spare.push(bundle);
        }
        self.queued_bytes = 0;
        std::mem::take(&mut self.queued_frames)
    }

    fn receive(&mut self, buffer: &mut RecvBatch, frames: &mut Frames) -> io::Result<bool> {
        if !self.read_any(buffer)? {
            return Ok(false);
        }
        // This locks the session table for each batch, so that a removed node's datagrams are rejected at once.
        self.reassembler.expire(&*self.keys);
        let (datagrams, arena) = buffer.parts();
        for datagram in datagrams {
            let session = session_of(&arena[datagram.range()]);
            let deliver = &mut |frame: &[u8]| {
                let Some((ack, content_at)) = resend::open(frame) else { return frames.push_relayed(frame) };
                // This locks and allocates, but only at the rate at which the sender tracks messages.
                if let Some(session) = session.and_then(|id| self.keys.incoming(id)) {
                    self.mesh.send(session.node, Kind::Answer, &ack);
                }
                frames.push_relayed(&frame[content_at..]);
            };
            if let Err(reason) = self.reassembler.open(&*self.keys, &mut arena[datagram.range()], deliver) {
                self.mesh.0.shared.count(reason, 1);
            }
        }
        Ok(true)
    }

    fn fds(&self) -> Vec<BorrowedFd<'_>> {
        self.sockets.iter().filter_map(|sockets| sockets.receiver.fd()).collect()
    }

    fn drops(&self) -> Drops {
        let mut drops = Drops::default();
        self.mesh_sockets.iter().for_each(|socket| drops.merge(socket.drops()));
        for BundleSockets { receiver, sender } in &self.sockets {
            drops.merge(receiver.drops());
            drops.merge(sender.drops());
        }
        drops
    }
}

impl Link {
    /// Fills `buffer` from the next socket that has datagrams. Returns false if none has.
    fn read_any(&mut self, buffer: &mut RecvBatch) -> io::Result<bool> {
        for _ in 0..self.sockets.len() {
            self.read_last = (self.read_last + 1) % self.sockets.len();
            if self.sockets[self.read_last].receiver.receive(buffer)? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Queue {
    /// Sends the frames in datagrams of `datagram_len` octets. Returns `None` if the session is exhausted.
    fn send_bundle(
        &self,
        datagram_len: usize,
        batch: &mut SendBatch,
        socket: &mut dyn Outside,
    ) -> Option<()> {
        let mut splitter = Splitter::new(&self.path.session, self.class, &self.bundle, datagram_len);
        while let Some(len) = splitter.next_len() {
            splitter.write(slot(batch, socket, len)?).ok()?;
            batch.commit(self.route(), len);
        }
        socket.send(batch);
        Some(())
    }

    /// Sends each frame in a datagram of its own, which the kernel fragments if necessary.
    fn send_singly(&self, batch: &mut SendBatch, socket: &mut dyn Outside) -> Option<()> {
        for frame in bundle::frames(&self.bundle) {
            let datagram = slot(batch, socket, frame.len() + OVERHEAD)?;
            datagram[HEADROOM..][..frame.len()].copy_from_slice(frame);
            self.path.session.batch(1).seal(Kind::Packet, datagram).ok()?;
            batch.commit(self.route(), frame.len() + OVERHEAD);
        }
        socket.send(batch);
        Some(())
    }

    fn route(&self) -> Route {
        Route { peer: self.path.address, tos: self.class.dscp }
    }
}

/// Returns room for a datagram, after sending the batch if it is full.
pub(super) fn slot<'a>(
    batch: &'a mut SendBatch,
    socket: &mut dyn Outside,
    len: usize,
) -> Option<&'a mut [u8]> {
    if batch.slot(len).is_none() {
        socket.send(batch);
    }
    batch.slot(len)
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link(worker {})", self.worker)
    }
}
