//! Finds other programs' source NAT. Its mappings exist on one node only, so connections through it end when their tunnel
//! moves.

use std::io;
use std::process::Command;

use node_io::nftables::Table;

use super::requirements::{Requirement, unmet};

const LAYOUT: &str =
    "set snat on the pool instead (docs/clients/nat.md), unless these rules match no tunnel traffic";

/// The file that lists the loaded legacy tables of a family, and the program that prints their rules.
const LEGACY: [(&str, &str); 2] = [
    ("/proc/net/ip_tables_names", "iptables-legacy-save"),
    ("/proc/net/ip6_tables_names", "ip6tables-legacy-save"),
];

/// Checks nftables, which includes iptables-nft, and legacy iptables.
pub fn check() -> Requirement {
    match chains() {
        Ok(chains) if chains.is_empty() => {
            Requirement::Met { text: "no source NAT rules of other programs".into() }
        }
        Ok(chains) => {
            let chains = chains.join(", ");
            let text = format!(
                "source NAT (masquerade) in {chains}: translated connections break when a tunnel moves"
            );
            unmet(text, LAYOUT, false)
        }
        Err(error) => unmet(
            format!("cannot check for source NAT: {error}"),
            "run as root, with nf_tables loaded",
            false,
        ),
    }
}

/// Returns a description of each chain or legacy table that has a source NAT rule.
fn chains() -> io::Result<Vec<String>> {
    let mut chains = Table::source_nat_chains()?;
    chains.retain(|chain| chain.split(' ').nth(1) != Some(crate::snat::TABLE));
    for (names, program) in LEGACY {
        // Listing a table that is not loaded would load it.
        if !std::fs::read_to_string(names).is_ok_and(|names| names.lines().any(|name| name == "nat")) {
            continue;
        }
        let output = Command::new(program).args(["-t", "nat"]).output();
        let output = output.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
        if !output.status.success() {
            return Err(io::Error::other(format!("{program}: {}", output.status)));
        }
        let rules = String::from_utf8_lossy(&output.stdout);
        if rules.contains("-j MASQUERADE") || rules.contains("-j SNAT") {
            chains.push(format!("the output of `{program} -t nat`"));
        }
    }
    Ok(chains)
}
