//! Decides which workers may send bundles to a peer. Offers and acceptances are sent as `Kind::Answer`, because older
//! releases ignore an answer of unknown length but count an unknown kind as an error.
//!
//! ```text
//!   "B?" or "B!" | worker (1), from cluster version 6
//! ```
//!
//! An offer leaves through the socket from which a worker sends bundles. Its acceptance thus proves the peer's support, the
//! firewalls on the path, and the member of a link aggregation that carries this flow.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub const OFFER: &[u8] = b"B?";
pub const ACCEPT: &[u8] = b"B!";

/// ECT(0), which no bundle has. Where a switch resets the DSCP, GRO would otherwise append an offer to a bundle.
pub const ECN: u8 = 0b10;

pub const INTERVAL_MS: u64 = 250;

/// The rounds of offers for which an acceptance is valid.
const VALID_ROUNDS: usize = 8;

/// A set of workers, one bit for each.
pub type Workers = u64;

/// Returns the workers that an offer or an acceptance names, or `None` if `answer` is not of this `kind`.
pub fn workers_of(kind: &[u8], answer: &[u8]) -> Option<Workers> {
    match answer.strip_prefix(kind)? {
        [] => Some(Workers::MAX),
        &[worker] => Workers::checked_shl(1, worker.into()),
        _ => None,
    }
}

/// The workers whose offers a peer has accepted in each of the last rounds, newest first. Only the mesh thread writes.
#[derive(Debug, Default)]
pub struct Acceptances([AtomicU64; VALID_ROUNDS]);

impl Acceptances {
    pub fn workers(&self) -> Workers {
        self.0.iter().fold(0, |workers, round| workers | round.load(Relaxed))
    }

    pub fn add(&self, workers: Workers) {
        self.0[0].fetch_or(workers, Relaxed);
    }

    /// Starts a round, which ends the oldest one's acceptances.
    pub fn age(&self) {
        for newer in (0..VALID_ROUNDS - 1).rev() {
            self.0[newer + 1].store(self.0[newer].load(Relaxed), Relaxed);
        }
        self.0[0].store(0, Relaxed);
    }

    pub fn clear(&self) {
        self.0.iter().for_each(|round| round.store(0, Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_names_one_worker_or_all() {
        for (answer, expected) in [
            (&b"B!"[..], Some(Workers::MAX)),
            (b"B!\x02", Some(0b100)),
            (b"B!\x40", None),
            (b"B!\x02\x00", None),
            (b"B?", None),
        ] {
            assert_eq!(workers_of(ACCEPT, answer), expected, "{answer:?}");
        }
    }

    #[test]
    fn each_worker_needs_its_own_acceptance() {
        let acceptances = Acceptances::default();
        acceptances.add(0b11);
        for _ in 0..VALID_ROUNDS {
            assert_eq!(acceptances.workers(), 0b11);
            acceptances.age();
            acceptances.add(0b01);
        }
        assert_eq!(acceptances.workers(), 0b01);
    }
}
