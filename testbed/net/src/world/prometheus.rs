//! Runs a real Prometheus in a network namespace, and queries it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::eventually;

/// The name of the only scrape job.
pub const JOB: &str = "pontoon";

const LISTEN: &str = "127.0.0.1:9090";

/// The samples of an instant query, by their label values in the order of the label names, joined by spaces.
pub type Samples = BTreeMap<String, f64>;

/// A running Prometheus. Killed on drop.
#[derive(Debug)]
pub struct Prometheus {
    _daemon: Daemon,
    namespace: String,
}

impl Prometheus {
    pub fn require() -> Result {
        exec::require("prometheus")?;
        exec::require("promtool")
    }

    /// Starts a Prometheus that scrapes `targets` twice a second, with its files in `dir`.
    pub fn start(namespace: &Netns, dir: &Path, targets: &[SocketAddr]) -> Result<Prometheus> {
        std::fs::create_dir_all(dir).context(dir.display())?;
        let targets: Vec<String> = targets.iter().map(ToString::to_string).collect();
        let job = json!({ "job_name": JOB, "static_configs": [{ "targets": targets }] });
        // JSON is YAML.
        let config = json!({ "global": { "scrape_interval": "500ms" }, "scrape_configs": [job] });
        std::fs::write(dir.join("prometheus.yml"), config.to_string())?;
        let mut command = namespace.command("prometheus");
        command.current_dir(dir).args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        let mut daemon = Daemon::start(command.args(["--web.listen-address", LISTEN]), &dir.join("output"))?;
        eventually(Duration::from_secs(60), || {
            daemon.still_running()?;
            query(namespace.name(), "vector(1)")
        })?;
        Ok(Prometheus { _daemon: daemon, namespace: namespace.name().to_owned() })
    }

    pub fn query(&self, expression: &str) -> Result<Samples> {
        query(&self.namespace, expression)
    }
}

fn query(namespace: &str, expression: &str) -> Result<Samples> {
    let mut command = std::process::Command::new("ip");
    command.args(["netns", "exec", namespace, "promtool", "query", "instant", "--format=json"]);
    let text = exec::run(command.arg(format!("http://{LISTEN}")).arg(expression))?;
    let rows: Vec<Value> = serde_json::from_str(&text).context(format!("{expression}: {text}"))?;
    let sample = |row: &Value| {
        let labels: BTreeMap<&String, &Value> = row["metric"].as_object()?.iter().collect();
        let labels: Vec<&str> = labels.into_values().filter_map(Value::as_str).collect();
        Some((labels.join(" "), row["value"][1].as_str()?.parse::<f64>().ok()?))
    };
    rows.iter().map(sample).collect::<Option<Samples>>().context(format!("{expression}: {text}"))
}
