//! Raises `firewall-drops` while a forward chain of the host lets no connection of the tunnels pass.

use std::convert::Infallible;
use std::time::Duration;

use node_observe::{HealthCode, Observe};
use node_steering::{FirewallCheck, RouteManager};
use tokio::sync::Mutex;

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until dropped. It is separate from the other checks because a large ruleset takes long to read.
pub async fn watch(mut check: FirewallCheck, routes: &Mutex<RouteManager>, observe: &Observe) -> Infallible {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let networks = routes.lock().await.networks().to_vec();
        let mut next = check.clone();
        match raft::blocking::run_on_thread(move || next.update(&networks).map(|()| next)).await {
            Ok(Ok(updated)) => check = updated,
            // `guard-missing` reports a kernel without nf_tables.
            Ok(Err(error)) => tracing::debug!(%error, "cannot read the host's firewall"),
            Err(error) => tracing::debug!(%error, "the firewall check was cancelled"),
        }
        let findings = check.findings();
        observe.check(HealthCode::FirewallDrops, !findings.is_empty(), || findings.join("; "));
    }
}
