//! Raises a health code while this node does not enforce the newest revision, and retries it when the host changes.

use std::time::Duration;

use node_config::active::CurrentGateway;
use node_observe::{HealthCode, Observe};

use crate::cluster::member_watch::MemberWatch;

/// Interval between reads of the host's addresses and settings.
const INSPECT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the daemon stops.
pub async fn run(member: MemberWatch, gateway: CurrentGateway, observe: Observe) {
    let cluster = member.wait().await;
    let mut selection = gateway.watch_agreed();
    loop {
        gateway.inspect_host().await;
        // Before the first selection, the state may still be that of an old snapshot.
        if selection.borrow_and_update().revision > 0 {
            gateway.clone().follow_off_runtime(cluster.state()).await;
        }
        let problem = gateway.problem();
        let usable = !gateway.is_unusable();
        for (code, applies) in
            [(HealthCode::ConfigNotEnforced, usable), (HealthCode::ConfigUnusable, !usable)]
        {
            observe.check(code, applies && problem.is_some(), || problem.clone().unwrap_or_default());
        }
        tokio::select! {
            _ = selection.changed() => {}
            () = raft::timing::next_tick(INSPECT_INTERVAL) => {}
        }
    }
}
