//! Reads a node's health through every interface that a monitoring system can use, and checks that they agree.

use std::time::Duration;

use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::eventually;
use super::pontoon::Pontoon;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The exit code of `status --check` for a node with a warning or a critical code.
const DEGRADED: i32 = 8;

impl Pontoon {
    /// Waits until `status`, `status --check`, `/healthz` and `/metrics` all report `code`. Returns its text.
    pub fn wait_raised(&self, code: &str, severity: &str) -> Result<String> {
        eventually(TIMEOUT, || {
            let status = self.json(&["status"])?;
            let health = status["health"].as_array().context("no health in the status")?;
            let entry =
                health.iter().find(|it| it["code"] == code).context(format!("no {code} in {health:?}"))?;
            ensure!(entry["severity"] == severity, "{entry}");
            let exit = self.cli(&["status", "--check"])?.code;
            ensure!(exit == Some(DEGRADED), "status --check exits with {exit:?} despite {code}");
            let (http, body) = self.get("/healthz")?;
            let expected = if health.iter().any(|it| it["severity"] == "critical") { 503 } else { 200 };
            ensure!(http == expected && body.contains(code), "/healthz returned {http}: {body}");
            ensure!(self.gauge(code)? == 1.0, "the metric of {code} is not 1");
            Ok(entry["text"].as_str().context("no text")?.to_owned())
        })
    }

    /// Waits until `/healthz` and `/metrics` no longer report `code`.
    pub fn wait_cleared(&self, code: &str) -> Result {
        eventually(TIMEOUT, || {
            let (_, body) = self.get("/healthz")?;
            ensure!(
                !body.contains(&format!(" {code}:")) && self.gauge(code)? == 0.0,
                "{code} is still raised: {body}"
            );
            Ok(())
        })
    }

    fn gauge(&self, code: &str) -> Result<f64> {
        self.metric("pontoon_health", &format!("\"{code}\""))
    }
}
