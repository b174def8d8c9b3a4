//! The IKEv2 engine of one segment: it decides, and changes nothing that is replicated.
//!
//! ```text
//!   datagram ─┐                        ┌─ Drop(reason), Wait     counted; for more fragments
//!   timeout  ─┼─> Endpoint ─> Verdict ─┼─ Send(datagrams)        replies that imply no state, or committed octets
//!   order    ─┘    reads View          ├─ Commit(Decision)       change for the log; replies sealed until then
//!                                      └─ Ask(Question)          a RADIUS server; `told` goes on with its answer
//! ```
//!
//! An `Endpoint` belongs to one epoch of its segment and dies with it: the IV counters of IKE keys start at zero
//! for each (key, epoch) and live in here. After `Commit` its IKE SA is busy until the caller says `committed` or
//! `refused`; meanwhile messages for that SA wait, two at most: a peer may answer us and ask something at the same time.
//!
//! One exchange a file, both roles side by side: `init`, `intermediate`, `auth` (with `eap`, `eap_tls` and
//! `pass_through`), `create_child` (with `rekey_child`, `rekey_ike` and `follow_up`), `inform` (with `mobike`), `sync`. What is
//! before the end of IKE_AUTH leaves half-open state here only (I11); everything later is a `Change`. Connections that we begin
//! are in `start` and the files of its name. `recovery` replaces the SAs that are stale after a discontinuity.

pub mod keys;

mod authentication;
mod create_child;
mod eap;
mod event;
mod exchange;
mod follow_up;
mod fragments;
mod handover;
mod informational;
mod initiator;
mod ke_retry;
mod message_id_sync;
mod mobike;
pub(crate) mod nat;
mod negotiate;
mod ppk;
mod recovery;
mod rekey_child;
mod rekey_ike;
mod responder;
mod sa;
mod terminate;
mod timeout;
mod timer;
mod unadmitted;

pub use eap::radius::{NoAnswer, Question, Ticket};
pub use event::{ChildName, DropReason, Event, ExchangeResult, IkeName, RekeyFailure};
pub use initiator::Caller;
pub use negotiate::fits_one_offer;
pub use responder::cookie::CookieSecrets;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crypto::rng::Rng;

use crate::datagram::Datagram;
use crate::policy::{Gateway, Identity, Pool};
use crate::record::{Change, Farewell, Guard, IkeRecord, Path, Phase, Sealed, Step};
use crate::types::{ChildSpi, Millis, Segment, Spi};
use crate::wire::ExchangeType;
use crate::{limits, wire};

use fragments::Fragments;
use initiator::Starts;
use recovery::Recovery;
use responder::half_open::{Decided, HalfOpenTable};
use sa::Sa;
use unadmitted::Unadmitted;

/// The segment that an IKE message from `peer` belongs to, by what anybody can see of it: the top byte of our own SPI, or for the
/// first message of a stranger a hash of where it came from (DESIGN 7). `None`: not an IKE header.
pub fn segment_of(peer: SocketAddr, message: &[u8]) -> Option<Segment> {
    let header = wire::Header::peek(message)?;
    let ours = header.receiver_spi();
    Some(if ours.is_zero() { Segment::of_initiator(peer, header.spi_i) } else { ours.segment() })
}

/// What the engine reads of the replicated state, and what the packet side knows. Reading changes nothing.
pub trait View {
    fn record(&self, spi: Spi) -> Option<Arc<IkeRecord>>;
    /// What stays of an IKE SA that has ended.
    fn farewell(&self, spi: Spi) -> Option<Arc<Farewell>>;
    /// All IKE SAs of the engine's segment.
    fn records(&self) -> Vec<Arc<IkeRecord>>;
    /// The IKE SAs of this peer identity and connection, in all segments and phases.
    fn of_peer(&self, connection: &str, peer: &Identity) -> Vec<Arc<IkeRecord>>;
    /// Those of this connection with whatever peer, in all segments and phases.
    fn of_connection(&self, connection: &str) -> Vec<Arc<IkeRecord>>;
    /// By an IKE SA, or by one that has ended a short while ago: what was sent to that one must not reach another.
    fn ike_spi_taken(&self, spi: Spi) -> bool;
    fn child_spi_taken(&self, spi: ChildSpi) -> bool;
    /// Whether the keys of that IKE SA predate the last discontinuity: they may have been used in a history that the log has
    /// lost. Constant for the life of the SA and of the engine.
    fn is_stale_ike(&self, spi: Spi) -> bool;
    /// The same for the child with that inbound SPI, also after a new IKE SA has inherited it.
    fn is_stale_child(&self, spi: ChildSpi) -> bool;
    /// An address of `pool` for `peer`: the one it had before where possible, else `wish` if free, else any free
    /// one of that family.
    fn free_address(&self, pool: &Pool, peer: &Identity, wish: Option<IpAddr>, v4: bool) -> Option<IpAddr>;
    fn cookie_secrets(&self) -> CookieSecrets;
    /// When a packet of this child was last received, on the caller's monotonic clock.
    fn last_inbound(&self, child: ChildSpi) -> Option<Millis>;
    /// False if the cluster has committed a later configuration than `revision`, or none.
    fn is_newest(&self, _revision: u64) -> bool {
        true
    }
}

/// What the caller brings to each call.
pub struct Context<'a> {
    /// Monotonic: all timers.
    pub now: Millis,
    /// UTC: only written into records.
    pub utc: Millis,
    pub rng: &'a mut dyn Rng,
    pub gateway: &'a Gateway,
    pub view: &'a dyn View,
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Context(now {}, configuration {})", self.now.0, self.gateway.revision)
    }
}

/// What is to be done. `Send` goes out at once; `Commit` only through the log.
#[derive(Debug)]
pub enum Verdict {
    Drop(DropReason),
    /// It is kept: the rest of its message is awaited, or the commit of what was decided before.
    Wait,
    Send {
        datagrams: Vec<Datagram>,
        events: Vec<Event>,
    },
    Commit(Decision),
    /// For a peer that waits for a RADIUS server. `Endpoint::told` wants to hear of it, whatever comes of it.
    Ask(Box<Question>),
}

/// A change, and what may be told to the peer once it is committed.
#[derive(Debug)]
pub struct Decision {
    pub change: Change,
    pub replies: Sealed<Vec<Datagram>>,
    pub events: Vec<Event>,
}

/// What an administrator or the packet side wants of an SA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Terminate(Spi),
    TerminateChild(Spi, ChildSpi),
    RekeyIke(Spi),
    RekeyChild(Spi, ChildSpi),
    /// Whatever its connection has children for and there is none.
    Complete(Spi),
    /// Its session, which a RADIUS server has let in, ends then: in UTC.
    Limit(Spi, Millis),
}

impl Order {
    /// The same for the IKE SA that has taken the place of the one it was given for. `None`: there is no need any more.
    fn inherited(self, heir: Spi) -> Option<Order> {
        match self {
            Order::Terminate(_) => Some(Order::Terminate(heir)),
            Order::TerminateChild(_, child) => Some(Order::TerminateChild(heir, child)),
            Order::RekeyChild(_, child) => Some(Order::RekeyChild(heir, child)),
            Order::Limit(_, until) => Some(Order::Limit(heir, until)),
            Order::RekeyIke(_) | Order::Complete(_) => None,
        }
    }
}

pub struct Endpoint {
    guard: Guard,
    half_open: HalfOpenTable,
    starts: Starts,
    sas: BTreeMap<Spi, Sa>,
    fragments: Fragments,
    unadmitted: Unadmitted,
    recovery: Recovery,
    /// (second, replies in it): unprotected notifies are rationed.
    strays: (u64, u32),
}

impl Endpoint {
    /// The engine of `guard.segment` for this epoch. Takes up the IKE SAs of the segment; their idle times start
    /// now (CL-30).
    pub fn new(guard: Guard, ctx: &mut Context<'_>) -> Endpoint {
        let mut endpoint = Endpoint {
            guard,
            half_open: HalfOpenTable::default(),
            starts: Starts::default(),
            sas: BTreeMap::new(),
            fragments: Fragments::default(),
            unadmitted: Unadmitted::default(),
            recovery: Recovery::default(),
            strays: (0, 0),
        };
        for record in ctx.view.records() {
            endpoint.take_up(&record, ctx);
        }
        endpoint.starts.follow(guard.segment, ctx);
        endpoint
    }

    pub fn guard(&self) -> Guard {
        self.guard
    }

    pub fn half_open(&self) -> usize {
        self.half_open.len()
    }

    /// Octets of memory that fragments of unfinished messages take.
    pub fn gathered(&self) -> usize {
        self.fragments.octets()
    }

    /// One datagram from a peer.
    pub fn handle(&mut self, datagram: &Datagram, ctx: &mut Context<'_>) -> Verdict {
        let header = match wire::Header::parse(&datagram.octets) {
            Ok((header, _)) => header,
            Err(error) => return self.unreadable(&error, datagram, ctx),
        };
        let verdict = match header.exchange {
            ExchangeType::IKE_SA_INIT => self.init(&header, datagram, ctx),
            _ => self.protected(&header, datagram, ctx),
        };
        verdict.unwrap_or_else(Verdict::Drop)
    }

    /// The change that was decided for `spi` is applied here.
    pub fn committed(&mut self, spi: Spi, ctx: &mut Context<'_>) {
        self.refresh(spi, ctx);
        let record = ctx.view.record(spi);
        if let Some(sa) = self.sas.get_mut(&spi) {
            sa.free(|before| record.as_ref().is_none_or(|record| record.revision != before), ctx);
        }
        match record {
            Some(record) => self.starts.changed(&record.connection, ctx.now),
            None => self.starts.refused(spi, ctx),
        }
    }

    /// The decision for `spi` counts for nothing; its replies are dropped and the next input may try again.
    pub fn refused(&mut self, spi: Spi, ctx: &mut Context<'_>) {
        self.refuse(spi, ctx);
    }

    /// As `refused`; with the IKE_AUTH that it was about.
    fn refuse(&mut self, spi: Spi, ctx: &mut Context<'_>) -> Option<Box<Decided>> {
        self.starts.refused(spi, ctx);
        if let Some(sa) = self.sas.get_mut(&spi) {
            sa.free(|_| false, ctx);
        }
        self.half_open.free(spi)
    }

    /// The record of `spi` has changed, by a change of ours or of another segment's owner.
    pub fn refresh(&mut self, spi: Spi, ctx: &mut Context<'_>) {
        let record = ctx.view.record(spi);
        self.hand_on_orders(spi, record.as_deref(), ctx);
        match record {
            Some(record) => match self.sas.get_mut(&spi) {
                Some(sa) => {
                    sa.refresh(&record, ctx);
                    self.unadmitted.review(&record, ctx);
                    self.recovery.track(&record, ctx);
                }
                None => self.take_up(&record, ctx),
            },
            None => {
                self.sas.remove(&spi);
                self.recovery.forget(spi);
                self.starts.ended(ctx.now);
            }
        }
    }

    /// What was to be done with an IKE SA that is replaced meanwhile is to be done with the one that has its children now:
    /// whoever was to go must not stay since he has rekeyed.
    fn hand_on_orders(&mut self, old: Spi, record: Option<&IkeRecord>, ctx: &mut Context<'_>) {
        if record.is_some_and(|record| !matches!(record.phase, Phase::Replaced { .. })) {
            return;
        }
        let Some(sa) = self.sas.get_mut(&old).filter(|sa| sa.timers.has_orders()) else { return };
        let children = &sa.timers.children;
        let has_them = |other: &Arc<IkeRecord>| {
            other.spi != old && other.children.iter().any(|child| children.contains_key(&child.spi_in))
        };
        let heir = match record.map(|record| record.phase) {
            Some(Phase::Replaced { successor }) => Some(successor),
            _ => ctx.view.records().iter().find(|other| has_them(other)).map(|other| other.spi),
        };
        let (close, wishes) = sa.timers.take_orders();
        let Some(heir) = heir else { return };
        if !self.sas.contains_key(&heir) {
            self.refresh(heir, ctx);
        }
        if let Some(sa) = self.sas.get_mut(&heir) {
            close.into_iter().for_each(|why| sa.timers.close(why));
            wishes.into_iter().filter_map(|wish| wish.inherited(heir)).for_each(|wish| sa.timers.wish(wish));
            sa.wake();
        }
        // It may be replaced, too.
        self.hand_on_orders(heir, ctx.view.record(heir).as_deref(), ctx);
    }

    /// Something is due. Call until it returns nothing.
    pub fn timeout(&mut self, ctx: &mut Context<'_>) -> Option<Verdict> {
        self.half_open.expire(ctx.now);
        self.fragments.expire(ctx.now);
        let verdict = self.look_after_starts(ctx).or_else(|| self.delete_unadmitted(ctx));
        if let Some(verdict) = verdict.or_else(|| self.recover(ctx)) {
            return Some(verdict);
        }
        let due: Vec<Spi> = self
            .sas
            .iter()
            .filter(|(_, sa)| !sa.busy && sa.next_timeout() <= ctx.now)
            .map(|(&spi, _)| spi)
            .collect();
        due.into_iter().find_map(|spi| self.due(spi, ctx))
    }

    /// When `timeout` wants to be called next.
    pub fn next_timeout(&self) -> Option<Millis> {
        let sas = self.sas.values().filter(|sa| !sa.busy).map(Sa::next_timeout);
        let others = [
            self.half_open.next_expiry(),
            self.fragments.next_expiry(),
            self.starts.next(),
            self.unadmitted.next(),
            self.next_recovery(),
        ];
        sas.chain(others.into_iter().flatten()).min()
    }

    /// An order. It is remembered where the SA is busy or has an unanswered request of ours, and carried out as
    /// soon as it is free. False: there is no such SA.
    pub fn order(&mut self, order: Order, ctx: &mut Context<'_>) -> bool {
        let (Order::Terminate(spi)
        | Order::TerminateChild(spi, _)
        | Order::RekeyIke(spi)
        | Order::RekeyChild(spi, _)
        | Order::Complete(spi)
        | Order::Limit(spi, _)) = order;
        let Some(record) = ctx.view.record(spi) else { return false };
        // It may be committed, and its news still on the way to here.
        if !self.sas.contains_key(&spi) {
            self.take_up(&record, ctx);
        }
        let Some(sa) = self.sas.get_mut(&spi) else { return false };
        match order {
            Order::TerminateChild(_, child) | Order::RekeyChild(_, child)
                if record.child(child).is_none() =>
            {
                false
            }
            _ => {
                sa.timers.wish(order);
                sa.wake();
                self.hand_on_orders(spi, Some(&record), ctx);
                true
            }
        }
    }

    /// A packet that advanced the replay window came from a new address (RFC 7296, 2.23; CL-33). With MOBIKE the messages
    /// do not follow it (RFC 4555, 3.8).
    //= IK-99
    //= CL-34
    pub fn peer_moved(&mut self, spi: Spi, path: Path, ctx: &mut Context<'_>) -> Option<Verdict> {
        let record = ctx.view.record(spi)?;
        let sa = self.sas.get_mut(&spi)?;
        if sa.stale || record.path.we_behind_nat || record.path == path {
            return None;
        }
        if sa.busy {
            // The packet side tells it once.
            sa.moved = Some(path);
            return None;
        }
        sa.busy = true;
        let event = Event::Moved { ike: (&*record).into(), from: record.path.peer, to: path.peer };
        Some(self.commit(&record, vec![Step::Moved(path)], Vec::new(), vec![event], ctx))
    }

    /// The gateway configuration changed: queues Deletes for what it no longer admits, and starts its connections.
    pub fn reconfigured(&mut self, ctx: &mut Context<'_>) {
        for record in ctx.view.records() {
            self.unadmitted.review(&record, ctx);
        }
        self.starts.follow(self.guard.segment, ctx);
    }

    fn take_up(&mut self, record: &Arc<IkeRecord>, ctx: &mut Context<'_>) {
        // Who has sealed with these keys before goes on with its counter, a second one would repeat IVs.
        let half_open = self.half_open.remove(record.spi).map(|half_open| (half_open.seal, half_open.open));
        let keys = half_open.or_else(|| self.starts.committed(record.spi));
        let sa = match keys.filter(|_| !ctx.view.is_stale_ike(record.spi)) {
            Some((seal, open)) => Some(Sa::with_keys(seal, open, record, ctx)),
            None => Sa::new(record, self.guard.epoch, ctx),
        };
        match sa {
            Some(sa) => {
                self.sas.insert(record.spi, sa);
                self.unadmitted.review(record, ctx);
                self.recovery.track(record, ctx);
            }
            None => debug_assert!(false, "a record carries keys of its suite's lengths"),
        }
    }

    /// The decision on `record`: marks nothing, the caller has set `busy`.
    fn commit(
        &self,
        record: &IkeRecord,
        steps: Vec<Step>,
        replies: Vec<Datagram>,
        events: Vec<Event>,
        ctx: &Context<'_>,
    ) -> Verdict {
        let change =
            Change { guard: self.guard, spi: record.spi, revision: record.revision, at: ctx.utc, steps };
        Verdict::Commit(Decision { change, replies: Sealed::new(replies), events })
    }

    /// True when one more unprotected notify may be sent in this second.
    fn may_send_stray(&mut self, ctx: &Context<'_>) -> bool {
        let second = ctx.now.0 / 1_000;
        if self.strays.0 != second {
            self.strays = (second, 0);
        }
        self.strays.1 += 1;
        self.strays.1 <= limits::STRAY_REPLIES_PER_SECOND
    }
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Endpoint({:?}, {} IKE SAs, {} half-open)",
            self.guard,
            self.sas.len(),
            self.half_open.len()
        )
    }
}
