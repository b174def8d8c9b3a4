//! Checks invariants against packet captures and the reports of nodes and clients. Each invariant has one file, whose
//! tests inject a violation.
//!
//! The checkers without a number cover what the invariants rest on. Each reports a violation under its file's name.
//!
//! A checker takes packets or views and returns the violations. An empty capture has no violations either, so every
//! checker also counts the items that it checked.

pub mod content;
pub mod disjoint_blocks;
pub mod history;
pub mod i10_equal;
pub mod i11_unauthenticated;
pub mod i12_secrets;
pub mod i1_no_repeats;
pub mod i2_within_blocks;
pub mod i3_same_bytes;
pub mod i4_survives;
pub mod i5_stays_deleted;
pub mod i6_one_owner;
pub mod i7_once;
pub mod i8_closed;
pub mod i9_one_client;
pub mod message_ids;
pub mod no_crash;
pub mod node_ids;
pub mod pcap;
pub mod raft_progress;
pub mod rekeys;
pub mod revisions;
pub mod skips;
pub mod view;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::str::FromStr;

use testbed_support::ensure;
use testbed_support::outcome::{Result, Stop};

/// The result of a checker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of packets or messages checked.
    pub checked: u64,
    pub violations: Vec<String>,
}

impl Report {
    /// Fails with the first violations, or if nothing was checked.
    pub fn must_hold(&self, invariant: &str) -> Result {
        self.must_not_break(invariant)?;
        ensure!(self.checked > 0, "{invariant}: the capture contains nothing to check");
        Ok(())
    }

    /// Like `must_hold`, but passes if nothing was checked.
    pub fn must_not_break(&self, invariant: &str) -> Result {
        if self.violations.is_empty() {
            return Ok(());
        }
        let shown = self.violations.iter().take(5).cloned().collect::<Vec<_>>().join("\n  ");
        let (count, checked) = (self.violations.len(), self.checked);
        Err(Stop::Broken(format!("{invariant}: {count} violations in {checked} packets:\n  {shown}")))
    }

    fn add(&mut self, violation: String) {
        self.violations.push(violation);
    }

    /// Asserts that the first violation contains `expected`, or that there is none.
    #[cfg(test)]
    fn assert_first(&self, expected: Option<&str>) {
        match expected {
            None => assert_eq!(self.violations, Vec::<String>::new()),
            Some(expected) => assert!(self.violations[0].contains(expected), "{self:?}"),
        }
    }
}

/// An IP prefix, such as `10.99.0.0/16`. Deliberately independent of the type in the code under test.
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
        let wrong = || Stop::Failed(format!("{text} is not a network"));
        let (ip, prefix) = text.split_once('/').ok_or_else(wrong)?;
        let ip: IpAddr = ip.parse().map_err(|_| wrong())?;
        let prefix: u32 = prefix.parse().map_err(|_| wrong())?;
        // IPv4 addresses occupy the upper bits, so that one mask works for both families.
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

/// Identifies contents without storing them. The inputs are not adversarial, so a weak hash suffices.
fn fingerprint(octets: &[u8]) -> (usize, u64) {
    let mut hasher = DefaultHasher::new();
    octets.hash(&mut hasher);
    (octets.len(), hasher.finish())
}
