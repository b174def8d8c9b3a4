//! The peers to which the kernel has refused a datagram with DF, each with the MTU that the kernel knows for it.
//!
//! An entry waits for the peer's next packet, which may never come. So a hash selects its slot, and it replaces the entry there.

use std::net::{IpAddr, SocketAddr};

const SLOT_BITS: u32 = 8;

#[derive(Debug)]
pub(super) struct Refusals {
    slots: Box<[Option<(SocketAddr, usize)>]>,
    /// The number of entries. Without any, a packet needs no hash.
    len: usize,
}

impl Refusals {
    pub fn new() -> Refusals {
        Refusals { slots: vec![None; 1 << SLOT_BITS].into(), len: 0 }
    }

    pub fn insert(&mut self, peer: SocketAddr, mtu: usize) {
        self.len += usize::from(self.slots[slot_of(peer)].replace((peer, mtu)).is_none());
    }

    #[inline]
    pub fn take(&mut self, peer: SocketAddr) -> Option<usize> {
        if self.len == 0 {
            return None;
        }
        let (_, mtu) = self.slots[slot_of(peer)].take_if(|(refused, _)| *refused == peer)?;
        self.len -= 1;
        Some(mtu)
    }
}

fn slot_of(peer: SocketAddr) -> usize {
    /// 2^64 divided by the golden ratio, which spreads consecutive numbers.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let address = match peer.ip() {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => (ip.to_bits() >> 64) as u64 ^ ip.to_bits() as u64,
    };
    ((address ^ u64::from(peer.port()) << 32).wrapping_mul(MULTIPLIER) >> (64 - SLOT_BITS)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_that_send_in_turn_each_get_their_mtu() {
        let peers =
            || (1..=20).map(|host| (SocketAddr::from(([192, 0, 2, host], 4_500)), 1_300 + usize::from(host)));
        let mut refusals = Refusals::new();
        peers().chain(peers()).for_each(|(peer, mtu)| refusals.insert(peer, mtu));
        for (peer, mtu) in peers() {
            assert_eq!([refusals.take(peer), refusals.take(peer)], [Some(mtu), None], "{peer}");
        }
        assert_eq!(refusals.len, 0);
    }
}
