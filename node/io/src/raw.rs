//! Raw sockets at the service address for ESP without UDP: IP protocol 50 (RFC 4303, 3.1).
//!
//! The kernel reassembles fragments before delivery. It has no ESP state here, so it does not respond to these packets
//! itself. Protocol 50 has no segmentation offload: each datagram is one message, with many messages per call.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;

use super::mmsg::Kind;
use super::socket::{Bound, OpenError};
use super::{Drops, KeptSegments, Outside, RecvBatch, SendBatch};

/// A protocol 50 socket for one service address. Ports in routes are ignored.
#[derive(Debug)]
pub struct EspSocket(Bound);

impl EspSocket {
    /// Binds to `local`, which need not be assigned to a device yet.
    pub fn open(local: IpAddr) -> Result<EspSocket, OpenError> {
        Bound::open(Kind::Esp, SocketAddr::new(local, 0)).map(EspSocket)
    }
}

impl Outside for EspSocket {
    fn receive(&mut self, batch: &mut RecvBatch) -> io::Result<usize> {
        self.0.receive(batch)
    }

    fn send(&mut self, batch: &mut SendBatch) -> usize {
        self.0.send(batch)
    }

    fn set_filter(&mut self, kept: &KeptSegments, marked: bool) -> io::Result<()> {
        self.0.set_filter(kept, marked)
    }

    fn drops(&self) -> &Drops {
        &self.0.drops
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.fd())
    }
}
