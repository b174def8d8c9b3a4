//! The timing profiles that `node.toml` selects from.

use node_api::{self as api, millis};

/// A timing profile: the Raft timeouts, and the probe and lease times in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    pub raft: raft_base::timing::Timing,
    pub probe_ms: u64,
    pub suspect_ms: u64,
    pub lease_ms: u64,
    /// The time without progress on pending work after which a thread counts as hung.
    pub hang_ms: u64,
    /// The lease and the suspect time are lower bounds, and grow with this node's distance and lapses.
    pub adapts: bool,
}

impl Timing {
    /// For nodes on one LAN, a few hundred microseconds apart.
    pub const LAN: Timing = Timing {
        raft: raft_base::timing::LAN,
        probe_ms: 15,
        suspect_ms: 50,
        lease_ms: 60,
        hang_ms: 1_000,
        adapts: true,
    };
    /// For sites tens of milliseconds apart.
    pub const WAN: Timing = Timing {
        raft: raft_base::timing::WAN,
        probe_ms: 60,
        suspect_ms: 300,
        lease_ms: 400,
        hang_ms: 3_000,
        adapts: true,
    };
    /// For machines with fewer cores than processes, where scheduling delays are common.
    pub const CI: Timing = Timing {
        raft: raft_base::timing::CI,
        probe_ms: 20,
        suspect_ms: 150,
        lease_ms: 200,
        hang_ms: 3_000,
        adapts: true,
    };

    pub fn to_api(&self) -> api::Timing {
        api::Timing {
            profile: self.raft.profile.to_owned(),
            heartbeat_ms: millis(self.raft.heartbeat),
            election_ms: [millis(self.raft.election_min), millis(self.raft.election_max)],
            probe_ms: self.probe_ms,
            suspect_ms: self.suspect_ms,
            lease_ms: self.lease_ms,
            adapt: self.adapts,
        }
    }
}

/// A lease must outlast a few lost probes, and a peer must be suspected by the time its lease expires, so that
/// detection adds no delay.
const fn is_consistent(timing: &Timing) -> bool {
    timing.probe_ms * 3 <= timing.suspect_ms && timing.suspect_ms <= timing.lease_ms
}
const _: () =
    assert!(is_consistent(&Timing::LAN) && is_consistent(&Timing::WAN) && is_consistent(&Timing::CI));
