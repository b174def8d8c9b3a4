//! Reports the chains of the host's firewall that block what this node needs.

use std::io;
use std::net::Ipv4Addr;

use ipsec::policy::Network;
use node_api::Status;
use node_config::NodeConfig;
use node_daemon::daemon::steering_config;
use node_observe::HealthCode;
use node_steering::{FirewallCheck, FirewallFindings, FirewallNeeds, tcp_tracking};

use super::{Check, State, ok};

/// `status` is that of the running node. Fails if the rules cannot be read.
pub fn check(config: &NodeConfig, status: Option<&Status>) -> io::Result<Vec<Check>> {
    let mut needs = FirewallNeeds { advertise: config.advertise.all().to_vec(), ..FirewallNeeds::default() };
    // A node with a configuration checks the forward chains itself, for its real networks.
    if status.is_none_or(|status| status.config_revision == 0) {
        needs.networks.push(Network { address: Ipv4Addr::UNSPECIFIED.into(), prefix: 0 });
    }
    let mut firewall = FirewallCheck::new(steering_config(config));
    firewall.update(&needs)?;
    let FirewallFindings { forwarded, ike, esp, cluster, invalid, .. } = firewall.findings().clone();
    let has_peers = config.is_witness() || status.is_some_and(|status| status.nodes.len() > 1);
    let mut checks = Vec::new();
    for (texts, state, code) in [
        (ike, State::Fail, HealthCode::FirewallBlocks),
        // Peers behind a NAT do not need it.
        (esp, State::Warn, HealthCode::FirewallBlocks),
        (cluster, if has_peers { State::Fail } else { State::Warn }, HealthCode::FirewallBlocks),
        (forwarded, State::Warn, HealthCode::FirewallDrops),
    ] {
        checks.extend(texts.into_iter().map(|text| Check {
            name: "firewall",
            state,
            text,
            fix: Some(code.fix().into()),
        }));
    }
    if checks.is_empty() {
        checks.push(ok("firewall", "no input chain blocks this node's ports for all hosts"));
    }
    if let Some((chain, fix)) = invalid.zip(tcp_tracking::missing_setting()) {
        let text = format!("{chain} drops a TCP connection when its tunnel returns to this node");
        checks.push(Check { name: "firewall", state: State::Warn, text, fix: Some(fix) });
    }
    Ok(checks)
}
