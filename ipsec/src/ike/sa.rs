//! The engine's in-memory state of an established IKE SA: its cipher contexts and its timers.
//!
//! The sealing key owns the IV counter of this epoch, so it is built once per (IKE SA, epoch): from the record when the
//! endpoint loads the SA, or taken over from the half-open SA that has already sealed a reply with it.

use std::collections::{BTreeMap, VecDeque};

use crypto::cipher::{OpenKey, SealKey};

use crate::datagram::Datagram;
use crate::limits::WAITING_PER_IKE_SA;
use crate::rate::Bucket;
use crate::record::{IkeKeys, IkeRecord, Side};
use crate::types::{Epoch, Millis, Revision};

use super::diagnosis::one_way::OneWay;
use super::initiator::child::Round;
use super::ke_retry::KeRetry;
use super::login::{Login, Successor};
use super::obsolete::limit::Count;
use super::obsolete::short_check::ShortCheck;
use super::path_change::Ends;
use super::timer::Timers;
use super::{Context, SaCommand};

pub(super) struct Sa {
    pub seal: SealKey,
    pub open: OpenKey,
    /// If set, `recovery` drives the SA instead of the timers, and `seal` uses random IVs.
    pub stale: bool,
    /// A change for this SA is being committed.
    pub busy: bool,
    /// Datagrams that arrived while busy.
    waiting: VecDeque<Datagram>,
    /// The addresses of a packet that the datapath reported while the SA was busy or its login had no room.
    pub moved: Option<Ends>,
    /// The addresses of the peer's last request, if they are not those of the IKE SA. Boxed, because that is rare.
    pub stray_request: Option<Box<Ends>>,
    pub timers: Timers,
    pub login: Login,
    pub successor: Option<Box<Successor>>,
    pub count: Count,
    pub one_way: Option<OneWay>,
    /// The time of the peer's last authentic message, or at which this owner loaded the SA.
    pub last_heard: Millis,
    pub is_heard: bool,
    /// The repeated responses to the peer's known address, and to any other. Replays from elsewhere use only the second.
    pub resent_to_peer: Bucket,
    pub resent_elsewhere: Bucket,
    /// The command that the pending change executes, and the record revision that it is based on.
    pub in_flight: Option<(SaCommand, Revision)>,
    /// The group that the peer requires in rekeys of the IKE SA.
    pub ike_ke: KeRetry,
    /// The same for each Child SA, by its name in the policy.
    pub child_ke: BTreeMap<String, KeRetry>,
    /// Boxed, because only sites request Child SAs.
    pub round: Option<Box<Round>>,
    next: Millis,
}

impl Sa {
    /// Returns `None` if the record's keys do not fit its suite.
    pub fn new(record: &IkeRecord, epoch: Epoch, ctx: &mut Context<'_>) -> Option<Sa> {
        let (seal, open) = keys(&record.keys, record.suite.protection, record.initiator, epoch, ctx)?;
        let stale = ctx.view.is_stale_ike(record.spi);
        // The lost history may have used the same epoch.
        let seal = if stale { seal.with_random_ivs(ctx.rng) } else { seal };
        Some(Sa { stale, ..Sa::with_keys(seal, open, record, ctx) })
    }

    pub fn with_keys(seal: SealKey, open: OpenKey, record: &IkeRecord, ctx: &mut Context<'_>) -> Sa {
        let mut sa = Sa {
            seal,
            open,
            stale: false,
            busy: false,
            waiting: VecDeque::new(),
            moved: None,
            stray_request: None,
            timers: Timers::new(record, ctx),
            login: Login::default(),
            successor: None,
            count: Count::Done,
            one_way: None,
            last_heard: ctx.now,
            is_heard: false,
            resent_to_peer: Bucket::default(),
            resent_elsewhere: Bucket::default(),
            in_flight: None,
            ike_ke: KeRetry::default(),
            child_ke: BTreeMap::new(),
            round: None,
            next: Millis(0),
        };
        sa.schedule(record, ctx);
        sa
    }

    pub fn refresh(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) {
        self.timers.refresh(record, ctx);
        self.schedule(record, ctx);
    }

    /// Records an authenticated message from the peer.
    //= IK-87
    pub fn note_activity(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        // Without a Child SA, the peer's own checks must not postpone ours, which may carry a Delete (`recovery`).
        if !record.children.is_empty() {
            self.timers.last_activity = self.timers.last_activity.max(ctx.now);
        }
        (self.last_heard, self.is_heard) = (ctx.now, true);
        self.timers.short_check = None;
        self.schedule(record, ctx);
    }

    pub fn schedule(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        self.next =
            self.timers.next(record.phase, ctx.gateway.connection(&record.connection), ctx.view.log_load());
        if self.moved.is_some() {
            self.next = self.next.min(self.login.room_to_move_at());
        }
        if let Some(ShortCheck::Waiting(until)) = self.timers.short_check {
            self.next = self.next.min(until);
        }
        match self.count {
            Count::Done if record.children.is_empty() => self.count = Count::of_new(record, false, ctx),
            Count::Due(_) | Count::Childless if !record.children.is_empty() => {
                self.count = Count::of_new(record, true, ctx);
            }
            _ => {}
        }
        self.next = self.next.min(self.count.due_at());
        if !self.waiting.is_empty() {
            self.wake();
        }
    }

    /// Advances the next timeout if the new configuration has a shorter `dpd`, `idle` or `rekey`.
    pub fn reconfigure(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) {
        let before = self.next;
        self.timers.set_intervals(record, ctx);
        self.timers.idle.configure(record, ctx);
        if let Some(connection) = ctx.gateway.connection(&record.connection) {
            self.timers.liveness.limit(connection.dpd_ms, ctx.now);
        }
        self.schedule(record, ctx);
        self.next = self.next.min(before);
    }

    pub fn next_timeout(&self) -> Millis {
        if self.stale { Millis(u64::MAX) } else { self.next }
    }

    /// Queues a message until the pending change is resolved. Returns false if the queue is full.
    pub fn enqueue(&mut self, datagram: &Datagram) -> bool {
        let room = self.waiting.len() < WAITING_PER_IKE_SA;
        if room {
            self.waiting.push_back(datagram.clone());
        }
        room
    }

    /// Clears `busy`. `was_applied` receives the revision that the change was based on; if it returns false, the
    /// command is retried.
    pub fn free(&mut self, was_applied: impl Fn(Revision) -> bool, ctx: &Context<'_>) {
        self.busy = false;
        if let Some((command, _)) = self.in_flight.take().filter(|(_, before)| !was_applied(*before)) {
            self.timers.retry(command, ctx.now);
            self.wake();
        }
        self.next = self.next.min(self.count.due_at());
        if !self.waiting.is_empty() || self.moved.is_some() {
            self.wake();
        }
    }

    /// Returns the next queued message.
    pub fn take_waiting(&mut self) -> Option<Datagram> {
        self.waiting.pop_front()
    }

    /// Makes the SA due at the next call of `timeout`.
    pub fn wake(&mut self) {
        self.next = Millis(0);
    }
}

/// Returns our sealing and opening keys. IKE traffic is light, so it uses the reference cipher implementations.
pub(super) fn keys(
    keys: &IkeKeys,
    protection: crypto::cipher::Protection,
    initiator: Side,
    epoch: Epoch,
    ctx: &mut Context<'_>,
) -> Option<(SealKey, OpenKey)> {
    let (ours, theirs) = match initiator {
        Side::Us => (keys.sent_by_initiator(), keys.sent_by_responder()),
        Side::Peer => (keys.sent_by_responder(), keys.sent_by_initiator()),
    };
    let seal = SealKey::reference(protection, ours.0.as_bytes(), ours.1.as_bytes(), epoch.0, ctx.rng).ok()?;
    let open = OpenKey::reference(protection, theirs.0.as_bytes(), theirs.1.as_bytes()).ok()?;
    Some((seal, open))
}
