//! Prometheus's own `promtool` checks the shipped alert rules, and evaluates them for every health code.

use node_api::Severity;
use node_observe::HealthCode;
use testbed_support::root;

use crate::prelude::*;

scenarios! {
    /// promtool accepts alerts.yml; each health code fires an alert of its severity, a dead node too
    "monitoring::alerts" => alerts,
}

fn alerts(env: &TestEnv) -> Result {
    exec::require("promtool")?;
    let rules = root().join("node/dist/alerts.yml");
    promtool("check", &rules)?;
    promtool("test", &root().join("testbed/tests/alerts.test.yml"))?;

    // JSON is YAML.
    let tests: Vec<Value> = HealthCode::ALL.iter().map(|code| test_of(*code)).collect();
    let file = env.path("codes.test.yml");
    std::fs::write(&file, json!({ "rule_files": [rules], "tests": tests }).to_string())
        .context(file.display())?;
    promtool("test", &file)
}

/// Builds a test that raises `code` on one of two nodes. It must fire one alert there, unless it is informational.
fn test_of(code: HealthCode) -> Value {
    let name = code.name();
    let series = |instance: &str, value: u8| {
        let series = format!(r#"pontoon_health{{job="pontoon",instance="{instance}",code="{name}"}}"#);
        json!({ "series": series, "values": format!("{value}x30") })
    };
    let expected = match code.severity() {
        Severity::Info => json!([]),
        severity => {
            json!([{ "labels": format!(r#"{{instance="a",severity="{}"}}"#, severity.name()), "value": 1 }])
        }
    };
    let firing = format!(r#"count by (instance, severity) (ALERTS{{alertstate="firing",code="{name}"}})"#);
    json!({
        "interval": "1m",
        "input_series": [series("a", 1), series("b", 0)],
        "promql_expr_test": [{ "expr": firing, "eval_time": "20m", "exp_samples": expected }],
    })
}

fn promtool(verb: &str, file: &Path) -> Result {
    let output = Command::new("promtool").args([verb, "rules"]).arg(file).output().context("promtool")?;
    let text = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "promtool {verb} rules: {}", String::from_utf8_lossy(&text));
    Ok(())
}
