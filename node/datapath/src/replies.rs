//! Packets for the TUN device that come from no tunnel: ICMP errors, and replies to translated connections.
//!
//! ICMP errors are rate-limited (RFC 1812, 4.3.2.8; RFC 4443, 2.4 f). Neither one sender nor one tunnel gets more of a
//! second's errors than remain, so a flood of long packets does not stop the path MTU discovery of the others.

use std::hash::{BuildHasher, Hash};
use std::net::SocketAddr;
use std::ops::Range;

use ipsec::esp::hash::NumberHasher;
use ipsec::esp::{Flow, pmtu};
use ipsec::types::{Millis, Segment};

/// Maximum ICMP errors per loop iteration. Other senders get theirs when they retry.
const ERRORS_PER_ITERATION: usize = 8;

/// Maximum ICMP errors per second.
const ERRORS_PER_SECOND: u16 = 400;

/// The counters among which senders and tunnels are hashed.
const COUNTERS: usize = 256;

#[derive(Debug)]
pub(super) struct Replies {
    pub octets: Vec<u8>,
    pub ranges: Vec<Range<usize>>,
    /// The ICMP errors in `octets`, each with the segment of the tunnel that it is about.
    pub errors: Vec<(Segment, Range<usize>)>,
    pub in_iteration: usize,
    second: u64,
    in_second: u16,
    by_sender: [u16; COUNTERS],
    by_tunnel: [u16; COUNTERS],
}

impl Default for Replies {
    fn default() -> Replies {
        Replies {
            octets: Vec::new(),
            ranges: Vec::new(),
            errors: Vec::new(),
            in_iteration: 0,
            second: 0,
            in_second: 0,
            by_sender: [0; COUNTERS],
            by_tunnel: [0; COUNTERS],
        }
    }
}

impl Replies {
    pub fn push(&mut self, packet: &[u8]) {
        self.ranges.push(self.octets.len()..self.octets.len() + packet.len());
        self.octets.extend_from_slice(packet);
    }

    /// Reports to the sender of `packet` that it exceeds the `mtu` of the tunnel to `peer`, unless a limit is reached.
    pub fn too_big(
        &mut self,
        now: Millis,
        (segment, peer): (Segment, SocketAddr),
        packet: &[u8],
        flow: &Flow,
        mtu: usize,
    ) {
        if self.second != now.0 / 1_000 {
            self.second = now.0 / 1_000;
            self.in_second = 0;
            self.by_sender.fill(0);
            self.by_tunnel.fill(0);
        }
        let (sender, tunnel) = (self.counter_of(flow.source), self.counter_of(peer));
        let used = self.by_sender[sender].max(self.by_tunnel[tunnel]);
        if self.in_iteration == ERRORS_PER_ITERATION || used >= ERRORS_PER_SECOND - self.in_second {
            return;
        }
        let start = self.octets.len();
        self.octets.resize(start + pmtu::ICMP_LEN_MAX, 0);
        let len = pmtu::too_big_reply(packet, flow, mtu, &mut self.octets[start..]);
        self.octets.truncate(start + len.unwrap_or(0));
        if let Some(len) = len {
            self.errors.push((segment, start..start + len));
            self.in_iteration += 1;
            self.in_second += 1;
            self.by_sender[sender] += 1;
            self.by_tunnel[tunnel] += 1;
        }
    }

    /// The hash includes the second, so that two keys do not keep sharing a counter.
    fn counter_of(&self, key: impl Hash) -> usize {
        NumberHasher.hash_one((self.second, key)) as usize % COUNTERS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_sender_or_tunnel_gets_half_of_the_errors() {
        let errors = |replies: &mut Replies, sender: u8, port: u32| {
            let mut packet =
                vec![0x45, 0, 0x05, 0xdc, 0, 0, 0x40, 0, 64, 17, 0, 0, 10, 0, 0, sender, 10, 9, 0, 1];
            packet.resize(1_500, 0);
            let before = replies.errors.len();
            replies.in_iteration = 0;
            replies.too_big(
                Millis(0),
                (Segment(0), ([203, 0, 113, 9], port as u16).into()),
                &packet,
                &Flow::of(&packet).unwrap(),
                1_400,
            );
            replies.errors.len() - before
        };
        let floods: [fn(u32) -> (u8, u32); 2] =
            [|turn| (1, 1_000 + turn % 100), |turn| (1 + turn as u8 % 100, 1_000)];
        for flood in floods {
            let mut replies = Replies::default();
            let sent: usize =
                (0..5_000).map(flood).map(|(sender, child)| errors(&mut replies, sender, child)).sum();
            assert_eq!((sent, errors(&mut replies, 200, 7_000)), (200, 1));
        }
    }
}
