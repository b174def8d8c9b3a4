//! Repeated simultaneous rekeys of one Child SA by both sides (RFC 7296, 2.8.1) while faults are injected.
//!
//! ```text
//!   client    its own request, held back    its response, held back   both are sent ─> one of two new SAs is deleted
//!   gateway              `pontoon rekey`: its request ─┘
//! ```

use std::sync::atomic::{AtomicBool, Ordering};

use crypto::rng::SeededRng;
use ipsec::client::ClientCommand;
use testbed_checkers::rekeys::Rekey;
use testbed_net::world::pontoon::CliHandle;
use testbed_net::world::test_client::{SendFaults, TestClient};
use testbed_support::now_us;

use super::work::Workers;
use crate::prelude::*;

/// Name of the test client, which stays connected and only rekeys.
pub const NAME: &str = "visitor-crossing";

const REKEY_INTERVAL: Duration = Duration::from_millis(500);
/// Time to wait for the gateway's rekey request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a worker that rekeys until it is stopped and returns the rekeys that collided. The last Child SA stays at the
/// gateway, so that all nodes can report it.
pub fn start(cluster: &Cluster, tools: Vec<CliHandle>) -> Result<Workers<Vec<Rekey>>> {
    Workers::new().spawn(&cluster.client, move |stop| rekey_until(stop, &tools))
}

fn rekey_until(stop: &AtomicBool, tools: &[CliHandle]) -> Result<Vec<Rekey>> {
    let mut test_client = TestClient::connect(NAME, PSK, SendFaults::default(), SeededRng::new(23))?;
    let connected = test_client.run_until(TIMEOUT, |test_client| test_client.client().is_up())?;
    ensure!(connected, "{NAME} cannot connect: {:?}", test_client.client().ended());
    let mut rekeys = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        test_client.run_until(REKEY_INTERVAL, |_| false)?;
        ensure!(
            test_client.client().ended().is_none(),
            "{NAME} has lost its IKE SA: {:?}",
            test_client.client().ended()
        );
        rekeys.extend(rekey(&mut test_client, tools)?);
    }
    // The response to the gateway's last delete may have been lost, so keep answering retransmissions. `rekeys` reports any
    // redundant Child SA that remains.
    test_client.run_until(TIMEOUT, |_| tools.iter().all(|tool| children_at(tool) == Some(1)))?;
    Ok(rekeys)
}

/// Returns the number of Child SAs that a node reports for the test client.
fn children_at(tool: &CliHandle) -> Option<usize> {
    let output = tool.run(&["-o", "json", "sas", "--peer", NAME]).ok()?;
    let document: Value = serde_json::from_str(&output.stdout).ok()?;
    document["sas"][0]["children"].as_array().map(Vec::len)
}

/// Provokes one collision. Returns `None` if the gateway sent no request because no node could execute the command.
fn rekey(test_client: &mut TestClient, tools: &[CliHandle]) -> Result<Option<Rekey>> {
    let old = test_client.client().children().first().context("no Child SA is left")?;
    let (old, theirs) = (old.spi_in, old.spi_out);
    test_client.hold();
    if !test_client.command(ClientCommand::RekeyChild(old)) {
        // The gateway may still be waiting for the response that created this Child SA.
        test_client.release();
        return Ok(None);
    }
    let theirs = theirs.to_string();
    let starts_rekey = |tool: &CliHandle| {
        tool.run(&["--timeout", "1s", "rekey", &theirs]).is_ok_and(|output| output.code == Some(0))
    };
    let collided = tools.iter().any(starts_rekey)
        && test_client.run_until(REQUEST_TIMEOUT, |test_client| test_client.client().children().len() > 1)?;
    let made = spis(test_client);
    test_client.release();
    let completed = test_client.run_until(TIMEOUT, |test_client| match test_client.client().children() {
        [child] => child.spi_in != old,
        _ => false,
    })?;
    ensure!(completed, "{TIMEOUT:?} after a rekey {NAME} has {:08x?}, and had {old}", spis(test_client));
    // A delete from the gateway may be in flight.
    test_client.run_until(REQUEST_TIMEOUT / 4, |_| false)?;
    // So may the response to the client's own request, whose Child SA is redundant until the client deletes it.
    test_client.run_until(TIMEOUT, |test_client| test_client.client().children().len() == 1)?;
    let left = spis(test_client);
    let gone = made.into_iter().filter(|spi| !left.contains(spi)).collect();
    Ok(collided.then(|| Rekey { client: NAME.into(), gone, left, at_us: now_us() }))
}

/// Returns the client's inbound SPIs.
fn spis(test_client: &TestClient) -> Vec<u32> {
    test_client.client().children().iter().map(|child| child.spi_in.0).collect()
}
