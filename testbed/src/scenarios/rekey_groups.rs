//! Child rekeys that we start, with a peer whose PFS group differs from its IKE group (RFC 7296, 1.3).

use std::time::Duration;

use super::Scenario;
use super::rekey::{one_pair_left, rekey_child_by_us};
use crate::ensure;
use crate::fixtures::single_node::{ALICE, Connected, Gateway};
use crate::net::charon::Settings;
use crate::net::world::{Bed, eventually};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s2-pfs-group",
        what: "our child rekeys reach a peer whose PFS group is not its IKE group",
        run: other_group,
    },
    Scenario {
        name: "s2-rekey-refused",
        what: "a rekey that the peer refuses is logged, and the child stays",
        run: refused,
    },
];

const PATIENCE: Duration = Duration::from_secs(30);
const IKE: &str = "aes256gcm16-prfsha256-x25519";

/// A gateway with the default suites, and a client with this ESP proposal.
fn connected(bed: &Bed, esp: &str) -> Result<Connected> {
    let modern = vec!["modern".to_owned()];
    let gateway = Gateway { ike: modern.clone(), esp: modern, ..Gateway::default() };
    Connected::with(bed, &gateway, &Settings::default(), |connection| connection.suites(IKE, esp))
}

fn other_group(bed: &Bed) -> Result {
    for (esp, group) in [("aes256gcm16-ecp256", "ecp256"), ("aes128-sha256-ecp384", "ecp384")] {
        let connected = connected(bed, esp)?;
        for round in 1..=2 {
            rekey_child_by_us(&connected).context(format!("{esp}, rekey {round}"))?;
            one_pair_left(&connected)?;
            eventually(PATIENCE, || connected.ping())?;
        }
        let suite = connected.node.sas()?[0]["children"][0]["suite"].to_string();
        ensure!(suite.contains(group), "the child's suite is {suite}, without {group}");
        ensure!(!connected.node.log().contains("rekey-failed"), "a successful rekey is logged as failed");
    }
    Ok(())
}

/// `modern` does not accept this group. IKE_AUTH has no key exchange for the child, so the tunnel comes up anyway.
fn refused(bed: &Bed) -> Result {
    let connected = connected(bed, "aes256gcm16-modp1024")?;
    let spi = connected.client.only(ALICE)?.child()?.spi_out.clone();
    connected.node.tell(&["rekey", &format!("{spi:0>8}")])?;
    let line = eventually(PATIENCE, || {
        let log = connected.node.log();
        log.lines()
            .find(|line| line.contains("rekey-failed"))
            .map(str::to_owned)
            .context("no failed rekey is logged")
    })?;
    for word in ["WARN", "child=net", "peer_id=alice", "notify=NO_PROPOSAL_CHOSEN"] {
        ensure!(line.contains(word), "no {word} in {line}");
    }
    ensure!(connected.client.only(ALICE)?.child()?.spi_out == spi, "the child was replaced");
    eventually(PATIENCE, || connected.ping())
}
