//! The peer is a cluster itself, and its node that took over has lost count of the messages: it tells where to go on, and we
//! follow (RFC 6311). A cluster of ours need not ask for that: its counts are committed.
//!
//! ```text
//!   INFORMATIONAL, message ID 0
//!   N(next request M1, expected P1) [N(delta)] ──> is M1 above all that ever came? ─> Commit: both counts, numbers of ESP
//!                                              <── N(next request P2, expected M1)
//! ```
//!
//! It stands outside the window, and no answer to it is kept: who misses the answer asks again with a higher M1. So whoever
//! repeats a recorded one is too low.

use std::sync::Arc;

use crypto::cipher::OpenKey;

use crate::datagram::Datagram;
use crate::record::{AgreedSa, ChildPhase, IkeRecord, Phase, Purpose, Step};
use crate::types::MessageId;
use crate::wire::sync::replay_delta;
use crate::wire::{ExchangeType, Header, Message, MessageIdSync, Notify, NotifyType, Payload, Payloads};

use super::informational::crossed_heir;
use super::rekey_ike::{heir_spis, rekeyed};
use super::{Context, DropReason, Endpoint, Event, ExchangeResult, Order, Verdict};

/// Message IDs that a peer may set. Nobody sends so many messages on one IKE SA, and behind them some must be left.
const LAST_SETTABLE: MessageId = MessageId(u32::MAX / 2);

/// What both sides say in IKE_AUTH when they know of all this.
const SUPPORTED: [NotifyType; 2] =
    [NotifyType::IKEV2_MESSAGE_ID_SYNC_SUPPORTED, NotifyType::IPSEC_REPLAY_COUNTER_SYNC_SUPPORTED];

/// For an IKE_AUTH of ours.
pub(super) fn offer() -> impl Iterator<Item = Notify> {
    SUPPORTED.into_iter().map(Notify::bare)
}

/// For the answer to a peer that has said so.
pub(super) fn announcements(peer: &Payloads) -> impl Iterator<Item = Notify> + '_ {
    SUPPORTED.into_iter().filter(|kind| peer.has_notify(*kind)).map(Notify::bare)
}

/// Where the peer wants to go on.
struct Wish {
    counts: MessageIdSync,
    /// How many numbers of ESP it may have missed.
    skip: u64,
}

impl Wish {
    /// `None`: a message with anything else in it, or not the peer's.
    fn read(octets: &[u8], key: &OpenKey) -> Option<Wish> {
        let payloads = Message::parse(octets).ok()?.encrypted?.open(octets, key).ok()?;
        let (mut counts, mut skip) = (None, 0);
        for payload in payloads.iter() {
            let Payload::Notify(notify) = payload else { return None };
            match notify.kind {
                NotifyType::IKEV2_MESSAGE_ID_SYNC => counts = Some(MessageIdSync::of(notify)?),
                _ => skip = replay_delta(notify)?,
            }
        }
        Some(Wish { counts: counts?, skip })
    }
}

impl Endpoint {
    /// `None`: it is a request like others.
    //= EX-13
    pub(super) fn synchronise(
        &mut self,
        record: &Arc<IkeRecord>,
        header: &Header,
        datagram: &Datagram,
        ctx: &Context<'_>,
    ) -> Result<Option<Verdict>, DropReason> {
        let (exchange, first) = (header.exchange, header.message_id == MessageId(0));
        let may = record.peer_supports.message_id_sync && record.phase != Phase::Connecting;
        if !may || exchange != ExchangeType::INFORMATIONAL || !first {
            return Ok(None);
        }
        let sa = self.sas.get_mut(&record.spi).ok_or(DropReason::Busy)?;
        let Some(Wish { counts, skip }) = Wish::read(&datagram.octets, &sa.open) else { return Ok(None) };
        if sa.busy {
            return if sa.keep(datagram) { Ok(Some(Verdict::Wait)) } else { Err(DropReason::Busy) };
        }
        sa.heard(record, ctx);
        let expected = counts.next_request;
        let next_request = counts.expected.max(record.next_request);
        let news = expected >= record.expected && record.synchronised.is_none_or(|last| expected > last);
        if !news || expected.max(next_request) > LAST_SETTABLE {
            return Err(DropReason::Window);
        }
        let answer = MessageIdSync { nonce: counts.nonce, next_request, expected };
        let reply = Message::notification(header, answer.into()).seal(&mut sa.seal);
        let reply = datagram.reply(reply.map_err(|_| DropReason::Internal)?);
        sa.busy = true;
        asked_again(record, skip).into_iter().for_each(|order| sa.timers.wish(order));
        let mut steps = vec![Step::Synchronised { expected, next_request, skip }];
        let mut events = vec![Event::Exchange { exchange, result: ExchangeResult::Done }];
        // Of two rekeys that have crossed, the peer's is what is left.
        if record.phase == Phase::Established
            && let Some(heir) = crossed_heir(record)
            && let Some(spis) = heir_spis(heir, ctx)
        {
            steps.push(Step::Inherit { by: heir });
            events.push(rekeyed(record, spis));
        }
        Ok(Some(self.commit(record, steps, vec![reply], events, ctx)))
    }
}

/// What a request that is given up was to bring about, where the record does not tell by itself that it is due; and other SAs
/// for children that have too few numbers left to leave out so many.
fn asked_again(record: &IkeRecord, skip: u64) -> Vec<Order> {
    let ike = record.spi;
    let child = |old: Option<_>| old.map_or(Order::Complete(ike), |old| Order::RekeyChild(ike, old));
    let lost = match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyChild(rekey)) => Some(child(Some(rekey.old_spi_in))),
        Some(Purpose::NewChild(_)) => Some(child(None)),
        Some(Purpose::FollowUp(ours)) => match &ours.half_made.sa {
            AgreedSa::Child(made) => Some(child(made.replaces)),
            AgreedSa::Ike { .. } => Some(Order::RekeyIke(ike)),
        },
        Some(Purpose::RekeyIke(_)) => Some(Order::RekeyIke(ike)),
        _ => None,
    };
    let spent = record.children.iter().filter(|it| it.phase == ChildPhase::Live && !it.can_skip(skip));
    lost.into_iter().chain(spent.map(|it| child(Some(it.spi_in)))).collect()
}
