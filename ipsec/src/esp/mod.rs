//! ESP packets in tunnel mode (RFC 4303, RFC 4301): sans-IO, no clock, no allocation and no lock per packet.
//!
//! ```text
//!   in    SPI -> Table -> Window::check -> OpenKey -> Window::update -> trailer -> Selectors -> ECN -> inner packet
//!   out   inner packet -> Routes -> Selectors -> Numbers -> trailer -> SealKey -> ESP packet
//! ```
//!
//! | file | purpose |
//! |---|---|
//! | `table` | the installed Child SAs, and which of them may send |
//! | `child`, `install` | one Child SA, and the parameters for installing it |
//! | `inbound`, `outbound` | batch processing in each direction |
//! | `replay`, `checkpoint` | the anti-replay window, and the copies of its edge |
//! | `block` | the sequence numbers that may be sent |
//! | `claim` | the sequence numbers that may be accepted with `replay = "strict"` |
//! | `pace` | when to request the next block or claim |
//! | `lifetime` | the volume limits of an SA |
//! | `flow`, `selectors`, `routes`, `selection` | inner header parsing, selector matching, SA lookup |
//! | `fragments`, `icmp_error` | matching by the first fragment, and by the quoted packet |
//! | `translation` | the addresses of a Child SA with a mapping |
//! | `nesting` | keeps the gateway's own IKE and ESP out of its tunnels |
//! | `access`, `denied` | the access rules, and the packets that they deny |
//! | `tunnel`, `pmtu` | trailer, ECN, lengths, fragmentation, ICMP errors |
//! | `probe` | which outer packets have DF |
//! | `mss` | clamping of the TCP maximum segment size |
//! | `too_big` | ICMP "too big" errors about outer packets |
//!
//! Invariants: no packet is processed for a segment that the running incarnation does not serve, and no packet is sent
//! without a sequence number from a block committed to the epoch that serves the segment (I2, I6).

pub mod block;
pub mod checksum;
pub mod flow;
pub mod hash;
pub mod lifetime;
pub mod pmtu;
pub mod replay;
mod routes;
mod selection;
pub mod selectors;
pub mod tunnel;
mod unknown_spis;

mod access;
mod checkpoint;
mod child;
mod claim;
mod denied;
mod drops;
mod fragments;
mod group_counters;
mod icmp_error;
mod inbound;
mod install;
mod mss;
mod nesting;
mod outbound;
mod pace;
mod probe;
mod table;
mod too_big;
mod translation;

#[cfg(test)]
mod samples;
#[cfg(test)]
mod tests;

pub use checkpoint::{Checkpoint, Generation};
pub use child::{AdvancedEdges, Child, ChildStats, MigratedChild};
pub use denied::Denied;
pub use drops::{DropReason, Drops};
pub use flow::Flow;
pub use fragments::FragmentTracker;
pub use group_counters::{GroupCounters, Volume};
pub use icmp_error::{IcmpError, quotes_packet};
pub use inbound::{Arrival, Origin};
pub use install::{Install, Replay};
pub use outbound::Sealer;
pub use routes::{Prefix, Routes};
pub use selection::{Selection, Sources};
pub use table::{ChildIndex, Event, Sites, Table, TableError};
pub use too_big::{QuotedHeader, TooBig};
