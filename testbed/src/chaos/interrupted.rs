//! Clients whom a fault meets in the middle of an exchange: whoever takes their segment over has to go on with it.
//!
//! ```text
//!   at rest   one guest for each exchange connects until the victim has it, and holds its next request back
//!   strike    the request leaves, and again, and again; the victim cannot commit ... its successor answers
//! ```
//!
//! An IKE SA that is up is in the log, so its request must be answered. A half-open one is only mirrored, as well as it goes
//! (DESIGN 6): a run wants to have seen it answered once.

use std::fmt;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use crypto::rng::SeededRng;
use ipsec::client::Order;
use ipsec::types::ChildSpi;

use super::VISITOR;
use crate::ensure;
use crate::net::world::cluster::{Cluster, Edge};
use crate::net::world::pontoon::PSK;
use crate::net::world::test_client::{Guest, Manners};
use crate::support::outcome::{Context, Result};

/// The chance that the victim gets none of so many connections is one in a billion at five nodes.
const ATTEMPTS: u64 = 100;
/// For each step without a fault, and for the answer of the successor.
const PATIENCE: Duration = Duration::from_secs(10);

/// Repetitions that show that the victim did not answer: a guest's first one may only have waited for the strike.
const UNANSWERED: u64 = 2;

/// What is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Within {
    Auth,
    Rekey,
}

impl fmt::Display for Within {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Within::Auth => "IKE_AUTH",
            Within::Rekey => "a child rekey",
        })
    }
}

/// What became of one of them.
#[derive(Clone, Copy, Debug)]
pub struct Caught {
    pub within: Within,
    pub answered: bool,
    /// So often the request was repeated.
    repeated: u64,
}

impl Caught {
    /// The victim was asked and did not answer, and its successor did.
    pub fn by_takeover(&self) -> bool {
        self.answered && self.repeated >= UNANSWERED
    }

    #[cfg(test)]
    pub fn made(within: Within, repeated: u64) -> Caught {
        Caught { within, answered: true, repeated }
    }
}

/// Guests with their requests in their hands.
pub struct Poised(Vec<Waiting>);

struct Waiting {
    go: Sender<()>,
    thread: JoinHandle<Result<Result<Caught>>>,
}

impl Poised {
    /// Returns when the victim has them all.
    pub fn before(cluster: &Cluster, victim: Edge) -> Result<Poised> {
        let owned: Vec<bool> = cluster.placement()?.iter().map(|place| place.owner == Some(victim)).collect();
        let mut poised = Vec::new();
        for within in [Within::Auth, Within::Rekey] {
            let (owned, (go, gone), (ready, waits)) = (owned.clone(), mpsc::channel(), mpsc::channel());
            let thread = cluster.client.spawn(move || be_caught(within, &owned, &ready, &gone))?;
            if waits.recv().is_err() {
                let ended = thread.join().map_err(|_| "a guest panicked")??;
                return Err(ended.err().unwrap_or_else(|| "a guest went too early".into()));
            }
            poised.push(Waiting { go, thread });
        }
        Ok(Poised(poised))
    }

    /// To be called when the fault has begun.
    pub fn release(&self) -> Result {
        self.0.iter().try_for_each(|waiting| waiting.go.send(()).context("a guest is gone"))
    }

    /// What became of them, once all works again.
    pub fn end(self) -> Result<Vec<Caught>> {
        let join = |waiting: Waiting| waiting.thread.join().map_err(|_| "a guest panicked")??;
        self.0.into_iter().map(join).collect()
    }
}

fn be_caught(within: Within, owned: &[bool], ready: &Sender<()>, gone: &Receiver<()>) -> Result<Caught> {
    let (mut guest, old) = with_the_victim(within, owned)?;
    ready.send(()).context("nobody waits for a guest")?;
    gone.recv().context("the fault did not come")?;
    let before = guest.tally().repeated;
    guest.release();
    let answered = guest.until(PATIENCE, |guest| match old {
        None => guest.client().is_up(),
        Some(old) => guest.client().children().iter().all(|child| child.spi_in != old),
    })?;
    let caught = Caught { within, answered, repeated: guest.tally().repeated - before };
    ensure!(answered || within == Within::Auth, "{within} is not answered: {:?}", guest.client().ended());
    leave(&mut guest)?;
    Ok(caught)
}

/// A guest that holds a request, and the child that is to be replaced by it.
fn with_the_victim(within: Within, owned: &[bool]) -> Result<(Guest, Option<ChildSpi>)> {
    for attempt in 0..ATTEMPTS {
        let name = format!("{VISITOR}-{within:?}");
        let mut guest = Guest::begin(&name, PSK, Manners::default(), SeededRng::new(attempt))?;
        if within == Within::Auth {
            guest.hold();
        }
        let come = guest.until(PATIENCE, |guest| guest.holds_one() || guest.client().is_up())?;
        ensure!(come, "a guest does not get in: {:?}", guest.client().ended());
        let segment = guest.segment().context("the gateway has told no SPI")?;
        let is_there = owned.get(usize::from(segment.0)).copied().unwrap_or(false);
        let child = guest.client().children().first().map(|child| child.spi_in);
        match (is_there, child) {
            (true, None) => return Ok((guest, None)),
            (true, Some(child)) => {
                guest.hold();
                ensure!(guest.order(Order::RekeyChild(child)), "the child of a guest cannot be rekeyed");
                return Ok((guest, Some(child)));
            }
            // A half-open one is forgotten by itself.
            (false, None) => {}
            (false, Some(_)) => leave(&mut guest)?,
        }
    }
    Err(format!("none of {ATTEMPTS} guests came to the victim").into())
}

/// Who has not come in just goes.
fn leave(guest: &mut Guest) -> Result {
    if guest.order(Order::Delete) {
        guest.until(PATIENCE, |guest| guest.client().ended().is_some())?;
    }
    Ok(())
}
