//! What an entry does to IKE SAs: an address has one holder, strangers have none, and nobody loses what he was told of.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipsec::record::{Change, Step};
use ipsec::types::Spi;
use raft::state::{Command, Outcome, Reserve};

use super::{Invariant, Judge};

impl Judge {
    /// Nothing of a deposed owner counts.
    pub(super) fn counts_for_its_epoch(&mut self, command: &Command, outcome: &Outcome) {
        let (Command::Sa(Change { guard, .. }) | Command::Reserve(Reserve { guard, .. })) = command else {
            return;
        };
        let epoch = self.current.state.segment(guard.segment).epoch;
        if outcome.result.is_ok() && guard.epoch != epoch {
            let what = format!("entry {} is of epoch {}, and counts in {epoch}", outcome.index, guard.epoch);
            self.object(Invariant::I6, what);
        }
    }

    pub(super) fn records(&mut self, command: &Command, outcome: &Outcome) {
        let Command::Sa(change) = command else { return };
        let begun = change.steps.iter().find_map(|step| match step {
            Step::Establish(record) => Some(record),
            _ => None,
        });
        let Some(begun) = begun else { return };
        if self.is_planted(Invariant::I11) {
            self.stranger(begun.path.peer);
        }
        if self.strangers.contains(&begun.path.peer) {
            self.object(
                Invariant::I11,
                format!("entry {} is of {}, who knows no secret", outcome.index, begun.path.peer),
            );
        }
        if outcome.result.is_err() {
            return;
        }
        let mut holders: BTreeMap<IpAddr, String> = BTreeMap::new();
        let records: Vec<_> = self.current.state.records().cloned().collect();
        for record in records {
            for address in &record.inner_addresses {
                let peer = record.peer_id.to_string();
                if self.is_planted(Invariant::I9) {
                    holders.insert(*address, "somebody else".into());
                }
                if holders.insert(*address, peer.clone()).is_some_and(|other| other != peer) {
                    self.object(
                        Invariant::I9,
                        format!("{address} belongs to two clients, {peer} among them"),
                    );
                }
            }
        }
    }

    /// A client has the first of these IKE SAs, by the gateway's SPIs, and has not ended it. The others result from a rekey by
    /// the gateway, which commits them only when the client's response arrives.
    pub fn survives(&mut self, spis: &[Spi]) {
        let planted = self.is_planted(Invariant::I4);
        let exists =
            |spi: &Spi| self.current.state.record(if planted { Spi(!spi.0) } else { *spi }).is_some();
        if let Some(spi) = spis.first().filter(|_| !spis.iter().any(exists)) {
            self.object(Invariant::I4, format!("the IKE SA {spi}, which its client has, is gone"));
        }
    }
}
