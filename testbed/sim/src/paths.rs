//! Redundant paths: in half of the runs, two networks connect the machines, and each machine advertises both.
//!
//! All other network faults hit both networks alike. The choice of a path is the real code of the mesh. Connections
//! follow it as those of `raft::transport` do.

use std::net::{Ipv4Addr, SocketAddr};

use raft::state::{Command, Draining};

use super::checker::Invariant;
use super::network::Host;
use super::profile::scaled;
use super::world::World;

/// The duration of the path loss that must go unnoticed: longer than any timeout of Raft or of a lease.
const LOSS_MS: u64 = 600;

/// The failure of one network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathLoss {
    pub network: usize,
    /// The machine whose cable has failed, or `None` if the switch has.
    pub host: Option<Host>,
}

impl PathLoss {
    pub fn separates(self, network: usize, from: Host, to: Host) -> bool {
        self.network == network && self.host.is_none_or(|host| host == from || host == to)
    }
}

/// Returns the address of `host` on `network`.
pub fn address(host: Host, network: usize) -> SocketAddr {
    (Ipv4Addr::new(198, 18 + network as u8, 0, 11 + host as u8), 7_400).into()
}

impl World {
    /// With two networks, fails the first as the only fault. The cluster must keep committing, without an election, a
    /// takeover or a suspicion.
    pub fn check_path_loss(&mut self) {
        let Some(node) = self.network.lock().nodes[0] else { return };
        if self.network.lock().networks < 2 {
            return;
        }
        let before = self.disturbances();
        self.log_event("the first network fails", String::new());
        self.network.lock().path_loss = Some(PathLoss { network: 0, host: None });
        self.run_until(LOSS_MS / 2, |_| false);
        let commits = self.checker.lock().commits;
        self.propose(Command::SetDraining { node, draining: Draining::No });
        self.run_until(LOSS_MS / 2, |_| false);
        self.network.lock().path_loss = None;
        let after = self.disturbances();
        let mut checker = self.checker.lock();
        if checker.violations.is_empty() && (after != before || checker.commits == commits) {
            let committed = checker.commits - commits;
            checker.report(
                Invariant::Liveness,
                format!(
                    "{} ms without the first network: {committed} commits; terms, takeovers and suspicions went from \
                     {before:?} to {after:?}",
                    scaled(LOSS_MS)
                ),
            );
        }
    }

    /// Returns the highest term, the number of takeovers and the number of false suspicions.
    fn disturbances(&self) -> (Option<u64>, u64, u64) {
        let term = self.members().map(|(_, member)| member.cluster.status().term).max();
        let suspicions = self.members().map(|(_, member)| member.node.peer_monitor.false_suspicions()).sum();
        (term, self.checker.lock().takeovers, suspicions)
    }
}
