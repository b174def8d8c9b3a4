//! Converts the health codes of a running node to checks.

use node_api::{Health, Severity};
use node_observe::HealthCode;

use super::{Check, fail, ok, warn};

/// With `has_checked_ports`, leaves out `firewall-blocks`, which would repeat that check with older findings.
pub fn check(health: &[Health], has_checked_ports: bool) -> Vec<Check> {
    if health.is_empty() {
        return vec![ok("health", "the running node is healthy")];
    }
    let convert = |Health { code, severity, text, fix }: &Health| {
        let (is, text) = (|other: HealthCode| code == other.name(), format!("{code}: {text}"));
        Some(match severity {
            _ if is(HealthCode::FirewallBlocks) && has_checked_ports => return None,
            // A host is usually checked before `init` or `join`.
            _ if is(HealthCode::NotMember) => ok("health", text),
            // The node keeps its segments, but this host cannot carry their traffic.
            _ if is(HealthCode::FirewallDrops) => fail("health", text, fix),
            Severity::Critical => fail("health", text, fix),
            Severity::Warning => warn("health", text, fix),
            Severity::Info => ok("health", text),
        })
    };
    health.iter().filter_map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::State;

    #[test]
    fn only_faults_warn_or_fail() {
        for (code, has_checked_ports, expected) in [
            (HealthCode::NotMember, true, Some(State::Ok)),
            (HealthCode::NoConfig, true, Some(State::Ok)),
            (HealthCode::Lone, true, Some(State::Ok)),
            (HealthCode::NodeDown, true, Some(State::Warn)),
            (HealthCode::NoQuorum, true, Some(State::Fail)),
            (HealthCode::FirewallDrops, true, Some(State::Fail)),
            (HealthCode::FirewallBlocks, true, None),
            (HealthCode::FirewallBlocks, false, Some(State::Warn)),
        ] {
            let health = Health {
                code: code.name().into(),
                severity: code.severity(),
                text: String::new(),
                fix: code.fix().into(),
            };
            assert_eq!(check(&[health], has_checked_ports).first().map(|it| it.state), expected, "{code:?}");
        }
    }
}
