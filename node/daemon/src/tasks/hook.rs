//! Runs the programs that `outside.hook` and `inside.hook` name, which ask a provider to move the service addresses to
//! the node that has become the holder.

use std::time::Duration;

use node_observe::{HealthCode, Observe};
use raft::timing::Backoff;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::tasks::hook_runner::{HookRunner, TIMEOUT};

const RETRY: Backoff = Backoff { first: Duration::from_millis(500), longest: TIMEOUT };

/// Runs the hooks whenever this node becomes the holder, and kills them when it no longer is.
pub async fn run(
    mut hooks: Option<HookRunner>,
    mut is_holder: watch::Receiver<bool>,
    observe: &Observe,
) -> ! {
    while let Some(hooks) = &mut hooks
        && is_holder.wait_for(|it| *it).await.is_ok()
    {
        let claim = async {
            until_success(hooks, observe).await;
            // The provider may have carried out a request of the previous holder after this node's.
            sleep(TIMEOUT).await;
            until_success(hooks, observe).await;
            std::future::pending().await
        };
        tokio::select! {
            () = claim => {}
            _ = is_holder.changed() => observe.clear(HealthCode::HookFailed),
        }
    }
    std::future::pending().await
}

async fn until_success(hooks: &mut HookRunner, observe: &Observe) {
    let mut delay = RETRY.first;
    loop {
        let failure = hooks.attempt().await.err();
        observe.check(HealthCode::HookFailed, failure.is_some(), || failure.clone().unwrap_or_default());
        if failure.is_none() {
            return tracing::info!("the hooks have moved the service addresses to this node");
        }
        sleep(delay).await;
        delay = RETRY.after(delay);
    }
}
