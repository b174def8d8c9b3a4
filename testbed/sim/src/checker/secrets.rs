//! Checks that no SA key appears in clear in a datagram or in a node's files. Snapshots and replay checkpoints are real
//! files here.
//!
//! The log and the connections between nodes are simulated without their encryption; `cargo chaos` searches those.

use std::path::Path;

use ipsec::record::{ChildKeys, IkeKeys};
use raft::state::{Outcome, Touched};

use super::{Checker, Invariant};

impl Checker {
    /// Records the keys that an entry adds.
    pub(super) fn track_keys(&mut self, outcome: &Outcome) {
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
                self.secrets.add(&name, key.as_bytes());
            }
        }
    }

    /// Searches a datagram on the wire for keys.
    pub fn search_datagram(&mut self, datagram: &[u8]) {
        let leaky = self.is_injected(Invariant::I12).then(|| self.current.state.records().next()).flatten();
        match leaky {
            Some(record) => self.secrets.scan("a datagram", &[datagram, record.keys.d.as_bytes()].concat()),
            None => self.secrets.scan("a datagram", datagram),
        }
        self.report_found_keys();
    }

    /// Searches all files under `below` for keys.
    pub fn search_files(&mut self, below: &Path) {
        self.secrets.scan_dir(below);
        self.report_found_keys();
    }

    fn report_found_keys(&mut self) {
        for what in self.secrets.take_found() {
            self.report(Invariant::I12, what);
        }
    }
}
