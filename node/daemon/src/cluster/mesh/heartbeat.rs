//! The interface between the mesh thread, which carries the probes, and the failure detection, which interprets them.

use ipsec::types::Millis;
use raft::state::NodeId;

/// Handles heartbeat probes and their responses, which drive leases and failure detection.
pub trait HeartbeatHandler: Send {
    /// Starts a probe round. `peers` lists the current peers.
    fn start_round(&mut self, now: Millis, peers: &[NodeId]);

    /// Returns the probe to send to `to`. `has_large` says that a large probe follows it.
    fn probe(&mut self, to: NodeId, has_large: bool, now: Millis) -> Vec<u8>;

    /// Returns the response to a probe, or `None` if the probe is malformed. `path` tells the copies of a probe apart.
    fn on_probe(&mut self, from: NodeId, path: usize, probe: &[u8], now: Millis) -> Option<Vec<u8>>;

    fn on_response(&mut self, from: NodeId, answer: &[u8], now: Millis);

    /// Returns whether `to` understands padded probes, and an offer of bundles that names a worker.
    fn takes_padded_probes(&self, _to: NodeId) -> bool {
        false
    }

    /// Returns whether it needs the large ones too, because packets may be relayed on that link.
    fn wants_large_probes(&self, _to: NodeId) -> bool {
        false
    }

    /// Returns the shortest interval between large probes to `to`, in rounds. It is a power of two.
    fn large_probe_interval(&self, _to: NodeId) -> u64 {
        1
    }

    /// Returns whether partial loss of large frames on the link to `to` must show at once.
    fn needs_frequent_large_probes(&self, _to: NodeId) -> bool {
        false
    }

    /// Returns the number of this round's probe.
    fn sequence(&self) -> u64 {
        0
    }

    /// Records a large probe. One of the route's MTU has no number.
    fn on_large_probe(&mut self, _from: NodeId, _path: usize, _number: Option<u64>) {}

    /// Records that a valid frame of any kind arrived from `from`.
    fn on_frame(&mut self, from: NodeId, now: Millis);

    /// Records that the path to `to` has failed and was replaced, so that recent frames other than probes are lost.
    fn on_path_lost(&mut self, _to: NodeId) {}

    /// Runs timers after all input is processed. Returns the deadline for the next call.
    fn on_timer(&mut self, now: Millis) -> Option<Millis>;
}
