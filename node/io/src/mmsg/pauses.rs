//! The routes on which the kernel has recently rejected a way of sending, such as UDP_SEGMENT.

use std::net::SocketAddr;

use ipsec::types::Millis;

use crate::clock::{Clock, SystemClock};

/// Time for which a route is paused after a rejection, in milliseconds.
const PAUSE_MS: u64 = 10_000;

/// Maximum number of paused routes. The oldest is evicted.
const PAUSES_MAX: usize = 64;

/// The peer, the rejected datagram length, and the end of each pause. Shorter datagrams are not paused.
pub(super) struct Pauses(Vec<(SocketAddr, usize, Millis)>);

impl Pauses {
    pub fn new() -> Pauses {
        Pauses(Vec::with_capacity(PAUSES_MAX))
    }

    pub fn contains(&self, peer: SocketAddr, stride: usize) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let now = SystemClock.now();
        self.0.iter().any(|&(paused, rejected, until)| paused == peer && stride >= rejected && now < until)
    }

    pub fn insert(&mut self, peer: SocketAddr, stride: usize) {
        let now = SystemClock.now();
        self.0.retain(|&(paused, _, until)| paused != peer && now < until);
        if self.0.len() == PAUSES_MAX {
            self.0.remove(0);
        }
        self.0.push((peer, stride, now.after(PAUSE_MS)));
    }
}
