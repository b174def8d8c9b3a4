//! Reports to the cluster when this node is running but cannot forward, for example without a carrier. `host` and
//! `failover::checks` detect the faults.
//!
//! ```text
//!   fault                  ──>  SetCutOff true    ──>  the leader moves its segments away, as in a drain
//!   none for `HOLD_DOWN`   ──>  SetCutOff false   ──>  the node receives segments again
//! ```
//!
//! The failure detector misses this case, because the nodes may communicate over a different, working network. Since
//! the process is alive, replay windows and counters are handed over exactly. A fault is reported immediately, and
//! recovery only after `HOLD_DOWN`.

use std::time::{Duration, Instant};

use node_config::active::CurrentGateway;
use raft::Cluster;
use raft::state::Command;
use raft::timing::Backoff;
use tokio::sync::watch;

use crate::cluster::member_watch::MemberWatch;

/// Time for which the node must be free of faults before it takes segments again. It grows with each fault within
/// `RELAPSE` after its end.
const HOLD_DOWN: Backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(8) };
const RELAPSE: Duration = Duration::from_secs(5);

/// Interval at which the replicated flag is compared with the local state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Delay after a failed proposal.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps the member's replicated `cut_off` flag in step with `impaired` and `evacuated`, once this node is a member.
pub async fn watch(
    mut impaired: watch::Receiver<bool>,
    mut evacuated: watch::Receiver<bool>,
    member: MemberWatch,
    gateway: CurrentGateway,
) {
    let cluster = member.wait().await;
    let mut debounce = Debounce::default();
    loop {
        let unable = *impaired.borrow_and_update() || gateway.is_unusable();
        let cut_off = debounce.update(unable, Instant::now()) | *evacuated.borrow_and_update();
        let in_sync = replicate_cut_off(&cluster, cut_off).await;
        tokio::select! {
            Ok(()) = impaired.changed() => {}
            Ok(()) = evacuated.changed() => {}
            () = raft::timing::next_tick(if in_sync { POLL_INTERVAL } else { RETRY_INTERVAL }) => {}
        }
    }
}

/// Proposes `cut_off` if the replicated flag differs. Returns false if the proposal failed.
pub async fn replicate_cut_off(cluster: &Cluster, cut_off: bool) -> bool {
    let (state, node) = (cluster.state(), cluster.node());
    match state.members().get(node) {
        Some(member) if member.cut_off != cut_off => {
            let command = Command::SetCutOff { node, incarnation: member.incarnation, cut_off };
            cluster.propose(command).await.is_ok()
        }
        _ => true,
    }
}

/// Debounces a flapping device.
#[derive(Debug, Default)]
struct Debounce {
    cut_off: bool,
    recovered_at: Option<Instant>,
    hold_down: Duration,
}

impl Debounce {
    fn update(&mut self, impaired: bool, now: Instant) -> bool {
        if impaired {
            if !self.cut_off {
                let is_relapse = self.recovered_at.is_some_and(|at| now < at + self.hold_down + RELAPSE);
                self.hold_down = if is_relapse { HOLD_DOWN.after(self.hold_down) } else { HOLD_DOWN.first };
            }
            self.cut_off = true;
            self.recovered_at = None;
        } else if self.cut_off {
            let since = *self.recovered_at.get_or_insert(now);
            self.cut_off = now.duration_since(since) < self.hold_down;
        }
        self.cut_off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_applies_immediately_and_recovery_after_hold_down() {
        let (mut debounce, start) = (Debounce::default(), Instant::now());
        let steady = HOLD_DOWN.first.as_millis() as u64;
        for (at, impaired, cut_off) in [
            (0, false, false),
            (10, true, true),
            (20, false, true),
            (20 + steady - 1, false, true),
            (20 + steady, true, true),
            (30 + steady, false, true),
            (30 + 2 * steady, false, false),
            (31 + 2 * steady, true, true),
            (3 * steady, false, true),
            (5 * steady - 1, false, true),
            (5 * steady, false, false),
            (20 * steady, true, true),
            (21 * steady, false, true),
            (22 * steady, false, false),
        ] {
            let now = start + Duration::from_millis(at);
            assert_eq!(debounce.update(impaired, now), cut_off, "after {at} ms");
        }
    }
}
