//! Counts refused connections by reason, for metrics and tests, and rate-limits their log lines.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The minimum interval between log lines for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a connection was refused or closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkRefusal {
    /// This node is not a member yet.
    Uninitialized,
    /// Too many handshakes or joins at once.
    Busy,
    /// The peer does not use TLS, has no certificate from the cluster CA, or timed out.
    Handshake,
    /// The peer offers no supported ALPN protocol.
    Protocol,
    /// The peer's `Hello` is invalid or has an unsupported version.
    Greeting,
    OtherCluster,
    /// The peer's id differs from its certificate, or it meant to dial another node.
    OtherNode,
    /// The peer was removed or is not yet known.
    NotMember,
    /// The certificate is valid, but the member joined with another key.
    OtherKey,
    /// The peer sent an oversized or malformed frame.
    Frame,
    /// The peer's binary does not support the cluster version.
    TooOld,
}

impl LinkRefusal {
    pub const ALL: [LinkRefusal; 11] = [
        LinkRefusal::Uninitialized,
        LinkRefusal::Busy,
        LinkRefusal::Handshake,
        LinkRefusal::Protocol,
        LinkRefusal::Greeting,
        LinkRefusal::OtherCluster,
        LinkRefusal::OtherNode,
        LinkRefusal::NotMember,
        LinkRefusal::OtherKey,
        LinkRefusal::Frame,
        LinkRefusal::TooOld,
    ];

    /// Returns the metric label.
    pub fn label(self) -> &'static str {
        match self {
            LinkRefusal::Uninitialized => "vacant",
            LinkRefusal::Busy => "busy",
            LinkRefusal::Handshake => "handshake",
            LinkRefusal::Protocol => "protocol",
            LinkRefusal::Greeting => "greeting",
            LinkRefusal::OtherCluster => "other-cluster",
            LinkRefusal::OtherNode => "other-node",
            LinkRefusal::NotMember => "not-member",
            LinkRefusal::OtherKey => "other-key",
            LinkRefusal::Frame => "frame",
            LinkRefusal::TooOld => "too-old",
        }
    }
}

/// Refusal counts since the start of the process.
#[derive(Debug, Default)]
pub struct LinkCounters {
    refused: [AtomicU64; LinkRefusal::ALL.len()],
    last_logged: Mutex<[Option<Instant>; LinkRefusal::ALL.len()]>,
}

impl LinkCounters {
    pub fn refused(&self, why: LinkRefusal) -> u64 {
        self.refused[why as usize].load(Ordering::Relaxed)
    }

    /// Counts a refusal and returns whether it should be logged.
    pub(super) fn count(&self, why: LinkRefusal) -> bool {
        self.refused[why as usize].fetch_add(1, Ordering::Relaxed);
        let mut last_logged = self.last_logged.lock().unwrap_or_else(PoisonError::into_inner);
        let last = &mut last_logged[why as usize];
        let due = last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if due {
            *last = Some(Instant::now());
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_own_count_and_label() {
        let counters = LinkCounters::default();
        for (at, why) in LinkRefusal::ALL.into_iter().enumerate() {
            assert_eq!(why as usize, at);
            assert!(counters.count(why), "the first refusal is logged");
            assert!(!counters.count(why), "the second is rate-limited");
            assert_eq!(counters.refused(why), 2);
        }
        let labels: std::collections::BTreeSet<_> = LinkRefusal::ALL.map(LinkRefusal::label).into();
        assert_eq!(labels.len(), LinkRefusal::ALL.len());
    }
}
