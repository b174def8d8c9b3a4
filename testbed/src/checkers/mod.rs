//! Proves invariants (DESIGN, 2) from what was on the cables and what nodes and clients say: one file each, each with a
//! planted fault in its tests.
//!
//! Those whose name begins with `s` go beyond the design's invariants. The other properties of that list are:
//!
//! ```text
//!   S1 S2  I1     S6 S8  I3     S10      I5     S13  I7     S16 S17  I8      S19  `revisions`
//!   S3     I2     S9     I4     S11 S12  I6     S15  I9     S18      I10     S22  I12
//! ```
//!
//! S14, that no forged packet moves a replay window, shows on no cable: the fuzz target `inbound` holds it.
//!
//! A checker takes packets or views and gives the list of what is wrong. An empty list says nothing about an empty capture, so
//! every checker also counts what it looked at.

pub mod history;
pub mod i10_equal;
pub mod i11_unauthenticated;
pub mod i1_no_repeats;
pub mod i2_within_blocks;
pub mod i3_same_bytes;
pub mod i4_survives;
pub mod i5_stays_deleted;
pub mod i6_one_owner;
pub mod i7_once;
pub mod i8_closed;
pub mod i9_one_client;
pub mod pcap;
pub mod revisions;
pub mod s20_never_back;
pub mod s21_node_ids;
pub mod s22_secrets;
pub mod s23_rekeys;
pub mod s24_no_crash;
pub mod s4_blocks;
pub mod s5_skips;
pub mod s7_message_ids;
pub mod view;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::str::FromStr;

use crate::ensure;
use crate::support::outcome::{Result, Stop};

/// What a checker found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Packets or messages that were judged.
    pub judged: u64,
    pub violations: Vec<String>,
}

impl Report {
    /// An error naming the first violations, or saying that there was nothing to judge.
    pub fn must_hold(&self, invariant: &str) -> Result {
        self.must_not_break(invariant)?;
        ensure!(self.judged > 0, "{invariant}: the capture holds nothing to judge");
        Ok(())
    }

    /// As `must_hold`, where there may be nothing to judge.
    pub fn must_not_break(&self, invariant: &str) -> Result {
        if self.violations.is_empty() {
            return Ok(());
        }
        let shown = self.violations.iter().take(5).cloned().collect::<Vec<_>>().join("\n  ");
        let (count, judged) = (self.violations.len(), self.judged);
        Err(Stop::Broken(format!("{invariant}: {count} violations in {judged} packets:\n  {shown}")))
    }
}

/// A prefix, as `10.99.0.0/16`. Not the one of the crate that is judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    bits: u128,
    mask: u128,
    ipv4: bool,
}

impl Network {
    pub fn contains(&self, ip: IpAddr) -> bool {
        ip.is_ipv4() == self.ipv4 && bits(ip) & self.mask == self.bits
    }
}

impl FromStr for Network {
    type Err = Stop;

    fn from_str(text: &str) -> Result<Network> {
        let wrong = || Stop::Failed(format!("{text} is no network"));
        let (ip, prefix) = text.split_once('/').ok_or_else(wrong)?;
        let ip: IpAddr = ip.parse().map_err(|_| wrong())?;
        let prefix: u32 = prefix.parse().map_err(|_| wrong())?;
        // IPv4 stands in the upper bits, so that one mask serves both.
        let mask = u128::MAX.checked_shl(128 - prefix).unwrap_or(0);
        Ok(Network { bits: bits(ip) & mask, mask, ipv4: ip.is_ipv4() })
    }
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(u32::from(ip)) << 96,
        IpAddr::V6(ip) => u128::from(ip),
    }
}

/// Tells contents apart without keeping them. Nobody chooses these contents to collide.
fn fingerprint(octets: &[u8]) -> (usize, u64) {
    let mut hasher = DefaultHasher::new();
    octets.hash(&mut hasher);
    (octets.len(), hasher.finish())
}
