//! Raises `radius-unavailable` for the servers that did not respond to this node's last request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ipsec::policy::Radius;
use node_observe::HealthCode;
use tokio::time::Instant;

use super::RadiusClient;

/// The time for which a failure counts, unless the server responds. It outlasts the delay of the alert. It is limited
/// because a backup server gets no request while the first one works.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);

impl RadiusClient {
    /// Updates the health code. Only the servers that are still `configured` count.
    pub fn check_health(&self, configured: &[Arc<Radius>], now: Instant) {
        let silent = self.0.silent.lock().clone();
        let mut failed = Vec::new();
        for radius in configured {
            for server in &radius.servers {
                let accounting = server.port().checked_add(1).filter(|_| radius.accounting);
                for port in std::iter::once(server.port()).chain(accounting) {
                    let address = SocketAddr::new(server.ip(), port);
                    if silent.get(&address).is_some_and(|at| now < *at + FAILURE_MEMORY) {
                        failed.push(format!("{address} (radius.{})", radius.name));
                    }
                }
            }
        }
        self.0.observe.check(HealthCode::RadiusUnavailable, !failed.is_empty(), || {
            format!("no valid response from {}", failed.join(", "))
        });
    }
}

#[cfg(test)]
mod tests {
    use node_observe::Observe;

    use super::*;
    use crate::radius::tests::radius;

    #[test]
    fn failure_counts_while_it_is_recent_and_the_server_is_configured() {
        let (observe, start) = (Observe::new(), Instant::now());
        let client = RadiusClient::new(observe.clone());
        client.0.silent.lock().insert("192.0.2.5:1813".parse().unwrap(), start);
        for (server, accounting, elapsed, is_raised) in [
            ("192.0.2.5:1813", false, Duration::ZERO, true),
            ("192.0.2.5:1812", false, Duration::ZERO, false),
            ("192.0.2.5:1812", true, FAILURE_MEMORY / 2, true),
            ("192.0.2.5:1812", true, FAILURE_MEMORY, false),
            ("192.0.2.6:1812", true, Duration::ZERO, false),
        ] {
            let configured = Radius { servers: vec![server.parse().unwrap()], accounting, ..radius(&[]) };
            client.check_health(&[Arc::new(configured)], start + elapsed);
            let text = observe.health().pop().map(|health| health.text);
            let expected = is_raised.then_some("no valid response from 192.0.2.5:1813 (radius.corp)");
            assert_eq!(text.as_deref(), expected, "{server} after {elapsed:?}");
        }
    }
}
