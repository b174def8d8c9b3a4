//! Raw ICMP socket that receives only "packet too big" errors sent to a service address.
//!
//! The kernel also processes these errors and fragments accordingly, but only on the node that received them.

use std::io::{self, Read};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use socket2::{Domain, Protocol, Socket, Type};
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
    /// Needs CAP_NET_RAW and a tokio runtime. The address need not be assigned yet.
    pub fn open(local: IpAddr) -> io::Result<IcmpSocket> {
        let ipv6 = local.is_ipv6();
        let address = SocketAddr::new(local, 0);
        let protocol = if ipv6 { Protocol::ICMPV6 } else { Protocol::ICMPV4 };
        let socket = Socket::new(Domain::for_address(address), Type::RAW, Some(protocol))?;
        socket.set_nonblocking(true)?;
        if ipv6 {
            let mut blocked = [u32::MAX; 8];
            blocked[0] &= !(1 << PACKET_TOO_BIG);
            set_icmp_filter(&socket, libc::IPPROTO_ICMPV6, &blocked)?;
            socket.set_freebind_v6(true)?;
        } else {
            set_icmp_filter(&socket, SOL_RAW, &!(1u32 << DESTINATION_UNREACHABLE))?;
            socket.set_freebind_v4(true)?;
        }
        socket.bind(&address.into())?;
        // SAFETY: the socket owns its descriptor, which stays open and unchanged until the `AsyncFd` is dropped.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(IcmpSocket { socket, ipv6 })
    }

    /// Waits for a message and returns the part of `buffer` that holds it, starting at the ICMP header.
    pub async fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        let len = loop {
            let mut ready = self.socket.readable().await?;
            if let Ok(result) = ready.try_io(|socket| socket.get_ref().read(buffer)) {
                break result?;
            }
        };
        let message = &buffer[..len];
        // A raw IPv4 socket also returns the IP header.
        let header =
            if self.ipv6 { 0 } else { usize::from(message.first().map_or(0, |first| first & 15)) * 4 };
        Ok(message.get(header..).unwrap_or_default())
    }
}

fn set_icmp_filter<T>(socket: &Socket, level: libc::c_int, value: &T) -> io::Result<()> {
    let len = mem::size_of::<T>() as libc::socklen_t;
    // SAFETY: the pointer and the length describe `value`, which lives until the call returns; the kernel only reads it.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, FILTER, std::ptr::from_ref(value).cast(), len) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
