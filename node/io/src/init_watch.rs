//! A raw socket that sees the IKE_SA_INIT requests to one local address without occupying its ports.
//!
//! The kernel still delivers each datagram to a program that listens there, or refuses it. A kernel filter admits only
//! these requests, and they wake no thread.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use ipsec::spec::{PORT_IKE, PORT_NAT_T};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::filter::{JUMP_EQUAL, LOAD_HALF, LOAD_WORD, RETURN};

/// Only IPv4 sockets see the IP header. Packets with IP options are not recognized.
const IPV4_LEN: u32 = 20;
const UDP_LEN: u32 = 8;
const MARKER_LEN: u32 = 4;
/// The offset of the version in the IKE header, and the word there in a request: version 2.0, IKE_SA_INIT, the Initiator
/// flag, and the first octet of message ID 0 (RFC 7296, 3.1).
const AT_VERSION: u32 = 17;
const INIT_REQUEST: u32 = 0x2022_0800;

#[derive(Debug)]
pub struct InitWatch {
    socket: UdpSocket,
    at_udp: usize,
}

impl InitWatch {
    /// Needs CAP_NET_RAW.
    pub fn open(local: IpAddr) -> io::Result<InitWatch> {
        let (address, udp) = (SocketAddr::new(local, 0), if local.is_ipv4() { IPV4_LEN } else { 0 });
        let socket = Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(Protocol::UDP))?;
        // Until it is bound and filtered, the socket receives every datagram.
        socket.attach_filter(&[SockFilter::new(RETURN, 0, 0, 0)])?;
        socket.bind(&address.into())?;
        while socket.recv(&mut []).is_ok() {}
        socket.attach_filter(&[
            SockFilter::new(LOAD_HALF, 0, 0, udp + 2),
            SockFilter::new(JUMP_EQUAL, 0, 2, PORT_IKE.into()),
            SockFilter::new(LOAD_WORD, 0, 0, udp + UDP_LEN + AT_VERSION),
            SockFilter::new(JUMP_EQUAL, 3, 4, INIT_REQUEST),
            SockFilter::new(JUMP_EQUAL, 0, 3, PORT_NAT_T.into()),
            SockFilter::new(LOAD_WORD, 0, 0, udp + UDP_LEN + MARKER_LEN + AT_VERSION),
            SockFilter::new(JUMP_EQUAL, 0, 1, INIT_REQUEST),
            SockFilter::new(RETURN, 0, 0, u32::MAX),
            SockFilter::new(RETURN, 0, 0, 0),
        ])?;
        Ok(InitWatch { socket: socket.into(), at_udp: udp as usize })
    }

    /// Returns the sender of the next request that has arrived, without waiting.
    pub fn receive(&self) -> Option<SocketAddr> {
        let mut headers = [0; (IPV4_LEN + UDP_LEN) as usize];
        let (_, from) = self.socket.recv_from(&mut headers).ok()?;
        Some(SocketAddr::new(from.ip(), u16::from_be_bytes(*headers[self.at_udp..].first_chunk()?)))
    }
}
