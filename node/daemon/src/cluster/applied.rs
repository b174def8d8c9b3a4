//! Lets another node wait until this one has applied a log index.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::member_watch::MemberWatch;
use super::method;
use super::rpc::Rpc;

/// Time that a node waits for an entry before it reports its applied index. Less than the timeouts of the callers.
const APPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Registers the handler that waits for a log index, and responds with the applied index.
pub fn register_handler(rpc: &Rpc, member: MemberWatch) {
    rpc.register(method::APPLIED, move |_, index: u64| {
        let cluster = member.get();
        async move {
            let applied = || cluster.as_ref().map_or(0, |cluster| cluster.state().applied());
            let deadline = Instant::now() + APPLY_TIMEOUT;
            while applied() < index && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
            applied()
        }
    });
}
