//! The packets of one Child SA that access rules have denied: their number, and the last few destinations.

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::hash::NumberHasher;
use super::selectors::number;
use super::{DropReason, Flow};
use crate::limits::DENIED_DESTINATIONS;
use crate::policy::Selector;
use crate::policy::access::Target;

/// Written by one thread without a lock, and read by any.
#[derive(Debug, Default)]
pub struct Denied {
    pub packets: AtomicU64,
    /// Newest first. It is allocated at the first denial, which most SAs never have.
    recent: OnceLock<Box<[[AtomicU64; 3]; DENIED_DESTINATIONS]>>,
}

const HAS_PORT: u64 = 1 << 24;
const IS_IPV6: u64 = 1 << 25;
const IS_USED: u64 = 1 << 26;

impl Denied {
    /// Returns the last distinct destinations, newest first.
    pub fn destinations(&self) -> Vec<Selector> {
        let slots = self.recent.get().into_iter().flat_map(|slots| slots.iter());
        slots.filter_map(|slot| decode(slot.each_ref().map(|word| word.load(Relaxed)))).collect()
    }

    #[cold]
    pub(super) fn record(&self, flow: &Flow) -> DropReason {
        self.packets.store(self.packets.load(Relaxed) + 1, Relaxed);
        let newest = encode(Target::of(flow));
        let mut moving = newest;
        for slot in self.recent.get_or_init(Box::default).iter() {
            moving = [0, 1, 2].map(|at| slot[at].swap(moving[at], Relaxed));
            if moving == newest {
                break;
            }
        }
        DropReason::Access
    }
}

/// The last word includes a hash of the others, by which a reader skips a slot that is being written.
fn encode(Target { address, protocol, port }: Target) -> [u64; 3] {
    let (bits, family) = (number(address), if address.is_ipv6() { IS_IPV6 } else { 0 });
    let service = (u64::from(protocol) << 16) | port.map_or(0, |port| HAS_PORT | u64::from(port));
    [(bits >> 64) as u64, bits as u64, (NumberHasher.hash_one(bits) << 32) | IS_USED | family | service]
}

fn decode(words @ [high, low, rest]: [u64; 3]) -> Option<Selector> {
    let address = match rest & IS_IPV6 {
        0 => IpAddr::V4((low as u32).into()),
        _ => IpAddr::V6(((u128::from(high) << 64) | u128::from(low)).into()),
    };
    let (protocol, port) = ((rest >> 16) as u8, (rest & HAS_PORT != 0).then_some(rest as u16));
    let (start_port, end_port) = (port.unwrap_or(0), port.unwrap_or(u16::MAX));
    let selector = Selector { protocol, start_port, end_port, ..Selector::host(address) };
    (encode(Target { address, protocol, port }) == words).then_some(selector)
}
