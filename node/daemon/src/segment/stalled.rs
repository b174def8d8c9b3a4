//! Enforces lifetimes while the log takes no changes.
//!
//! Ending an SA needs a commit, but traffic continues without one. So while a change is pending, the worker is told to
//! drop the traffic of that IKE SA's expired Child SAs.

use std::collections::HashSet;

use ipsec::types::{Millis, Spi};
use node_io::clock::{Clock, SystemClock};

use super::SegmentActor;

const CHECK_INTERVAL_MS: u64 = 1_000;

/// The IKE SAs whose last change has not reached the log.
#[derive(Default)]
pub(super) struct Uncommitted {
    spis: HashSet<Spi>,
    check_at: Millis,
}

impl Uncommitted {
    pub fn insert(&mut self, spi: Spi) {
        if self.spis.is_empty() {
            self.check_at = SystemClock.now().after(CHECK_INTERVAL_MS);
        }
        self.spis.insert(spi);
    }

    pub fn remove(&mut self, spi: Spi) {
        self.spis.remove(&spi);
    }

    pub fn next_check(&self) -> Option<Millis> {
        (!self.spis.is_empty()).then_some(self.check_at)
    }
}

impl SegmentActor {
    pub(super) async fn suspend_expired(&mut self) {
        let now = SystemClock.now();
        if self.uncommitted.next_check().is_none_or(|at| at > now) {
            return;
        }
        self.uncommitted.check_at = now.after(CHECK_INTERVAL_MS);
        self.uncommitted.spis.retain(|spi| self.installed.contains_key(spi));
        for spi in self.uncommitted.spis.clone() {
            let expired = self.endpoint.expired_children(spi, now);
            if !expired.is_empty() {
                let commands = self.sync_record_with(&self.context.cluster.state(), spi, &expired);
                self.send_to_worker(commands).await;
            }
        }
    }
}
