//! Keeps datagrams of unknown sessions out of the sockets for probes and bundles, so that a flood displaces neither (I13).
//!
//! The kernel steers a datagram by the start of its session ID, which only a party on the nodes' path knows. The first
//! datagrams of a new session can arrive before the steering has it, so those of unknown sessions are not discarded. They
//! get a socket of their own, which is read once in each probe round.

use std::io;

use node_io::{Drop, Outside, RecvBatch, Steering, UdpSocket};

use super::bundle;

/// The socket for unknown sessions on one local address.
pub(super) struct UnknownSessions {
    socket: UdpSocket,
    /// The sockets of the group that take bundles.
    workers: usize,
    /// The datagrams that the kernel had dropped at the last `take_overflow`.
    overflow: u64,
}

impl UnknownSessions {
    /// `socket` is the last of a group that was opened with `steering`.
    pub fn new(socket: UdpSocket, workers: usize) -> UnknownSessions {
        UnknownSessions { socket, workers, overflow: 0 }
    }

    /// Steers the datagrams of `sessions` to the mesh thread's main socket and to the workers from now on.
    pub fn set_known(&self, sessions: &[u64]) -> io::Result<()> {
        self.socket.steer(&steering(self.workers, sessions))
    }

    pub fn receive(&mut self, batch: &mut RecvBatch) -> io::Result<usize> {
        self.socket.receive(batch)
    }

    /// Returns the number of datagrams that the kernel has dropped since the last call.
    pub fn take_overflow(&mut self) -> u64 {
        let total = self.socket.drops().get(Drop::ReceiveQueue);
        total - std::mem::replace(&mut self.overflow, total)
    }
}

/// Returns the steering among the mesh thread's main socket, those of `workers` workers, and that for unknown sessions.
pub(super) fn steering(workers: usize, sessions: &[u64]) -> Steering {
    let first_words: Vec<u32> = sessions.iter().map(|id| (id >> 32) as u32).collect();
    Steering::by_kind(bundle::KIND_AT as u32, bundle::ENCRYPTED..=bundle::CLEAR, workers, &first_words)
}
