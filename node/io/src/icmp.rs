//! Raw ICMP socket that receives only "packet too big" errors sent to a service address.
//!
//! The kernel also processes these errors and fragments accordingly, but only on the node that received them.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Maximum message size that is read. Routers quote at most 1,280 bytes, and only the headers are needed.
pub const MESSAGE_LEN_MAX: usize = 1_500;

/// linux/icmp.h, linux/icmpv6.h: a set bit blocks a type.
const SOL_RAW: libc::c_int = 255;
const FILTER: libc::c_int = 1;
const DESTINATION_UNREACHABLE: u32 = 3;
const PACKET_TOO_BIG: u32 = 2;

/// Receives "packet too big" errors for one local address.
#[derive(Debug)]
pub struct IcmpSocket {
    socket: AsyncFd<Socket>,
    ipv6: bool,
}

impl IcmpSocket {
    /// Needs CAP_NET_RAW and a tokio runtime. Before Linux 5.17, an IPv4 address must be assigned already.
    pub fn open(local: IpAddr) -> io::Result<IcmpSocket> {
        let ipv6 = local.is_ipv6();
        let address = SocketAddr::new(local, 0);
        let protocol = if ipv6 { Protocol::ICMPV6 } else { Protocol::ICMPV4 };
        let socket = Socket::new(Domain::for_address(address), Type::RAW, Some(protocol))?;
        socket.set_nonblocking(true)?;
        if ipv6 {
            let mut blocked = [u32::MAX; 8];
            blocked[0] &= !(1 << PACKET_TOO_BIG);
            super::socket::set(&socket, libc::IPPROTO_ICMPV6, FILTER, blocked)?;
            socket.set_freebind_v6(true)?;
        } else {
            super::socket::set(&socket, SOL_RAW, FILTER, !(1u32 << DESTINATION_UNREACHABLE))?;
            socket.set_freebind_v4(true)?;
        }
        socket.bind(&address.into())?;
        // SAFETY: the socket owns its descriptor, which stays open and unchanged until the `AsyncFd` is dropped.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(IcmpSocket { socket, ipv6 })
    }

    /// Waits for a message and returns the part of `buffer` that holds it, starting at the ICMP header.
    pub async fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        let len = self.socket.async_io(Interest::READABLE, |mut socket| socket.read(buffer)).await?;
        let message = &buffer[..len];
        // A raw IPv4 socket also returns the IP header.
        let header =
            if self.ipv6 { 0 } else { usize::from(message.first().map_or(0, |first| first & 15)) * 4 };
        Ok(message.get(header..).unwrap_or_default())
    }
}
