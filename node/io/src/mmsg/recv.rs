//! recvmmsg into a `RecvBatch`.
//!
//! Truncated messages are dropped: with MSG_TRUNC part of the datagram is lost, and with MSG_CTRUNC the size of the
//! aggregated datagrams is unknown. Socket errors caused by ICMP messages are ignored.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;

use super::{Arrays, CMSG_HEADER, CONTROL_LEN, Kind, is_transient, name};
use crate::batch::{RECV_SLOTS, RecvBatch, SLOT_LEN, SlotMeta};
use crate::drops::{Drop, Drops};

/// Number of slots offered while aggregates are large. More would evict each other from the cache.
const SLOTS_LARGE: usize = 8;

/// Mean message size in bytes from which aggregates count as large.
const LARGE_AGGREGATE_LEN: usize = 8_192;

/// A batched receiver.
pub struct Receiver {
    arrays: Arrays<RECV_SLOTS>,
    kind: Kind,
    /// Number of slots offered in the next call.
    slots: usize,
    /// The last reported value of the kernel's drop counter.
    overflow: u32,
    /// The reason under which kernel drops are counted.
    overflow_reason: Drop,
}

impl Receiver {
    pub fn new(kind: Kind) -> Receiver {
        Receiver {
            arrays: Arrays::new(),
            kind,
            slots: RECV_SLOTS,
            overflow: 0,
            overflow_reason: Drop::ReceiveQueue,
        }
    }

    /// Counts subsequent kernel drops as filter drops.
    pub fn mark_filtered(&mut self) {
        self.overflow_reason = Drop::Filtered;
    }

    /// Refills the batch and returns the number of datagrams, or 0 after a transient error.
    pub fn receive(
        &mut self,
        fd: BorrowedFd<'_>,
        batch: &mut RecvBatch,
        drops: &mut Drops,
    ) -> io::Result<usize> {
        batch.clear();
        for slot in 0..self.slots {
            self.arrays.set(slot, batch.slot(slot).as_mut_ptr(), SLOT_LEN, name::LEN, CONTROL_LEN);
        }
        // SAFETY: the first `slots` messages point to disjoint buffers in the batch and the arrays, with correct
        // lengths. All buffers outlive the call, and nothing else references them during it.
        let number = unsafe {
            libc::recvmmsg(
                fd.as_raw_fd(),
                self.arrays.messages.as_mut_ptr(),
                self.slots as libc::c_uint,
                libc::MSG_DONTWAIT,
                ptr::null_mut(),
            )
        };
        if number < 0 {
            let error = io::Error::last_os_error();
            return if is_transient(&error) { Ok(0) } else { Err(error) };
        }
        let number = number as usize;
        let mut octets = 0;
        for slot in 0..number {
            octets += self.arrays.messages[slot].msg_len as usize;
            self.accept(slot, batch, drops);
        }
        batch.is_full = number == self.slots;
        let large = number > 0 && octets / number >= LARGE_AGGREGATE_LEN;
        self.slots = if large { SLOTS_LARGE } else { RECV_SLOTS };
        Ok(batch.len())
    }

    fn accept(&mut self, slot: usize, batch: &mut RecvBatch, drops: &mut Drops) {
        let message = &self.arrays.messages[slot];
        let (flags, len) = (message.msg_hdr.msg_flags, message.msg_len as usize);
        let control_len = message.msg_hdr.msg_controllen.min(CONTROL_LEN);
        let control_data = ControlData::parse(&self.arrays.controls[slot].0[..control_len]);
        if let Some(overflow) = control_data.overflow {
            drops.count(self.overflow_reason, u64::from(overflow.wrapping_sub(self.overflow)));
            self.overflow = overflow;
        }
        if flags & libc::MSG_TRUNC != 0 || len > SLOT_LEN {
            return drops.count(Drop::Oversized, 1);
        }
        if flags & libc::MSG_CTRUNC != 0 {
            return drops.count(Drop::ControlTruncated, 1);
        }
        let Some(mut peer) = self.arrays.names[slot].read(message.msg_hdr.msg_namelen as usize) else {
            return drops.count(Drop::BadSource, 1);
        };
        let mut filled = SlotMeta { peer, tos: control_data.tos, skip: 0, len, stride: control_data.stride };
        match self.kind {
            // No reply can be sent to port 0.
            Kind::Udp if peer.port() == 0 => return drops.count(Drop::BadSource, 1),
            Kind::Udp => {}
            Kind::Esp => {
                // For raw IPv6 sockets the kernel reports the protocol number as the port.
                peer.set_port(0);
                filled = SlotMeta { peer, stride: 0, ..filled };
                if peer.is_ipv4() {
                    let Some((skip, tos)) = ipv4_header(&batch.slot(slot)[..len]) else {
                        return drops.count(Drop::BadHeader, 1);
                    };
                    filled = SlotMeta { tos, skip, len: len - skip, ..filled };
                }
            }
        }
        batch.accept(slot, filled, drops);
    }
}

/// Returns the length and TOS octet of the IPv4 header from a raw socket, or `None` if it is incomplete.
fn ipv4_header(packet: &[u8]) -> Option<(usize, u8)> {
    let first = *packet.first()?;
    let len = usize::from(first & 0x0f) * 4;
    (first >> 4 == 4 && len >= 20 && len <= packet.len()).then(|| (len, packet[1]))
}

/// The parsed control data of a message.
#[derive(Debug, Default, PartialEq, Eq)]
struct ControlData {
    /// Size in bytes of each aggregated datagram; 0 if not aggregated.
    stride: usize,
    tos: u8,
    overflow: Option<u32>,
}

impl ControlData {
    fn parse(mut control: &[u8]) -> ControlData {
        let mut control_data = ControlData::default();
        while let Some((level, kind, data)) = next_entry(&mut control) {
            let number = data.first_chunk().map(|octets| i32::from_ne_bytes(*octets));
            match (level, kind, number) {
                (libc::SOL_UDP, libc::UDP_GRO, Some(stride)) => {
                    control_data.stride = usize::try_from(stride).unwrap_or(0)
                }
                // One octet for IPv4, an int for IPv6.
                (libc::IPPROTO_IP, libc::IP_TOS, _) => control_data.tos = data.first().copied().unwrap_or(0),
                (libc::IPPROTO_IPV6, libc::IPV6_TCLASS, Some(class)) => control_data.tos = class as u8,
                (libc::SOL_SOCKET, libc::SO_RXQ_OVFL, Some(count)) => {
                    control_data.overflow = Some(count as u32)
                }
                _ => {}
            }
        }
        control_data
    }
}

/// Returns the level, type and data of the next entry, or `None` at the first incomplete entry.
fn next_entry<'a>(control: &mut &'a [u8]) -> Option<(i32, i32, &'a [u8])> {
    const WORD: usize = size_of::<usize>();
    let whole: &'a [u8] = control;
    let len = usize::from_ne_bytes(*whole.first_chunk::<WORD>()?);
    let int = |at: usize| Some(i32::from_ne_bytes(*whole.get(at..)?.first_chunk()?));
    let (level, kind) = (int(WORD)?, int(WORD + 4)?);
    let data = whole.get(CMSG_HEADER..len)?;
    *control = whole.get(len.next_multiple_of(WORD)..).unwrap_or_default();
    Some((level, kind, data))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(level: i32, kind: i32, data: &[u8]) -> Vec<u8> {
        let len = CMSG_HEADER + data.len();
        let mut out = len.to_ne_bytes().to_vec();
        out.extend(level.to_ne_bytes());
        out.extend(kind.to_ne_bytes());
        out.extend(data);
        out.resize(len.next_multiple_of(8), 0);
        out
    }

    #[test]
    fn control_data_is_read_in_any_order() {
        let stride = entry(libc::SOL_UDP, libc::UDP_GRO, &1_432i32.to_ne_bytes());
        let tos = entry(libc::IPPROTO_IP, libc::IP_TOS, &[0x2e]);
        let class = entry(libc::IPPROTO_IPV6, libc::IPV6_TCLASS, &3i32.to_ne_bytes());
        let lost = entry(libc::SOL_SOCKET, libc::SO_RXQ_OVFL, &7u32.to_ne_bytes());
        let control_data = ControlData { stride: 1_432, tos: 0x2e, overflow: Some(7) };
        assert_eq!(ControlData::parse(&[stride.clone(), tos.clone(), lost.clone()].concat()), control_data);
        assert_eq!(ControlData::parse(&[lost, tos, stride].concat()), control_data);
        assert_eq!(ControlData::parse(&class).tos, 3);
        assert_eq!(ControlData::parse(&[]), ControlData::default());
    }

    /// Simulates receiving `len` bytes in slot 0 with the given flags, source address and control data.
    fn accept(kind: Kind, flags: i32, len: u32, from: Option<&str>, control: &[u8]) -> (RecvBatch, Drops) {
        let (mut receiver, mut batch, mut drops) = (Receiver::new(kind), RecvBatch::new(), Drops::default());
        batch.slot(0)[..20]
            .copy_from_slice(&[0x45, 2, 0, 40, 0, 0, 0, 0, 9, 50, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2]);
        if let Some(from) = from {
            let from: std::net::SocketAddr = from.parse().unwrap();
            let len = receiver.arrays.names[0].write(from, from.port());
            receiver.arrays.messages[0].msg_hdr.msg_namelen = len as u32;
        }
        receiver.arrays.controls[0].0[..control.len()].copy_from_slice(control);
        let message = &mut receiver.arrays.messages[0];
        (message.msg_len, message.msg_hdr.msg_flags) = (len, flags);
        message.msg_hdr.msg_controllen = control.len();
        receiver.accept(0, &mut batch, &mut drops);
        (batch, drops)
    }

    #[test]
    fn unusable_messages_are_counted_by_reason() {
        let from = Some("192.0.2.1:4500");
        let udp = Kind::Udp;
        let rows = [
            (udp, libc::MSG_TRUNC, 65_536, from, Drop::Oversized),
            (udp, 0, 65_537, from, Drop::Oversized),
            (udp, 0, u32::MAX, from, Drop::Oversized),
            (udp, libc::MSG_CTRUNC, 2_000, from, Drop::ControlTruncated),
            (udp, 0, 2_000, None, Drop::BadSource),
            (udp, 0, 2_000, Some("192.0.2.1:0"), Drop::BadSource),
            (udp, 0, 0, from, Drop::Empty),
            (Kind::Esp, 0, 19, Some("192.0.2.1:0"), Drop::BadHeader),
            (Kind::Esp, 0, 20, Some("192.0.2.1:0"), Drop::Empty),
            (Kind::Esp, 0, 0, Some("[2001:db8::1]:50"), Drop::Empty),
        ];
        for (kind, flags, len, from, reason) in rows {
            let (batch, drops) = accept(kind, flags, len, from, &[]);
            assert!(batch.is_empty());
            assert_eq!((drops.get(reason), drops.total()), (1, 1), "{kind:?} {flags} {len} {from:?}");
        }
        let (batch, drops) = accept(Kind::Esp, 0, 40, Some("192.0.2.1:0"), &[]);
        assert_eq!((batch.datagrams()[0].len(), batch.datagrams()[0].tos, drops.total()), (20, 2, 0));
    }

    #[test]
    fn kernel_drops_are_counted_once() {
        let lost = entry(libc::SOL_SOCKET, libc::SO_RXQ_OVFL, &7u32.to_ne_bytes());
        let (batch, drops) = accept(Kind::Udp, 0, 100, Some("192.0.2.1:1"), &lost);
        assert_eq!((batch.len(), drops.get(Drop::ReceiveQueue)), (1, 7));
    }

    proptest! {
        #[test]
        fn arbitrary_control_data_causes_no_panic(
            flags in prop::sample::select(vec![0, libc::MSG_TRUNC, libc::MSG_CTRUNC]), len in 0u32..70_000,
            control in prop::collection::vec(any::<u8>(), 0..CONTROL_LEN), stride: i32, small in 0i32..100, esp: bool,
        ) {
            let kind = if esp { Kind::Esp } else { Kind::Udp };
            accept(kind, flags, len, Some("192.0.2.1:9"), &control);
            for stride in [stride, small] {
                let control = entry(libc::SOL_UDP, libc::UDP_GRO, &stride.to_ne_bytes());
                let (batch, drops) = accept(Kind::Udp, 0, len, Some("192.0.2.1:9"), &control);
                let taken: usize = batch.datagrams().iter().map(|datagram| datagram.len()).sum();
                prop_assert!(drops.total() > 0 || taken == len as usize);
            }
        }
    }

    #[test]
    fn malformed_control_data_is_ignored() {
        let good = entry(libc::SOL_UDP, libc::UDP_GRO, &1_432i32.to_ne_bytes());
        for cut in 0..CMSG_HEADER + 4 {
            assert_eq!(ControlData::parse(&good[..cut]).stride, 0, "cut to {cut}");
        }
        for len in [0, 1, 15, 16, 19, 1_000, usize::MAX] {
            let mut bad = good.clone();
            bad[..8].copy_from_slice(&len.to_ne_bytes());
            assert_eq!(ControlData::parse(&bad).stride, 0, "length {len}");
        }
        let negative = entry(libc::SOL_UDP, libc::UDP_GRO, &(-1i32).to_ne_bytes());
        assert_eq!(ControlData::parse(&negative).stride, 0);
    }

    #[test]
    fn incomplete_ipv4_header_is_rejected() {
        let packet = |first: u8, len: usize| {
            let mut packet = vec![0; len];
            packet[0] = first;
            packet[1] = 9;
            packet
        };
        assert_eq!(ipv4_header(&packet(0x45, 28)), Some((20, 9)));
        assert_eq!(ipv4_header(&packet(0x46, 28)), Some((24, 9)));
        for bad in [packet(0x45, 19), packet(0x4f, 28), packet(0x44, 28), packet(0x65, 60)] {
            assert_eq!(ipv4_header(&bad), None, "{bad:?}");
        }
        assert_eq!(ipv4_header(&[]), None);
    }
}
