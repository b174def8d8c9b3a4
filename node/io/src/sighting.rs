//! Sees on which device a probe of `pontoon trace` leaves this host, after routing, the firewall and NAT, and on which its reply
//! arrives, before them. See packet(7).

use std::io;
use std::mem::MaybeUninit;
use std::net::IpAddr;

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::filter::{JUMP_EQUAL, LOAD_HALF, LOAD_WORD, RETURN};

/// While it exists, the kernel runs its filter for every frame of the host. Dropping it blocks for some milliseconds.
/// Opening it needs CAP_NET_RAW.
#[derive(Debug)]
pub struct PacketWatch(Socket);

/// A load instruction, its offset from the start of the IP header, and the value that it must yield.
type Field = (u16, u32, u32);

const PACKET_TYPE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32;

impl PacketWatch {
    /// The probe has `mark` in its identification or flow label, and in the bytes 6 and 7 of its payload.
    pub fn departure(is_ipv4: bool, mark: u16) -> io::Result<PacketWatch> {
        let (in_header, in_payload) = if is_ipv4 { (4, 26) } else { (2, 46) };
        let fields = [
            (LOAD_WORD, PACKET_TYPE, libc::PACKET_OUTGOING.into()),
            (LOAD_HALF, in_header, mark.into()),
            (LOAD_HALF, in_payload, mark.into()),
        ];
        PacketWatch::open(&fields, &[])
    }

    /// The reply comes from `source`, and has the four bytes `token` at the offset 8 of its payload.
    pub fn arrival(source: IpAddr, token: u32) -> io::Result<PacketWatch> {
        let (header, source) = match source {
            IpAddr::V4(ip) => (20, (LOAD_WORD, 12, ip.to_bits())),
            IpAddr::V6(ip) => (40, (LOAD_WORD, 20, ip.to_bits() as u32)),
        };
        let foreign = [libc::PACKET_OUTGOING, libc::PACKET_OTHERHOST];
        PacketWatch::open(&[source, (LOAD_WORD, header + 8, token)], &foreign)
    }

    /// Receives the packets that have all `fields`, unless they are of one of the `excluded` packet types.
    fn open(fields: &[Field], excluded: &[u8]) -> io::Result<PacketWatch> {
        let reject = || SockFilter::new(RETURN, 0, 0, 0);
        let mut program = Vec::new();
        for &(load, at, value) in fields {
            program.extend([SockFilter::new(load, 0, 0, at), SockFilter::new(JUMP_EQUAL, 1, 0, value)]);
            program.push(reject());
        }
        program.push(SockFilter::new(LOAD_WORD, 0, 0, PACKET_TYPE));
        for &kind in excluded {
            program.extend([SockFilter::new(JUMP_EQUAL, 0, 1, kind.into()), reject()]);
        }
        program.push(SockFilter::new(RETURN, 0, 0, 1));
        // Protocol 0 receives nothing, so the filter is attached before the first frame can arrive.
        let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(Protocol::from(0)))?;
        socket.attach_filter(&program)?;
        socket.bind(&super::packet::address(0, libc::ETH_P_ALL as u16)?)?;
        Ok(PacketWatch(socket))
    }

    /// Returns the index of the first device on which the packet was seen.
    pub fn device(&self) -> Option<u32> {
        let (_, from) = self.0.peek_from(&mut [MaybeUninit::uninit()]).ok()?;
        // SAFETY: the storage is initialized, aligned for any address, and larger than a `sockaddr_ll`.
        let index = unsafe { (*from.as_ptr().cast::<libc::sockaddr_ll>()).sll_ifindex };
        index.try_into().ok()
    }
}
