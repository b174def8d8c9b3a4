//! Checks what the gateway spends on IKE messages that prove no credentials (I11, I13).

use std::collections::BTreeMap;
use std::net::IpAddr;

use crypto::kex::Group;
use ipsec::datagram::Datagram;
use ipsec::ike::{Action, Event, ExchangeResult};
use ipsec::types::{Millis, Segment, Spi};
use ipsec::wire::{ExchangeType, Message, NotifyType};
use raft_state::State;

use super::Bucket;
use crate::config::is_spoofed;
use crate::report::require;

/// Each rate is (at once, a second). The repeats of a stored response, for one SA and kind of address.
const REPEATS: (f64, f64) = (16.5, 4.0);
/// The same for all deleted SAs of a segment.
const REPEATS_OF_DELETED: (f64, f64) = (64.5, 16.0);
/// Milliseconds of key exchanges for one proven source, and for all unproven ones together.
const PROVEN_MS: (f64, f64) = (1_100.0, 275.0);
const UNPROVEN_MS: (f64, f64) = (850.0, 70.0);
const PROVEN_HALF_OPEN: usize = 2_048;
const UNPROVEN_HALF_OPEN: usize = 1_024;

/// What the author of a message has. A replay has the author of the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// Credentials, or the keys of a committed IKE SA.
    Keyed,
    Anonymous,
}

#[derive(Default)]
pub struct Inputs {
    /// By IKE SA, and by whether the address is that of the SA.
    repeats: BTreeMap<(Spi, bool), Bucket>,
    repeats_of_deleted: BTreeMap<Segment, Bucket>,
    /// By proven source. `None` stands for all unproven ones.
    key_exchanges: BTreeMap<Option<IpAddr>, Bucket>,
    /// The half-open SAs that each source has created.
    opened: BTreeMap<Option<IpAddr>, usize>,
}

impl Inputs {
    pub fn on_input(
        &mut self,
        state: &State,
        (datagram, sender): (&Datagram, Sender),
        (action, has_made_key): (&Action, bool),
        now: Millis,
    ) {
        let Ok(message) = Message::parse(&datagram.octets) else { return };
        let (spi, from) = (message.header.receiver_spi(), datagram.peer);
        let is_init = message.header.exchange == ExchangeType::IKE_SA_INIT && !message.header.response;
        if is_init && has_made_key {
            self.on_key_exchange(datagram, &message, now);
        }
        let is_anonymous = is_init || sender == Sender::Anonymous;
        let commits = is_anonymous && matches!(action, Action::Commit(_));
        require(!commits, "I11: unauthenticated input commits nothing", format_args!("{:?}", message.header));
        let Action::Send { datagrams, events } = action else { return };
        let is_repeat =
            |it: &Event| matches!(it, Event::Exchange { result: ExchangeResult::Retransmitted, .. });
        let is_committed = state.record(spi).is_some() || state.tombstone(spi).is_some();
        if is_init {
            require(
                datagrams.len() <= 1,
                "I13: IKE_SA_INIT draws one response",
                format_args!("{datagrams:?}"),
            );
        } else if is_committed && events.iter().any(is_repeat) {
            require(
                !is_anonymous,
                "I13: only an authentic request is answered again",
                format_args!("{datagram:?}"),
            );
            let (bucket, (at_once, per_second)) = match state.record(spi) {
                Some(record) => {
                    let is_own = [record.path.peer, record.ike_path().peer].contains(&from);
                    (self.repeats.entry((spi, is_own)).or_default(), REPEATS)
                }
                None => (self.repeats_of_deleted.entry(spi.segment()).or_default(), REPEATS_OF_DELETED),
            };
            require(
                bucket.add(1.0, per_second, now) <= at_once,
                "I13: repeats have a bounded rate",
                format_args!("{spi} to {from}"),
            );
        } else if is_spoofed(from) {
            let sent = datagram.octets.len();
            let drawn: usize = datagrams.iter().map(|reply| reply.octets.len()).sum();
            require(drawn <= sent, "I13: no amplification", format_args!("{sent} bytes drew {drawn}"));
        }
    }

    fn on_key_exchange(&mut self, datagram: &Datagram, request: &Message, now: Millis) {
        let Some(ke) = request.payloads.ke() else { return };
        let is_modp = ke.group.group() == Some(Group::Modp4096);
        // Only the exchange itself recognises an invalid value of Curve25519, so that one counts as work below.
        let is_invalid = is_modp && ke.data.iter().all(|octet| *octet == 0);
        require(!is_invalid, "I13: an invalid MODP value costs no key", format_args!("{:?}", ke.group));
        let source = datagram.peer.ip();
        let is_proven = request.payloads.has_notify(NotifyType::COOKIE) && !is_spoofed(datagram.peer);
        *self.opened.entry(is_proven.then_some(source)).or_default() += 1;
        // An authentic request can prove the address later.
        if !is_proven && !is_spoofed(datagram.peer) {
            *self.opened.entry(Some(source)).or_default() += 1;
        }
        let (at_once, per_second) = if is_proven { PROVEN_MS } else { UNPROVEN_MS };
        let cost_ms = if is_modp { 18.0 } else { 0.2 };
        let bucket = self.key_exchanges.entry(is_proven.then_some(source)).or_default();
        let ms = bucket.add(cost_ms, per_second, now);
        require(
            ms <= at_once,
            "I13: key exchanges have a bounded rate",
            format_args!("{ms:.0} ms, last for {source}"),
        );
    }

    /// Checks the node's number of half-open SAs. No source can hold more than it has created, or than its quota.
    pub fn check_half_open(&self, half_open: usize) {
        let quota =
            |source: &Option<IpAddr>| if source.is_some() { PROVEN_HALF_OPEN } else { UNPROVEN_HALF_OPEN };
        let allowed: usize = self.opened.iter().map(|(source, opened)| quota(source).min(*opened)).sum();
        require(
            half_open <= allowed,
            "I13: a source has a quota of half-open SAs",
            format_args!("{half_open}"),
        );
    }
}
