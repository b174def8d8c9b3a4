//! No key of an SA is in clear in a datagram, or in a file of a node: snapshots and replay marks are real files here.
//!
//! The log and the connections between nodes are simulated, without their seals: those are searched by `cargo chaos`.

use std::path::Path;

use ipsec::record::{ChildKeys, IkeKeys};
use raft::state::{Outcome, Touched};

use super::{Invariant, Judge};

impl Judge {
    /// Learns the keys that an entry has brought.
    pub(super) fn keys(&mut self, outcome: &Outcome) {
        for touched in &outcome.touched {
            let Touched::Ike(spi) = *touched else { continue };
            let Some(record) = self.current.state.record(spi) else { continue };
            let IkeKeys { d, ai, ar, ei, er, pi, pr } = &record.keys;
            let of_children = record.children.iter().flat_map(|child| {
                let ChildKeys { encr_in, integ_in, encr_out, integ_out } = &child.keys;
                [encr_in, integ_in, encr_out, integ_out]
            });
            let name = format!("a key of {spi}");
            for key in [d, ai, ar, ei, er, pi, pr].into_iter().chain(of_children) {
                self.secrets.learn(&name, key.as_bytes());
            }
        }
    }

    /// What anybody on the way can read.
    pub fn overhear(&mut self, datagram: &[u8]) {
        let leaky = self.is_planted(Invariant::I12).then(|| self.current.state.records().next()).flatten();
        match leaky {
            Some(record) => self.secrets.look("a datagram", &[datagram, record.keys.d.as_bytes()].concat()),
            None => self.secrets.look("a datagram", datagram),
        }
        self.object_to_found();
    }

    /// What anybody can read who takes the disks.
    pub fn search_files(&mut self, below: &Path) {
        self.secrets.look_below(below);
        self.object_to_found();
    }

    fn object_to_found(&mut self) {
        for what in self.secrets.take_found() {
            self.object(Invariant::I12, what);
        }
    }
}
