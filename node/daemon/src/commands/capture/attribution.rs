//! Holds the IKE messages of handshakes until their peer is known, then releases or discards them.
//!
//! A message with our SPI shares the verdict on that IKE SA. An IKE_SA_INIT request has no SPI of ours yet. It shares
//! the verdict on the response that has the same initiator's SPI and went to the same address and port.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use ipsec::ike::Outline;
use ipsec::limits::HALF_OPEN_MS_MAX;
use ipsec::types::Spi;
use node_datapath::tap::{Content, TapShared, Tapped, UNDECIDED_LEN};

/// The rest of the budget is for the messages that arrive until the next poll.
const HELD_LEN_MAX: usize = UNDECIDED_LEN / 2;

/// The messages whose peer is not known yet, oldest first.
#[derive(Default)]
pub(super) struct Undecided(VecDeque<Tapped>);

impl Undecided {
    /// Takes new copies. Returns the peer's packets in order of time, and the number of messages that were discarded
    /// for lack of room.
    pub fn resolve(
        &mut self,
        copies: Vec<Tapped>,
        shared: &TapShared,
        now: SystemTime,
    ) -> (Vec<Tapped>, u64) {
        let (undecided, mut attributed): (Vec<_>, Vec<_>) =
            copies.into_iter().partition(|it| it.is_undecided);
        self.0.extend(undecided);

        // A short-lived SA may be gone from the state by now, but a worker has attributed its later messages.
        let mut by_spi: HashMap<Spi, Option<bool>> = HashMap::new();
        for copy in attributed.iter().filter(|copy| copy.record.is_some()) {
            by_spi.extend(outline(copy).map(|outline| (outline.local_spi(), Some(true))));
        }
        let mut by_initiator: HashMap<(Spi, SocketAddr), bool> = HashMap::new();
        for copy in &self.0 {
            let Some(outline) = outline(copy) else { continue };
            let spi = outline.local_spi();
            let look_up = || shared.records.ike(spi).and_then(|record| shared.has_identity(&record));
            if let Some(verdict) = *by_spi.entry(spi).or_insert_with(look_up) {
                by_initiator.insert((outline.initiator_spi(), copy.envelope.peer), verdict);
            }
        }
        let lifetime = Duration::from_millis(HALF_OPEN_MS_MAX);
        for copy in std::mem::take(&mut self.0) {
            let verdict = outline(&copy).and_then(|outline| match outline.local_spi() {
                Spi(0) => by_initiator.get(&(outline.initiator_spi(), copy.envelope.peer)).copied(),
                spi => by_spi.get(&spi).copied().flatten(),
            });
            match verdict {
                Some(true) => attributed.push(copy),
                None if now.duration_since(copy.at).unwrap_or_default() < lifetime => self.0.push_back(copy),
                _ => {}
            }
        }
        attributed.sort_by_key(|copy| copy.at);
        (attributed, self.evict())
    }

    fn evict(&mut self) -> u64 {
        let (mut len, mut evicted) = (self.0.iter().map(Tapped::cost).sum::<usize>(), 0);
        while len > HELD_LEN_MAX
            && let Some(oldest) = self.0.pop_front()
        {
            len -= oldest.cost();
            evicted += 1;
        }
        evicted
    }
}

fn outline(copy: &Tapped) -> Option<Outline> {
    match copy.content {
        Content::Ike(outline) => Some(outline),
        Content::Esp(_) => None,
    }
}
