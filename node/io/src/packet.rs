//! A packet socket for one kind of Ethernet frame on one device or on all, used to answer ARP and neighbour discovery, to
//! test reception, and to control forwarding in the kernel.
//!
//! A kernel filter ensures that the socket wakes only for the selected kind of frame. See packet(7).

use std::io::{self, Read, Write};
use std::mem;

use socket2::{Domain, Protocol, SockAddr, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::filter::{JUMP_EQUAL, LOAD_BYTE, LOAD_HALF, RETURN};

/// Maximum frame length that is read. ARP and neighbour discovery frames are much shorter.
pub const FRAME_LEN_MAX: usize = 1_514;

/// The kind of frame that a socket receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frames {
    Arp,
    /// ICMPv6 neighbour solicitations and advertisements without extension headers (RFC 4861, 4.3 and 4.4).
    Neighbour,
    /// IP packets of `TEST_PROTOCOL`.
    Test4,
    Test6,
    /// Frames of `TEST_ETHERTYPE`.
    TestEthertype,
}

/// The first EtherType for local experiments (RFC 7042, B.2).
pub const TEST_ETHERTYPE: u16 = 0x88b5;

/// An IP protocol number reserved for experiments (RFC 3692, 2.1), which hosts do not otherwise use.
pub const TEST_PROTOCOL: u8 = 253;

/// Sends and receives Ethernet frames of one device.
#[derive(Debug)]
pub struct PacketSocket {
    socket: AsyncFd<Socket>,
    link: i32,
}

impl PacketSocket {
    /// Needs CAP_NET_RAW and a tokio runtime; works in the network namespace of the calling thread. With `link` 0, the
    /// socket receives from all devices and sends with `send_on`.
    pub fn open(link: u32, frames: Frames) -> io::Result<PacketSocket> {
        let link = i32::try_from(link).map_err(|_| io::ErrorKind::InvalidInput)?;
        // Protocol 0 receives nothing, so the filter is attached before the first frame can arrive.
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(0)))?;
        socket.set_nonblocking(true)?;
        socket.attach_filter(&filter(frames))?;
        socket.bind(&address(link, ethertype(frames) as u16)?)?;
        // SAFETY: the socket owns its descriptor, which stays open and unchanged until the `AsyncFd` is dropped.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(PacketSocket { socket, link })
    }

    /// Joins a multicast group for the lifetime of the socket.
    pub fn join(&self, group: [u8; 6]) -> io::Result<()> {
        let mut request = libc::packet_mreq {
            mr_ifindex: self.link,
            mr_type: libc::PACKET_MR_MULTICAST as u16,
            mr_alen: group.len() as u16,
            mr_address: [0; 8],
        };
        request.mr_address[..group.len()].copy_from_slice(&group);
        super::socket::set(&self.socket, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, request)
    }

    /// False once the device has been unregistered. The socket then stays unbound, even if a new device gets the same index.
    pub fn is_bound(&self) -> bool {
        self.socket.get_ref().local_addr().is_ok_and(|address| {
            // SAFETY: the storage is zeroed, aligned for and larger than a `sockaddr_ll`, and lives during the read.
            let bound = unsafe { (*address.as_ptr().cast::<libc::sockaddr_ll>()).sll_ifindex };
            bound == self.link
        })
    }

    /// Waits for a frame and returns its length. A frame longer than the buffer is truncated.
    pub async fn receive(&self, frame: &mut [u8]) -> io::Result<usize> {
        self.socket.async_io(Interest::READABLE, |mut socket| socket.read(frame)).await
    }

    /// Sends a frame with its Ethernet header.
    pub async fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.socket.async_io(Interest::WRITABLE, |mut socket| socket.write(frame)).await.map(drop)
    }

    /// Sends a frame of any kind on the device with index `link`, without waiting for buffer space.
    pub fn send_on(&self, link: u32, frame: &[u8]) -> io::Result<()> {
        let (Ok(link), Some(&[high, low])) = (i32::try_from(link), frame.get(12..14)) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        self.socket.get_ref().send_to(frame, &address(link, u16::from_be_bytes([high, low]))?).map(drop)
    }
}

fn ethertype(frames: Frames) -> i32 {
    match frames {
        Frames::Arp => libc::ETH_P_ARP,
        Frames::Test4 => libc::ETH_P_IP,
        Frames::Neighbour | Frames::Test6 => libc::ETH_P_IPV6,
        Frames::TestEthertype => TEST_ETHERTYPE.into(),
    }
}

pub(super) fn address(link: i32, ethertype: u16) -> io::Result<SockAddr> {
    // SAFETY: the storage is zeroed and larger than a `sockaddr_ll`, which has no padding that must be set and is
    // valid for all zeros; the length written is that of the type.
    let (_, address) = unsafe {
        SockAddr::try_init(|storage, len| {
            let address = storage.cast::<libc::sockaddr_ll>();
            (*address).sll_family = libc::AF_PACKET as u16;
            (*address).sll_protocol = ethertype.to_be();
            (*address).sll_ifindex = link;
            *len = mem::size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })?
    };
    Ok(address)
}

/// Builds a classic BPF filter. Offsets count from the Ethernet header.
fn filter(frames: Frames) -> Vec<SockFilter> {
    let accept = SockFilter::new(RETURN, 0, 0, FRAME_LEN_MAX as u32);
    let reject = SockFilter::new(RETURN, 0, 0, 0);
    match frames {
        Frames::Arp | Frames::TestEthertype => vec![
            SockFilter::new(LOAD_HALF, 0, 0, 12),
            SockFilter::new(JUMP_EQUAL, 0, 1, ethertype(frames) as u32),
            accept,
            reject,
        ],
        // The protocol, or the next header, behind 14 octets of Ethernet.
        Frames::Test4 | Frames::Test6 => vec![
            SockFilter::new(LOAD_BYTE, 0, 0, if frames == Frames::Test4 { 14 + 9 } else { 14 + 6 }),
            SockFilter::new(JUMP_EQUAL, 0, 1, u32::from(TEST_PROTOCOL)),
            accept,
            reject,
        ],
        Frames::Neighbour => vec![
            SockFilter::new(LOAD_HALF, 0, 0, 12),
            SockFilter::new(JUMP_EQUAL, 0, 6, libc::ETH_P_IPV6 as u32),
            // Next header, behind 14 octets of Ethernet.
            SockFilter::new(LOAD_BYTE, 0, 0, 14 + 6),
            SockFilter::new(JUMP_EQUAL, 0, 4, libc::IPPROTO_ICMPV6 as u32),
            // Type, behind 40 octets of IPv6.
            SockFilter::new(LOAD_BYTE, 0, 0, 14 + 40),
            SockFilter::new(JUMP_EQUAL, 1, 0, 135),
            SockFilter::new(JUMP_EQUAL, 0, 1, 136),
            accept,
            reject,
        ],
    }
}
