//! UDP sockets at the service address: IKE on port 500, IKE and ESP on port 4500 (RFC 3948).
//!
//! Datagrams are received with recvmmsg and UDP_GRO, which aggregates up to 64 equal-sized datagrams of one peer. Only
//! datagrams with a checksum are aggregated; zero checksums, which RFC 3948 allows over IPv4, arrive individually.
//! Outgoing datagrams carry checksums: UDP_SEGMENT requires them, and they cost nothing with NIC offload.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket as StdUdpSocket};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use super::mmsg::Kind;
use super::socket::{Bound, OpenError};
use super::{Drops, KeptSegments, Outside, RecvBatch, SendBatch, Steering};

/// A UDP socket of one service address and port.
#[derive(Debug)]
pub struct UdpSocket(Bound);

impl UdpSocket {
    /// Binds to `local`, which need not be assigned to a device yet. Port 0 selects any free port, for tests.
    pub fn open(local: SocketAddr) -> Result<UdpSocket, OpenError> {
        Bound::open(Kind::Udp, local).map(UdpSocket)
    }

    /// Binds `count` sockets to `local`. The kernel delivers each datagram to the socket that `steering` selects.
    pub fn open_group(
        local: SocketAddr,
        count: usize,
        steering: &Steering,
    ) -> Result<Vec<UdpSocket>, OpenError> {
        Ok(Bound::open_group(local, count, steering)?.into_iter().map(UdpSocket).collect())
    }

    /// Replaces the steering of the group that `open_group` has returned with this socket.
    pub fn steer(&self, steering: &Steering) -> io::Result<()> {
        self.0.steer(steering)
    }

    /// Binds a socket that is never read to any free port of `local`.
    pub fn open_sender(local: IpAddr) -> Result<UdpSocket, OpenError> {
        let socket = UdpSocket::open(SocketAddr::new(local, 0))?;
        // This only limits the memory that stray datagrams can occupy.
        let _ = socket.0.socket().set_recv_buffer_size(0);
        Ok(socket)
    }

    /// Returns the bound address and port.
    pub fn local(&self) -> io::Result<SocketAddr> {
        let address = self.0.socket().local_addr()?;
        address.as_socket().ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
    }

    /// Returns a handle for occasional sends from any thread, such as IKE replies.
    pub fn handle(&self) -> io::Result<UdpHandle> {
        Ok(UdpHandle(Arc::new(self.0.socket().try_clone()?.into())))
    }
}

impl Outside for UdpSocket {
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
        self.0.drops()
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.0.fd()
    }
}

/// Sends single datagrams from the address and port of a `UdpSocket`.
#[derive(Clone, Debug)]
pub struct UdpHandle(Arc<StdUdpSocket>);

impl UdpHandle {
    /// Sends one datagram without blocking.
    pub fn send(&self, peer: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.0.send_to(datagram, peer).map(|_| ())
    }

    /// Clones the socket for a thread that sends batches.
    pub fn sender(&self) -> io::Result<UdpSocket> {
        Ok(UdpSocket(Bound::of(Kind::Udp, self.0.try_clone()?.into())))
    }
}
