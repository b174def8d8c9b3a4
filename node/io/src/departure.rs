//! Sees on which device a probe of `pontoon trace` leaves this host, after routing, the firewall and NAT. See packet(7).

use std::io;
use std::mem::MaybeUninit;

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::filter::{JUMP_EQUAL, LOAD_HALF, LOAD_WORD, RETURN};

/// While it exists, the kernel runs its filter for every frame of the host. Dropping it blocks for some milliseconds.
#[derive(Debug)]
pub struct Departure(Socket);

impl Departure {
    /// The probe has `mark` in its identification or flow label, and in the bytes 6 and 7 of its payload. Needs CAP_NET_RAW.
    pub fn watch(is_ipv4: bool, mark: u16) -> io::Result<Departure> {
        let (in_header, in_payload) = if is_ipv4 { (4, 26) } else { (2, 46) };
        // Protocol 0 receives nothing, so the filter is attached before the first frame can arrive.
        let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(Protocol::from(0)))?;
        socket.attach_filter(&[
            SockFilter::new(LOAD_WORD, 0, 0, (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32),
            SockFilter::new(JUMP_EQUAL, 0, 5, libc::PACKET_OUTGOING.into()),
            SockFilter::new(LOAD_HALF, 0, 0, in_header),
            SockFilter::new(JUMP_EQUAL, 0, 3, mark.into()),
            SockFilter::new(LOAD_HALF, 0, 0, in_payload),
            SockFilter::new(JUMP_EQUAL, 0, 1, mark.into()),
            SockFilter::new(RETURN, 0, 0, 1),
            SockFilter::new(RETURN, 0, 0, 0),
        ])?;
        socket.bind(&super::packet::address(0, libc::ETH_P_ALL as u16)?)?;
        Ok(Departure(socket))
    }

    /// Returns the index of the first device through which the probe has left.
    pub fn device(&self) -> Option<u32> {
        let (_, from) = self.0.peek_from(&mut [MaybeUninit::uninit()]).ok()?;
        // SAFETY: the storage is initialized, aligned for any address, and larger than a `sockaddr_ll`.
        let index = unsafe { (*from.as_ptr().cast::<libc::sockaddr_ll>()).sll_ifindex };
        index.try_into().ok()
    }
}
