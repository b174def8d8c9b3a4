//! Network checks: a gateway that is alive but cannot carry traffic gives up its segments.
//!
//! ```text
//!   side ─> probes ─> a check fails ─> the other nodes' results ─> compare ─> hold_down ─> the member's `cut_off` flag
//! ```
//!
//! The node whose check fails makes the comparison. A healthy cluster thus exchanges no results, a change of leader loses no
//! state, and a leader of any release moves the segments, as it does for a lost carrier.

mod cluster_links;
mod compare;
mod congestion;
mod memory;
mod onset;
mod probes;
mod side;
mod task;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

pub use memory::Memory;
pub use onset::Counters;
use serde::{Deserialize, Serialize};
pub use task::{CheckContext, start};

/// The host's view of the outside, which is side 0, and the inside.
pub trait Network: Send + Sync {
    fn link(&self, side: usize) -> Link;

    /// Returns `None` if no probe can be sent, as without the device.
    fn open(&self, side: usize, to: IpAddr) -> Option<Box<dyn Echo>>;

    /// Returns the bytes that the device has received and sent.
    fn traffic(&self, side: usize) -> Option<[u64; 2]>;

    /// Returns what the devices of `advertise` have received and sent.
    fn cluster_traffic(&self) -> Option<[Counters; 2]> {
        None
    }
}

/// Probes to one address. Neither method waits.
pub trait Echo: Debug + Send + Sync {
    /// A probe that cannot be sent counts as lost.
    fn send(&mut self, sequence: u16, size: Size);

    /// Returns the sequence number of the next reply.
    fn receive(&mut self) -> Option<u16>;
}

/// The device of one side, and what to check through it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub mtu: u32,
    /// The address that the other nodes probe.
    pub own: Option<IpAddr>,
    /// The networks that the device reaches without a router.
    pub subnets: Vec<ipsec::policy::Network>,
    pub next_hops: BTreeSet<IpAddr>,
    pub monitored: Vec<IpAddr>,
    /// The networks that are routed through the device.
    pub routes: BTreeSet<String>,
    /// Those in conflict with a tunnel, or beyond the limit of `routes`. A new route can displace a checked one, which is then not missing.
    pub unchecked_routes: Arc<BTreeSet<String>>,
    /// The sysctl to set, if IPv6 forwarding makes the device ignore router advertisements.
    pub advertisements_fix: Option<String>,
}

impl Link {
    fn is_on_link(&self, ip: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(ip))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Size {
    Small,
    Full,
}
