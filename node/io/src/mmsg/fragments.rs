//! Sends a datagram in IPv6 fragments of the minimum MTU (RFC 8200, 4.5).
//!
//! The kernel fragments only to a path MTU that it has learnt. It learns none from an error about protocol 50 or from an
//! error that another node receives, and IPV6_MTU does not make it fragment either.
//!
//! The fragments leave through a raw socket of protocol 50 with IPV6_HDRINCL. They therefore follow the routing rules for
//! ESP even if the peer's address is routed into the TUN, which those of a socket of protocol 44 would not.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice};
use std::net::{SocketAddr, SocketAddrV6};
use std::os::fd::BorrowedFd;

use ipsec::esp::flow::{IPV6_HEADER, protocol};
use ipsec::esp::pmtu::IPV6_MTU_MIN;
use ipsec::spec::UDP_HEADER_LEN;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};

use super::Kind;
use crate::batch::Route;
use crate::offload::Sum;
use crate::socket::{BUFFER_LEN, set};

const FRAGMENT_HEADER: usize = 8;

/// The payload of each fragment but the last, in bytes. It is a multiple of 8.
const PAYLOAD_MAX: usize = IPV6_MTU_MIN - IPV6_HEADER - FRAGMENT_HEADER;

const HOP_LIMIT: u8 = 64;

/// Returns whether a datagram of `len` bytes exceeds the minimum MTU with its headers.
pub(super) fn needs_fragments(kind: Kind, len: usize) -> bool {
    let udp = if kind == Kind::Udp { UDP_HEADER_LEN } else { 0 };
    IPV6_HEADER + udp + len > IPV6_MTU_MIN
}

/// Sends fragments with the address, protocol and port of another socket.
pub(super) struct Fragmenter {
    socket: Socket,
    kind: Kind,
    local: SocketAddrV6,
    /// A keyed hash of the count of datagrams is their identification, which should be unpredictable (RFC 7739).
    key: RandomState,
    datagrams: u64,
}

impl Fragmenter {
    /// Opens a fragmenter for `fd`, a socket that is bound to an IPv6 address. Needs CAP_NET_RAW.
    pub fn open(kind: Kind, fd: BorrowedFd<'_>) -> io::Result<Fragmenter> {
        let local = SockRef::from(&fd).local_addr()?.as_socket_ipv6().ok_or(io::ErrorKind::InvalidInput)?;
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::from(libc::IPPROTO_ESP)))?;
        socket.set_nonblocking(true)?;
        socket.set_freebind_v6(true)?;
        set(&socket, libc::IPPROTO_IPV6, libc::IPV6_HDRINCL, 1)?;
        // The default size only loses more of a burst.
        let _ = set(&socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER_LEN as i32);
        socket.set_recv_buffer_size(0)?;
        socket.bind(&without_port(local))?;
        // An unconnected socket would get a copy of every inbound ESP packet.
        socket.connect(&without_port(local))?;
        Ok(Fragmenter { socket, kind, local, key: RandomState::new(), datagrams: 0 })
    }

    /// Sends a datagram of up to `UDP_PAYLOAD_MAX` bytes. Stops at the first fragment that the kernel rejects.
    pub fn send(&mut self, route: Route, datagram: &[u8]) -> io::Result<()> {
        let SocketAddr::V6(peer) = route.peer else { return Err(io::ErrorKind::InvalidInput.into()) };
        let udp = (self.kind == Kind::Udp).then(|| udp_header(self.local, peer, datagram));
        self.datagrams += 1;
        let identification = self.key.hash_one(self.datagrams) as u32;

        let mut headers = [0u8; IPV6_HEADER + FRAGMENT_HEADER];
        headers[..2].copy_from_slice(&[0x60 | (route.tos >> 4), route.tos << 4]);
        headers[6..8].copy_from_slice(&[protocol::FRAGMENT, HOP_LIMIT]);
        headers[8..24].copy_from_slice(&self.local.ip().octets());
        headers[24..40].copy_from_slice(&peer.ip().octets());
        headers[40] = if udp.is_some() { protocol::UDP } else { protocol::ESP };
        headers[44..].copy_from_slice(&identification.to_be_bytes());

        let mut rest = datagram;
        let mut offset = 0usize;
        while !rest.is_empty() {
            let front: &[u8] = match &udp {
                Some(header) if offset == 0 => header,
                _ => &[],
            };
            let (part, later) = rest.split_at(rest.len().min(PAYLOAD_MAX - front.len()));
            let len = front.len() + part.len();
            let more = u16::from(!later.is_empty());
            headers[4..6].copy_from_slice(&((FRAGMENT_HEADER + len) as u16).to_be_bytes());
            headers[42..44].copy_from_slice(&(offset as u16 | more).to_be_bytes());
            let parts = [IoSlice::new(&headers), IoSlice::new(front), IoSlice::new(part)];
            self.socket.send_to_vectored(&parts, &without_port(peer))?;
            rest = later;
            offset += len;
        }
        Ok(())
    }
}

/// A raw socket would take the port for a protocol number.
fn without_port(mut address: SocketAddrV6) -> SockAddr {
    address.set_port(0);
    address.into()
}

fn udp_header(local: SocketAddrV6, peer: SocketAddrV6, payload: &[u8]) -> [u8; UDP_HEADER_LEN] {
    let len = (UDP_HEADER_LEN + payload.len()) as u16;
    let mut header = [0; UDP_HEADER_LEN];
    header[..2].copy_from_slice(&local.port().to_be_bytes());
    header[2..4].copy_from_slice(&peer.port().to_be_bytes());
    header[4..6].copy_from_slice(&len.to_be_bytes());
    let addresses = Sum::default().octets(&local.ip().octets()).octets(&peer.ip().octets());
    let sum = addresses.word(len).word(protocol::UDP.into()).octets(&header).octets(payload).checksum();
    // Zero would mean that there is no checksum (RFC 8200, 8.1).
    let sum = if sum == [0; 2] { [0xff; 2] } else { sum };
    header[6..].copy_from_slice(&sum);
    header
}
