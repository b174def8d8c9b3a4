//! Clients that a fault hits in the middle of an exchange. The new owner of their segment must resume the exchange.
//!
//! ```text
//!   stable   one test client per exchange reconnects until the victim owns it, then holds back its next request
//!   inject   the request is sent and retransmitted; the victim cannot commit ... its successor responds
//! ```
//!
//! An established IKE SA is in the Raft log, so its request must be answered. A half-open SA is replicated only on a
//! best-effort basis (docs/internals/architecture.md), so a run requires just one such answer.

use std::fmt;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;

use crypto::rng::SeededRng;
use ipsec::client::ClientCommand;
use ipsec::types::ChildSpi;
use testbed_net::world::test_client::{SendFaults, TestClient};

use super::TRANSIENT_PREFIX;
use crate::prelude::*;

/// With five nodes, the chance that none of this many connections lands on the victim is one in a billion.
const ATTEMPTS: u64 = 100;
/// Timeout for each fault-free step, and for the successor's response.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Retransmissions that show that the victim did not respond. The first may be caused by just waiting for the fault.
const RETRANSMISSIONS_MIN: u64 = 2;

/// The exchange that is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExchangeKind {
    Auth,
    Rekey,
}

impl fmt::Display for ExchangeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ExchangeKind::Auth => "IKE_AUTH",
            ExchangeKind::Rekey => "a Child SA rekey",
        })
    }
}

/// The outcome of an interrupted exchange.
#[derive(Clone, Copy, Debug)]
pub struct Interrupted {
    pub exchange: ExchangeKind,
    pub answered: bool,
    /// Number of retransmissions of the request.
    retransmissions: u64,
}

impl Interrupted {
    /// Returns whether the request went unanswered by the victim and was answered by its successor.
    pub fn is_answered_by_successor(&self) -> bool {
        self.answered && self.retransmissions >= RETRANSMISSIONS_MIN
    }

    #[cfg(test)]
    pub fn for_test(exchange: ExchangeKind, retransmissions: u64) -> Interrupted {
        Interrupted { exchange, answered: true, retransmissions }
    }
}

/// Test clients that each hold back a request.
pub struct PendingExchanges(Vec<Waiting>);

struct Waiting {
    go: Sender<()>,
    thread: JoinHandle<Result<Result<Interrupted>>>,
}

impl PendingExchanges {
    /// Connects the test clients. Returns once the victim owns all of their SAs.
    pub fn prepare(cluster: &Cluster, victim: Edge) -> Result<PendingExchanges> {
        let owned: Vec<bool> = cluster.placement()?.iter().map(|place| place.owner == Some(victim)).collect();
        let mut pending = Vec::new();
        for exchange in [ExchangeKind::Auth, ExchangeKind::Rekey] {
            let (owned, (go, released), (ready, waits)) = (owned.clone(), mpsc::channel(), mpsc::channel());
            let thread =
                cluster.client.spawn(move || run_interrupted(exchange, &owned, &ready, &released))?;
            if waits.recv().is_err() {
                let ended = thread.join().map_err(|_| "a test client panicked")??;
                return Err(ended.err().unwrap_or_else(|| "a test client exited early".into()));
            }
            pending.push(Waiting { go, thread });
        }
        Ok(PendingExchanges(pending))
    }

    /// Sends the held requests. Call it once the fault is active.
    pub fn release(&self) -> Result {
        self.0.iter().try_for_each(|waiting| waiting.go.send(()).context("a test client has exited"))
    }

    /// Returns the outcomes. Call it after the fault is healed.
    pub fn end(self) -> Result<Vec<Interrupted>> {
        let join = |waiting: Waiting| waiting.thread.join().map_err(|_| "a test client panicked")??;
        self.0.into_iter().map(join).collect()
    }
}

fn run_interrupted(
    exchange: ExchangeKind,
    owned: &[bool],
    ready: &Sender<()>,
    released: &Receiver<()>,
) -> Result<Interrupted> {
    let (mut test_client, old) = connect_to_victim(exchange, owned)?;
    ready.send(()).context("the round no longer waits for the test client")?;
    released.recv().context("the fault was not injected")?;
    let before = test_client.counters().retransmitted;
    test_client.release();
    let answered = test_client.run_until(TIMEOUT, |test_client| match old {
        None => test_client.client().is_up(),
        Some(old) => test_client.client().children().iter().all(|child| child.spi_in != old),
    })?;
    let outcome =
        Interrupted { exchange, answered, retransmissions: test_client.counters().retransmitted - before };
    ensure!(
        answered || exchange == ExchangeKind::Auth,
        "{exchange} is not answered: {:?}",
        test_client.client().ended()
    );
    leave(&mut test_client)?;
    Ok(outcome)
}

/// Returns a test client at the victim that holds a request, and the Child SA that the request rekeys, if any.
fn connect_to_victim(exchange: ExchangeKind, owned: &[bool]) -> Result<(TestClient, Option<ChildSpi>)> {
    for attempt in 0..ATTEMPTS {
        let name = format!("{TRANSIENT_PREFIX}-{exchange:?}");
        let mut test_client =
            TestClient::connect(&name, PSK, SendFaults::default(), SeededRng::new(attempt))?;
        if exchange == ExchangeKind::Auth {
            test_client.hold();
        }
        let connected = test_client.run_until(TIMEOUT, |test_client| {
            test_client.has_held_message() || test_client.client().is_up()
        })?;
        ensure!(connected, "a test client cannot connect: {:?}", test_client.client().ended());
        let segment = test_client.segment().context("the gateway sent no SPI")?;
        let at_victim = owned.get(usize::from(segment.0)).copied().unwrap_or(false);
        let child = test_client.client().children().first().map(|child| child.spi_in);
        match (at_victim, child) {
            // A segment that asks for cookies mirrors no half-open SA. The run's unauthenticated burst can cause that.
            (true, None) if has_sent_cookie(&test_client) => {}
            (true, None) => return Ok((test_client, None)),
            (true, Some(child)) => {
                test_client.hold();
                ensure!(
                    test_client.command(ClientCommand::RekeyChild(child)),
                    "the Child SA of a test client cannot be rekeyed"
                );
                return Ok((test_client, Some(child)));
            }
            // A half-open SA expires on its own.
            (false, None) => {}
            (false, Some(_)) => leave(&mut test_client)?,
        }
    }
    Err(format!("none of {ATTEMPTS} test clients landed on the victim").into())
}

/// Returns whether a client that holds its IKE_AUTH has sent a second IKE_SA_INIT, besides retransmissions.
fn has_sent_cookie(test_client: &TestClient) -> bool {
    let counters = test_client.counters();
    counters.sent > counters.retransmitted + 1
}

/// Deletes the client's IKE SA, if it is established.
fn leave(test_client: &mut TestClient) -> Result {
    if test_client.command(ClientCommand::Delete) {
        test_client.run_until(TIMEOUT, |test_client| test_client.client().ended().is_some())?;
    }
    Ok(())
}
