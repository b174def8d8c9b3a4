//! Child SA rekeys initiated by the gateway, with a peer whose PFS group differs from its IKE group (RFC 7296, 1.3).

use crate::prelude::*;
use crate::rekey::{rekey_child_by_gateway, wait_single_sa_pair};

scenarios! {
    /// the gateway rekeys a Child SA with a peer whose PFS group is its IKE group or another
    "rekey::pfs_group" => other_group,
    /// a rekey that the peer refuses is logged, and the Child SA stays
    "rekey::refused" => refused,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const IKE: &str = "aes256gcm16-prfsha256-x25519";

/// A gateway with the default suites, and a client with this ESP proposal.
fn connected(env: &TestEnv, esp: &str) -> Result<Connected> {
    let gateway = Gateway::with_suites("modern", "modern");
    Connected::with(env, &gateway, &Connection::client(ALICE).suites(IKE, esp))
}

fn other_group(env: &TestEnv) -> Result {
    for (esp, group) in [
        ("aes256gcm16-x25519", "x25519"),
        ("aes256gcm16-ecp256", "ecp256"),
        ("aes128-sha256-ecp384", "ecp384"),
    ] {
        let connected = connected(env, esp)?;
        for round in 1..=2 {
            rekey_child_by_gateway(&connected).context(format!("{esp}, rekey {round}"))?;
            wait_single_sa_pair(&connected)?;
            eventually(TIMEOUT, || connected.ping())?;
        }
        let suite = connected.node.sas()?[0]["children"][0]["suite"].to_string();
        ensure!(suite.contains(group), "the Child SA's suite is {suite}, without {group}");
        ensure!(!connected.node.log().contains("rekey-failed"), "a successful rekey is logged as failed");
    }
    Ok(())
}

/// `modern` does not accept this group. IKE_AUTH has no key exchange for the Child SA, so the tunnel comes up anyway.
fn refused(env: &TestEnv) -> Result {
    let connected = connected(env, "aes256gcm16-modp1024")?;
    let spi = connected.client.only_sa(ALICE)?.child()?.spi_out.clone();
    connected.node.cli(&["rekey", &format!("{spi:0>8}")])?;
    eventually(TIMEOUT, || {
        let log = connected.node.log();
        let line =
            log.lines().find(|line| line.contains("rekey-failed")).context("no failed rekey is logged")?;
        expect_text(line, &["WARN", "child=net", "peer_id=alice", "notify=NO_PROPOSAL_CHOSEN"])
    })?;
    ensure!(connected.client.only_sa(ALICE)?.child()?.spi_out == spi, "the Child SA was replaced");
    eventually(TIMEOUT, || connected.ping())
}
