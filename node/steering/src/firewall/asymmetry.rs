//! Finds out whether the host's firewall drops packets of a flow whose other direction crosses another node.
//!
//! ```text
//!   a worker samples such a packet ─> a chain drops `ct state invalid` ─> a counter sees invalid packets of that source
//! ```
//!
//! The counter makes any remedy end the report, also one that exempts the flow from tracking. Its table exists only while
//! the first two conditions hold, so it never turns connection tracking on.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use node_io::nftables::Expression::{Bits, Count, Is, IsNot, Meta, Network, TrackingState};
use node_io::nftables::{Change, Expression, Hook, Table};

use super::packet::INVALID;
use crate::ranges::octets;

const TABLE: &str = "pontoon_asymmetry";
const CHAIN: &str = "forward";
const COUNTER: &str = "invalid";

/// How long a sampled source is watched, and how long a report outlasts the last drop.
const HOLD: Duration = Duration::from_secs(20);
const SOURCES_MAX: usize = 16;

#[derive(Debug)]
pub struct AsymmetryWatch {
    tun: String,
    /// The sampled sources, each with a destination and the time of its latest sample.
    sources: BTreeMap<IpAddr, (IpAddr, Instant)>,
    counter: Option<Counter>,
    dropped_at: Option<Instant>,
}

#[derive(Debug)]
struct Counter {
    table: Table,
    sources: Vec<IpAddr>,
    packets: u64,
}

impl AsymmetryWatch {
    pub fn new(tun: &str) -> AsymmetryWatch {
        AsymmetryWatch { tun: tun.to_owned(), sources: BTreeMap::new(), counter: None, dropped_at: None }
    }

    /// Adds the source and destination of each new sample. Returns those of one recent flow, if there is any.
    pub fn record(
        &mut self,
        samples: impl Iterator<Item = (IpAddr, IpAddr)>,
        now: Instant,
    ) -> Option<(IpAddr, IpAddr)> {
        self.sources.retain(|_, (_, at)| now < *at + HOLD);
        for (source, destination) in samples {
            if self.sources.len() < SOURCES_MAX || self.sources.contains_key(&source) {
                self.sources.entry(source).or_insert((destination, now)).1 = now;
            }
        }
        self.sources.first_key_value().map(|(source, (destination, _))| (*source, *destination))
    }

    /// Returns true if packets of the recorded sources were invalid recently. `is_filtered` says whether a chain drops such.
    pub fn has_drops(&mut self, is_filtered: bool, now: Instant) -> io::Result<bool> {
        if !is_filtered || self.sources.is_empty() {
            (self.counter, self.dropped_at) = (None, None);
            return Ok(false);
        }
        let mut counter = match self.counter.take() {
            Some(mut counter) => {
                let packets = counter.table.count(COUNTER)?.packets;
                if std::mem::replace(&mut counter.packets, packets) < packets {
                    self.dropped_at = Some(now);
                }
                counter
            }
            None => Counter { table: Table::owned(TABLE)?, sources: Vec::new(), packets: 0 },
        };
        if !self.sources.keys().eq(&counter.sources) {
            (counter.sources, counter.packets) = (self.sources.keys().copied().collect(), 0);
            counter.table.replace(&content(&self.tun, &counter.sources))?;
        }
        self.counter = Some(counter);
        Ok(self.dropped_at.is_some_and(|at| now < at + HOLD))
    }
}

fn content(tun: &str, sources: &[IpAddr]) -> Vec<Change> {
    let rule = |&source: &IpAddr| {
        let (family, field) = match source {
            IpAddr::V4(_) => (libc::NFPROTO_IPV4, Network { at: 12, len: 4 }),
            IpAddr::V6(_) => (libc::NFPROTO_IPV6, Network { at: 8, len: 16 }),
        };
        let mut expressions = Vec::from(Expression::device(libc::NFT_META_IIFNAME, tun));
        expressions.extend([
            Meta(libc::NFT_META_NFPROTO as u32),
            Is(vec![family as u8]),
            field,
            Is(octets(source)),
        ]);
        let invalid = Bits { keep: INVALID.to_ne_bytes().into(), flip: vec![0; 4] };
        expressions.extend([TrackingState, invalid, IsNot(vec![0; 4]), Count(COUNTER)]);
        Change::Rule { chain: CHAIN, expressions }
    };
    let chain = Change::Chain { name: CHAIN, hook: Hook::EarlyForward };
    [Change::Counter { name: COUNTER }, chain].into_iter().chain(sources.iter().map(rule)).collect()
}
