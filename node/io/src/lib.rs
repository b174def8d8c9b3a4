//! Batched packet I/O for worker threads: outer datagrams on one side, inner packets on the other.
//!
//! ```text
//!   client --- UDP 4500, protocol 50 ---> [Outside] RecvBatch -> open in place -> Coalescer -> [Inside] TUN
//!   client <-- UDP 4500, protocol 50 ---- [Outside] SendBatch <- seal <- Segments <- InnerBatch <- [Inside] TUN
//! ```
//!
//! The two traits have Linux implementations (`udp`, `raw`, `tun`) and in-memory ones (`fake`). Batches own all buffers
//! and are reused, so calls do not allocate. Unusable packets are dropped and counted by reason (`Drops`). All `unsafe`
//! code of the product is in this module; each block states why it is sound.
#![allow(unsafe_code)] // system calls: recvmmsg, sendmmsg, ioctl and clock_gettime have no safe wrapper in std

pub mod batch;
pub mod client_driver;
pub mod clock;
pub mod drops;
pub mod echo;
pub mod exit_helper;
#[cfg(any(test, feature = "test-util"))]
pub mod fake;
pub mod filter;
pub mod hangup;
pub mod icmp;
pub mod init_watch;
pub mod ipv6_forwarding;
pub mod linkwatch;
mod mmsg;
pub mod netlink;
pub mod nftables;
pub mod offload;
pub mod packet;
pub mod poll;
pub mod raw;
mod refusals;
pub mod sandbox;
pub mod sighting;
pub mod socket;
pub mod tun;
pub mod udp;

use std::io;
use std::os::fd::BorrowedFd;

pub use batch::{Datagram, Fragmentation, InnerBatch, RECV_SLOTS, RecvBatch, Route, SendBatch};
pub use drops::{Drop, Drops};
pub use filter::{KeptSegments, Steering, worker_of};
pub use linkwatch::LinkWatch;
pub use offload::{Coalescer, Malformed, Offload, Segments, VirtioNetHdr};
pub use poll::{Poller, Waker};
pub use raw::open_esp;
pub use socket::OpenError;
pub use tun::{TunDevice, TunOptions};
pub use udp::{UdpHandle, UdpSocket};

/// A client-facing socket of one address family: UDP on one port, or IP protocol 50.
pub trait Outside: Send {
    /// Replaces the contents of `batch` with pending datagrams and returns their number, 0 if there are none. Never
    /// blocks. An error means that the socket is no longer usable.
    fn receive(&mut self, batch: &mut RecvBatch) -> io::Result<usize>;

    /// Sends and empties the batch, and returns the number of datagrams that the kernel accepted. The rest are counted
    /// in `drops`. Waits at most a few milliseconds for space in the send buffer.
    fn send(&mut self, batch: &mut SendBatch) -> usize;

    /// Installs a kernel filter that drops packets of all other segments. `marked` is true if IKE messages on this
    /// socket follow a non-ESP marker.
    fn set_filter(&mut self, kept: &KeptSegments, marked: bool) -> io::Result<()>;

    /// Returns the drop counters since the socket was opened.
    fn drops(&self) -> &Drops;

    /// Returns the descriptor to poll for readability; `None` for a fake.
    fn fd(&self) -> Option<BorrowedFd<'_>>;
}

/// The device facing the protected network.
pub trait Inside: Send {
    /// Replaces the contents of `batch` with pending (super-)packets and returns their number, 0 if there are none.
    /// Never blocks. An error means that the device was removed.
    fn receive(&mut self, batch: &mut InnerBatch) -> io::Result<usize>;

    /// Writes and empties the coalescer, whose packets are ranges of `arena`. Returns the number of packets (before
    /// coalescing) that the kernel accepted. The rest are counted in `drops`.
    fn send(&mut self, arena: &mut [u8], packets: &mut Coalescer) -> usize;

    /// Returns the offloads that the device supports for writes.
    fn offload(&self) -> Offload;

    /// Returns the drop counters since the device was opened.
    fn drops(&self) -> &Drops;

    /// Returns the descriptor to poll for readability; `None` for a fake.
    fn fd(&self) -> Option<BorrowedFd<'_>>;
}

#[cfg(test)]
mod tests;
