//! Tells the cluster when this node runs but cannot forward, for example without a carrier. `host` detects the faults.
//!
//! ```text
//!   fault                 ──>  SetCutOff true    ──>  the leader moves its segments away, as in a drain
//!   none for `STEADY`     ──>  SetCutOff false   ──>  it takes its share again
//! ```
//!
//! No detector of silent nodes sees this: the network between the nodes may be another one, and well. The process
//! lives too, so windows and counters are handed over exactly. Loss is told at once, return only when it lasts.

use crate::cluster::member_watch::MemberWatch;
use crate::config::active::CurrentGateway;
use std::time::{Duration, Instant};

use raft::Cluster;
use raft::state::Command;
use tokio::sync::watch;

/// How long the node must be free of faults before it takes segments again.
const STEADY: Duration = Duration::from_secs(1);

/// How often the replicated flag is compared with the local state.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// How long to wait after a proposal that came to nothing.
const RETRY: Duration = Duration::from_millis(50);

/// Keeps the member's replicated `cut_off` flag in step with `impaired`, once this node is a member.
pub async fn watch(mut impaired: watch::Receiver<bool>, member: MemberWatch, gateway: CurrentGateway) {
    let cluster = member.wait().await;
    let mut settled = Settled::default();
    loop {
        let unable = *impaired.borrow_and_update() || gateway.is_unusable();
        let cut_off = settled.judge(unable, Instant::now());
        let told = tell(&cluster, cut_off).await;
        tokio::select! {
            Ok(()) = impaired.changed() => {}
            () = tokio::time::sleep(if told { LOOK_EVERY } else { RETRY }) => {}
        }
    }
}

/// Brings the log to say what is so. False: not now.
async fn tell(cluster: &Cluster, cut_off: bool) -> bool {
    let (state, node) = (cluster.state(), cluster.node());
    match state.members().get(node) {
        Some(member) if member.cut_off != cut_off => {
            let command = Command::SetCutOff { node, incarnation: member.incarnation, cut_off };
            cluster.propose(command).await.is_ok()
        }
        _ => true,
    }
}

/// What to tell of devices that come and go.
#[derive(Debug, Default)]
struct Settled {
    cut_off: bool,
    back_since: Option<Instant>,
}

impl Settled {
    fn judge(&mut self, dead: bool, now: Instant) -> bool {
        if dead {
            *self = Settled { cut_off: true, back_since: None };
        } else if self.cut_off {
            let since = *self.back_since.get_or_insert(now);
            self.cut_off = now.duration_since(since) < STEADY;
        }
        self.cut_off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_counts_at_once_and_return_when_it_lasts() {
        let (mut settled, start) = (Settled::default(), Instant::now());
        let steady = STEADY.as_millis() as u64;
        for (at, dead, cut_off) in [
            (0, false, false),
            (10, true, true),
            (20, false, true),
            (20 + steady - 1, false, true),
            (20 + steady, true, true),
            (30 + steady, false, true),
            (30 + 2 * steady, false, false),
            (31 + 2 * steady, true, true),
        ] {
            let now = start + Duration::from_millis(at);
            assert_eq!(settled.judge(dead, now), cut_off, "after {at} ms");
        }
    }
}
