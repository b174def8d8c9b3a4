//! A test client that continuously connects, rekeys both SAs and disconnects, over a path that loses and duplicates its
//! messages. Every request must be handled as if it had arrived once.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use crypto::rng::SeededRng;
use ipsec::client::ClientCommand;
use testbed_net::world::test_client::{SendCounters, SendFaults, TestClient};

use super::TRANSIENT_PREFIX;
use crate::prelude::*;

const IMPAIRMENT: SendFaults = SendFaults { lost: 10, duplicated: 25 };

/// Time without a response after which the client starts over, as real clients do.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Pause between rounds. The clients share the CPUs with the nodes, so a higher rate would measure load, not faults.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// Minimum number of completed rounds for a valid storm.
const ROUNDS_MIN: u64 = 10;

/// Counters of the storm's clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct StormStats {
    /// Completed rounds, from IKE_SA_INIT to the Delete response.
    rounds: u64,
    given_up: u64,
    messages: SendCounters,
}

impl StormStats {
    pub fn merge(self, other: StormStats) -> StormStats {
        let (one, two) = (self.messages, other.messages);
        StormStats {
            rounds: self.rounds + other.rounds,
            given_up: self.given_up + other.given_up,
            messages: SendCounters {
                sent: one.sent + two.sent,
                lost: one.lost + two.lost,
                duplicated: one.duplicated + two.duplicated,
                retransmitted: one.retransmitted + two.retransmitted,
            },
        }
    }

    /// Returns whether the storm completed enough rounds and saw loss, duplication and retransmission.
    pub fn is_sufficient(&self) -> bool {
        let SendCounters { lost, duplicated, retransmitted, .. } = self.messages;
        self.rounds >= ROUNDS_MIN && lost > 0 && duplicated > 0 && retransmitted > 0
    }
}

impl fmt::Display for StormStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SendCounters { sent, lost, duplicated, retransmitted } = self.messages;
        write!(
            f,
            "{} client rounds, {} timed out; {sent} messages, {lost} lost, {duplicated} duplicated, \
             {retransmitted} retransmitted",
            self.rounds, self.given_up
        )
    }
}

/// Runs rounds until stopped.
pub fn run_client(number: u64, mut rng: SeededRng, stop: &AtomicBool) -> Result<StormStats> {
    let mut all = StormStats::default();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("{TRANSIENT_PREFIX}-storm{number}");
        let mut test_client = TestClient::connect(&name, PSK, IMPAIRMENT, SeededRng::from_rng(&mut rng))?;
        let completed = round(&mut test_client)?;
        let messages = test_client.counters();
        all = all.merge(StormStats { rounds: completed.into(), given_up: (!completed).into(), messages });
        std::thread::sleep(ROUND_INTERVAL);
    }
    Ok(all)
}

/// Runs one round. Returns false if a response timed out.
fn round(test_client: &mut TestClient) -> Result<bool> {
    if !test_client.run_until(TIMEOUT, |test_client| test_client.client().is_up())? {
        return Ok(false);
    }
    let child =
        test_client.client().children().first().context("an established client has a Child SA")?.spi_in;
    test_client.command(ClientCommand::RekeyChild(child));
    if !test_client.run_until(TIMEOUT, |test_client| {
        test_client.client().children().iter().all(|it| it.spi_in != child)
    })? {
        return Ok(false);
    }
    let ike = test_client.client().ike_keys().next().context("an established client has an IKE SA")?.0;
    test_client.command(ClientCommand::RekeyIke);
    // Wait until the old IKE SA is deleted too; otherwise the gateway keeps it for a while.
    if !test_client
        .run_until(TIMEOUT, |test_client| test_client.client().ike_keys().all(|(spi, ..)| spi != ike))?
    {
        return Ok(false);
    }
    test_client.command(ClientCommand::Delete);
    test_client.run_until(TIMEOUT, |test_client| test_client.client().ended().is_some())
}
