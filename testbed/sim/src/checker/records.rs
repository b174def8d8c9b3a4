//! Checks entries that change IKE SAs: each address has one holder, unauthenticated peers get no SA, and confirmed SAs
//! survive.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipsec::record::{Change, Step};
use ipsec::types::Spi;
use raft::state::{Command, Outcome, Reserve};

use super::{Checker, Invariant};

impl Checker {
    /// Checks that no command of a deposed owner is accepted.
    pub(super) fn check_epoch(&mut self, command: &Command, outcome: &Outcome) {
        let reserved = match command {
            Command::Reserve(Reserve { guard, .. }) => Some((*guard, outcome.result.is_ok())),
            _ => None,
        };
        let changed = command.changes(outcome).map(|(change, is_accepted)| (change.guard, is_accepted));
        for (guard, is_accepted) in changed.chain(reserved) {
            let epoch = self.current.state.segment(guard.segment).epoch;
            if !is_accepted || guard.epoch == epoch {
                continue;
            }
            let what = format!(
                "entry {} has epoch {}, but is accepted in epoch {epoch}",
                outcome.index, guard.epoch
            );
            self.report(Invariant::I6, what);
        }
    }

    pub(super) fn check_new_sa(&mut self, command: &Command, outcome: &Outcome) {
        for (change, is_accepted) in command.changes(outcome) {
            self.check_change(change, is_accepted, outcome);
        }
    }

    fn check_change(&mut self, change: &Change, is_accepted: bool, outcome: &Outcome) {
        let established = change.steps.iter().find_map(|step| match step {
            Step::Establish(record) => Some(record),
            _ => None,
        });
        let Some(established) = established else { return };
        if self.is_injected(Invariant::I11) {
            self.mark_unauthenticated(established.path.peer);
        }
        if self.unauthenticated.contains(&established.path.peer) {
            self.report(
                Invariant::I11,
                format!(
                    "entry {} creates an SA for {}, which has no valid PSK",
                    outcome.index, established.path.peer
                ),
            );
        }
        if !is_accepted {
            return;
        }
        let mut holders: BTreeMap<IpAddr, String> = BTreeMap::new();
        let records: Vec<_> = self.current.state.records().cloned().collect();
        for record in records {
            for address in &record.inner_addresses {
                let peer = record.peer_id.to_string();
                if self.is_injected(Invariant::I9) {
                    holders.insert(*address, "another client".into());
                }
                if holders.insert(*address, peer.clone()).is_some_and(|other| other != peer) {
                    self.report(
                        Invariant::I9,
                        format!("{address} belongs to two clients, {peer} among them"),
                    );
                }
            }
        }
    }

    /// Checks that one of these IKE SAs exists, given by the gateway's SPIs. A client has the first and has not deleted
    /// it. The others result from a rekey by the gateway, which commits them only when the client's response arrives.
    pub fn check_survives(&mut self, spis: &[Spi]) {
        let injected = self.is_injected(Invariant::I4);
        let exists =
            |spi: &Spi| self.current.state.record(if injected { Spi(!spi.0) } else { *spi }).is_some();
        if let Some(spi) = spis.first().filter(|_| !spis.iter().any(exists)) {
            self.report(Invariant::I4, format!("the IKE SA {spi} is gone, but its client still has it"));
        }
    }
}
