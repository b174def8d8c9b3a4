//! Checks the alert rules and the monitoring manual against the health codes and metrics in the source.
//!
//! The scenario `monitoring::alerts` evaluates the same rules with `promtool`.

use node_api::Severity;
use node_observe::{HealthCode, Metrics};
use testbed_support::files_below;
use testbed_support::root;

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-').filter(|word| !word.is_empty())
}

/// Returns each code that a rule selects, with the severity of that rule.
fn alerted_codes(rules: &str) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    for rule in rules.split("- alert:").skip(1) {
        let severity = words(rule.split_once("severity:").unwrap().1).next().unwrap();
        for selector in rule.split("pontoon_health{code=").skip(1) {
            found.extend(words(selector.split_once('}').unwrap().0).map(|code| (code, severity)));
        }
    }
    found
}

#[test]
fn rules_select_exactly_the_critical_and_warning_codes() {
    let rules = read("node/dist/alerts.yml");
    let alerted = alerted_codes(&rules);
    let codes = HealthCode::ALL.iter().filter(|code| code.severity() != Severity::Info);
    let expected: Vec<_> = codes.map(|code| (code.name(), code.severity().name())).collect();
    let missing: Vec<_> = expected.iter().filter(|code| !alerted.contains(code)).collect();
    let unknown: Vec<_> = alerted.iter().filter(|code| !expected.contains(code)).collect();
    assert!(
        missing.is_empty() && unknown.is_empty(),
        "alerts.yml lacks {missing:?} and wrongly has {unknown:?}"
    );
}

#[test]
fn rules_name_only_metrics_that_a_node_exports() {
    let (rules, exported) = (read("node/dist/alerts.yml"), Metrics::new().encode().unwrap());
    let exported: Vec<&str> = exported.lines().filter_map(|line| words(line).next()).collect();
    let named: Vec<&str> = words(&rules).filter(|word| word.starts_with("pontoon_")).collect();
    assert!(!named.is_empty());
    let unknown: Vec<_> = named.iter().filter(|name| !exported.contains(name)).collect();
    assert!(unknown.is_empty(), "no such metrics: {unknown:?}");
}

#[test]
fn every_code_is_raised_outside_tests() {
    let mut paths = Vec::new();
    files_below(&root().join("node"), "rs", &mut paths).unwrap();
    let mut code = String::new();
    for path in paths {
        let relative = path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
        // `observe` defines the codes; only one of its files raises one.
        let defines = relative.starts_with("node/observe/") && !relative.ends_with("radius_restrictions.rs");
        if relative.contains("tests") || defines {
            continue;
        }
        let text = read(&relative);
        let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        code.extend(product.lines().filter(|line| !line.trim_start().starts_with("//")));
    }
    let code = code.replace("clear(HealthCode::", "clear(");
    let raised: Vec<&str> =
        code.split("HealthCode::").skip(1).filter_map(|rest| words(rest).next()).collect();
    let never: Vec<_> =
        HealthCode::ALL.iter().filter(|it| !raised.contains(&format!("{it:?}").as_str())).collect();
    assert!(never.is_empty(), "never raised: {never:?}");
}

#[test]
fn manual_lists_every_code_and_metric() {
    let manual = ["docs/reference/health.md", "docs/reference/metrics.md"].map(read).concat();
    let exported = Metrics::new().encode().unwrap();
    let codes =
        HealthCode::ALL.iter().map(|code| format!("| `{}` | {} |", code.name(), code.severity().name()));
    let metrics = exported.lines().filter_map(|line| line.strip_prefix("# TYPE pontoon_"));
    let metrics = metrics.map(|rest| format!("`{}", words(rest).next().unwrap()));
    let missing: Vec<String> = codes.chain(metrics).filter(|entry| !manual.contains(entry)).collect();
    assert!(missing.is_empty(), "docs/reference/health.md or metrics.md lacks {missing:?}");
}
