//! Message ID synchronization, as responder (RFC 6311). A peer that is itself a cluster requests it when it has lost
//! its message IDs in a failover. pontoon never requests it, because its message IDs are committed.
//!
//! ```text
//!   INFORMATIONAL, message ID 0
//!   N(next request M1, expected P1) [N(delta)] ──> M1 above all earlier IDs? ─> Commit: both IDs, ESP sequence numbers
//!                                              <── N(next request P2, expected M1)
//! ```
//!
//! The exchange is outside the window, and its response is not stored: a peer that misses the response retries with a
//! higher M1. A replayed request is therefore rejected as too low.

use std::sync::Arc;

use crypto::cipher::OpenKey;

use crate::datagram::Datagram;
use crate::record::{AgreedSa, ChildPhase, IkeRecord, Phase, Purpose, Step};
use crate::types::MessageId;
use crate::wire::sync::replay_delta;
use crate::wire::{ExchangeType, Header, Message, MessageIdSync, Notify, NotifyType, Payload, Payloads};

use super::rekey_ike::{new_sa_spis, rekeyed_event};
use super::{Action, Context, DropReason, Endpoint, Event, ExchangeResult, SaCommand};

/// The highest message ID that a peer may set. No IKE SA reaches it in normal use, and IDs must remain above it.
const LAST_SETTABLE: MessageId = MessageId(u32::MAX / 2);

/// The IKE_AUTH notifies that announce support.
const SUPPORTED: [NotifyType; 2] =
    [NotifyType::IKEV2_MESSAGE_ID_SYNC_SUPPORTED, NotifyType::IPSEC_REPLAY_COUNTER_SYNC_SUPPORTED];

/// Returns the notifies for our IKE_AUTH request.
pub(super) fn offer() -> impl Iterator<Item = Notify> {
    SUPPORTED.into_iter().map(Notify::bare)
}

/// Returns the notifies for our IKE_AUTH response: those that the peer sent.
pub(super) fn announcements(peer: &Payloads) -> impl Iterator<Item = Notify> + '_ {
    SUPPORTED.into_iter().filter(|kind| peer.has_notify(*kind)).map(Notify::bare)
}

/// The peer's synchronization request.
struct SyncRequest {
    counts: MessageIdSync,
    /// The number of ESP sequence numbers to skip.
    skip: u64,
}

impl SyncRequest {
    /// Returns `None` if the message is not authentic or contains any other payload.
    fn read(octets: &[u8], key: &OpenKey) -> Option<SyncRequest> {
        let payloads = Message::parse(octets).ok()?.encrypted?.open(octets, key).ok()?;
        let (mut counts, mut skip) = (None, 0);
        for payload in payloads.iter() {
            let Payload::Notify(notify) = payload else { return None };
            match notify.kind {
                NotifyType::IKEV2_MESSAGE_ID_SYNC => counts = Some(MessageIdSync::of(notify)?),
                _ => skip = replay_delta(notify)?,
            }
        }
        Some(SyncRequest { counts: counts?, skip })
    }
}

impl Endpoint {
    /// Handles a synchronization request. Returns `None` for any other request.
    //= EX-13
    pub(super) fn synchronise(
        &mut self,
        record: &Arc<IkeRecord>,
        header: &Header,
        datagram: &Datagram,
        ctx: &Context<'_>,
    ) -> Result<Option<Action>, DropReason> {
        let (exchange, first) = (header.exchange, header.message_id == MessageId(0));
        let may = record.peer_supports.message_id_sync && record.phase != Phase::Connecting;
        if !may || exchange != ExchangeType::INFORMATIONAL || !first {
            return Ok(None);
        }
        let sa = self.sas.get_mut(&record.spi).ok_or(DropReason::Busy)?;
        let Some(SyncRequest { counts, skip }) = SyncRequest::read(&datagram.octets, &sa.open) else {
            return Ok(None);
        };
        if sa.busy {
            return if sa.enqueue(datagram) { Ok(Some(Action::Wait)) } else { Err(DropReason::Busy) };
        }
        let expected = counts.next_request;
        let next_request = counts.expected.max(record.next_request);
        let advances = expected >= record.expected && record.synchronised.is_none_or(|last| expected > last);
        if !advances || expected.max(next_request) > LAST_SETTABLE {
            return Err(DropReason::Window);
        }
        sa.note_activity(record, ctx);
        if sa.login.room_at() > ctx.now {
            return Ok(Some(sa.login.refuse(record, ctx.now)));
        }
        let answer = MessageIdSync { nonce: counts.nonce, next_request, expected };
        let reply = Message::notification(header, answer.into()).seal(&mut sa.seal);
        let reply = datagram.reply(reply.map_err(|_| DropReason::Internal)?);
        sa.busy = true;
        commands_after_sync(record, skip).into_iter().for_each(|command| sa.timers.enqueue(command));
        let mut steps = vec![Step::Synchronised { expected, next_request, skip }];
        let mut events = vec![Event::Exchange { exchange, result: ExchangeResult::Done }];
        // In a rekey collision, our request is abandoned, so the peer's new IKE SA inherits.
        if record.phase == Phase::Established
            && let Some(new_spi) = record.colliding_ike_sa()
            && let Some(spis) = new_sa_spis(new_spi, ctx)
        {
            steps.push(Step::Inherit { by: new_spi });
            events.push(rekeyed_event(record, spis));
        }
        Ok(Some(self.commit(record, steps, vec![reply], events, ctx)))
    }
}

/// Returns the commands that repeat the abandoned request, unless the record already implies it, and that rekey the
/// Child SAs with too few sequence numbers left for `skip`.
fn commands_after_sync(record: &IkeRecord, skip: u64) -> Vec<SaCommand> {
    let ike = record.spi;
    let child = |old: Option<_>| {
        old.map_or(SaCommand::CreateMissingChildren(ike), |old| SaCommand::RekeyChild(ike, old))
    };
    let lost = match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyChild(rekey)) => Some(child(Some(rekey.old_spi_in))),
        Some(Purpose::NewChild(_)) => Some(child(None)),
        Some(Purpose::FollowUp(ours)) => match &ours.pending.sa {
            AgreedSa::Child(made) => Some(child(made.replaces)),
            AgreedSa::Ike { .. } => Some(SaCommand::RekeyIke(ike)),
        },
        Some(Purpose::RekeyIke(_)) => Some(SaCommand::RekeyIke(ike)),
        _ => None,
    };
    let spent = record.children.iter().filter(|it| it.phase == ChildPhase::Live && !it.can_skip(skip));
    lost.into_iter().chain(spent.map(|it| child(Some(it.spi_in)))).collect()
}
