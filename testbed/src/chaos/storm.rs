//! A guest that connects, rekeys both SAs, goes and comes again without a pause, over a way that loses its messages and brings
//! some twice. Every request must be answered as if it had come once.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crypto::rng::SeededRng;
use ipsec::client::Order;

use super::VISITOR;
use crate::net::world::pontoon::PSK;
use crate::net::world::test_client::{Guest, Manners, Tally};
use crate::support::outcome::{Context, Result};

const MANNERS: Manners = Manners { lost: 10, doubled: 25 };

/// Who gets no answer for so long begins anew, as clients do.
const PATIENCE: Duration = Duration::from_secs(8);

/// Guests share the processors with the nodes: more than so many rounds in a second is a benchmark, and no test of faults.
const ROUND_EVERY: Duration = Duration::from_millis(250);

/// Rounds that make a storm.
const ROUNDS_MIN: u64 = 10;

/// What guests have done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stormed {
    /// From IKE_SA_INIT to the answer of the Delete.
    rounds: u64,
    given_up: u64,
    messages: Tally,
}

impl Stormed {
    pub fn and(self, other: Stormed) -> Stormed {
        let (one, two) = (self.messages, other.messages);
        Stormed {
            rounds: self.rounds + other.rounds,
            given_up: self.given_up + other.given_up,
            messages: Tally {
                sent: one.sent + two.sent,
                lost: one.lost + two.lost,
                doubled: one.doubled + two.doubled,
                repeated: one.repeated + two.repeated,
            },
        }
    }

    /// Whether it was what it is called.
    pub fn is_one(&self) -> bool {
        let Tally { lost, doubled, repeated, .. } = self.messages;
        self.rounds >= ROUNDS_MIN && lost > 0 && doubled > 0 && repeated > 0
    }
}

impl fmt::Display for Stormed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { sent, lost, doubled, repeated } = self.messages;
        write!(
            f,
            "{} rounds of guests, {} given up; {sent} messages, {lost} lost, {doubled} twice, {repeated} repeated",
            self.rounds, self.given_up
        )
    }
}

/// Goes round and round until it is told to end.
pub fn guest(number: u64, mut dice: SeededRng, ending: &AtomicBool) -> Result<Stormed> {
    let mut all = Stormed::default();
    while !ending.load(Ordering::Relaxed) {
        let name = format!("{VISITOR}-storm{number}");
        let mut guest = Guest::begin(&name, PSK, MANNERS, SeededRng::from_rng(&mut dice))?;
        let through = round(&mut guest)?;
        let messages = guest.tally();
        all = all.and(Stormed { rounds: through.into(), given_up: (!through).into(), messages });
        std::thread::sleep(ROUND_EVERY);
    }
    Ok(all)
}

/// False when an answer did not come in time.
fn round(guest: &mut Guest) -> Result<bool> {
    if !guest.until(PATIENCE, |guest| guest.client().is_up())? {
        return Ok(false);
    }
    let child = guest.client().children().first().context("a client that is up has a child")?.spi_in;
    guest.order(Order::RekeyChild(child));
    if !guest.until(PATIENCE, |guest| guest.client().children().iter().all(|it| it.spi_in != child))? {
        return Ok(false);
    }
    let ike = guest.client().ike_keys().next().context("a client that is up has an IKE SA")?.0;
    guest.order(Order::RekeyIke);
    // Until the old one is deleted, too: else the gateway keeps it for a while.
    if !guest.until(PATIENCE, |guest| guest.client().ike_keys().all(|(spi, ..)| spi != ike))? {
        return Ok(false);
    }
    guest.order(Order::Delete);
    guest.until(PATIENCE, |guest| guest.client().ended().is_some())
}
