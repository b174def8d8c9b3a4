//! The sessions of one segment: what the servers that have let their users in are told of them (RFC 2866).
//!
//! ```text
//!   its record appears ─> Start      now and then ─> Interim-Update      its record closes or is gone ─> Stop
//!                          at once, and every second: all accounts ──> standby
//! ```
//!
//! A session has one id as long as it lives, whoever owns it. Who takes over a young one tells at once how it goes and begins
//! none, so that a server also knows it where the Start has died with the owner before. The standby has the accounts as they
//! were a second ago, and those whose Stop no server has confirmed: a crash costs what was counted since, and a Stop may come
//! twice rather than never.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt;
use ipsec::esp::ChildStats;
use ipsec::policy::Radius;
use ipsec::radius::{Moment, Usage};
use ipsec::record::{Guard, IkeRecord, Phase, Session, Why};
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use raft::state::{NodeId, State};
use tokio::task::JoinHandle;

use crate::cluster::rpc::{Asks, Topic};
use crate::datapath::Handle;
use crate::io::clock::{Clock, SystemClock};
use crate::radius::account::Account;
use crate::segment::Shared;
use crate::segment::migration::Luggage;

/// How often packets are counted and the standby is told.
const EVERY_MS: u64 = 1_000;

/// What the standby has of an owner who has said nothing for so long is of another time.
pub const BOOK_MS: u64 = 5 * EVERY_MS;

/// How long the standby may take to answer.
const WITHIN: Duration = Duration::from_millis(500);

/// How often servers hear of a session where they say nothing of it, and how often at most (RFC 2869, 5.16).
const INTERIM_MS: u64 = 600_000;
const INTERIM_MS_MIN: u64 = 60_000;

/// How long a server is told again and again how a session goes, and that it has ended.
const PATIENCE: Duration = Duration::from_secs(60);
const LAST_PATIENCE: Duration = Duration::from_secs(3_600);

/// What is on its way through a worker when a child ends is counted, too.
const SETTLE: Duration = Duration::from_millis(20);

/// What an owner tells its standby.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Book {
    #[prost(uint32, tag = "1")]
    pub segment: u32,
    /// There is nothing but what stands here.
    #[prost(bool, tag = "2")]
    pub whole: bool,
    /// New ones, and those that have changed.
    #[prost(message, repeated, tag = "3")]
    pub accounts: Vec<Account>,
    /// Ended, and confirmed by a server.
    #[prost(fixed64, repeated, tag = "4")]
    pub over: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Kept {}

/// Keeps what other nodes tell this one as their standby.
pub fn keep(asks: &Asks, luggage: Luggage) {
    asks.on(Topic::Accounts, move |_, book: Book| {
        if let Ok(segment) = u8::try_from(book.segment) {
            luggage.account(Segment(segment), book, SystemClock.now());
        }
        async { Kept {} }
    });
}

/// Of one segment in one epoch.
pub struct Accounts {
    guard: Guard,
    open: BTreeMap<Spi, Open>,
    next: Millis,
    /// What the standby knows.
    told: BTreeMap<u64, Account>,
    telling: Option<(NodeId, JoinHandle<bool>)>,
}

struct Open {
    account: Account,
    radius: Arc<Radius>,
    /// The IKE SA that has the session now.
    holder: Spi,
    /// What was counted before, and by children that are gone.
    before: Usage,
    children: BTreeMap<ChildSpi, Arc<ChildStats>>,
    interim_ms: u64,
    due: Millis,
    /// A server is told one thing after the other.
    telling: Option<JoinHandle<()>>,
    over: bool,
}

impl Accounts {
    pub fn new(guard: Guard) -> Accounts {
        Accounts { guard, open: BTreeMap::new(), next: Millis(0), told: BTreeMap::new(), telling: None }
    }

    /// Goes on where the owner before has ended. `left` is what that one has told of its sessions.
    pub fn take_up(&mut self, shared: &Shared, state: &State, left: Vec<Account>) {
        let mut left: BTreeMap<u64, Account> = left.into_iter().map(|it| (it.id, it)).collect();
        for (record, session) in state.records_of(self.guard.segment).filter_map(live) {
            let before = left.remove(&session.id.0).map(|account| account.usage());
            self.look(shared, record, session, before.unwrap_or_default());
        }
        // They have ended, and it is not known whether a server has heard of it.
        for account in left.into_values() {
            let Some(radius) = servers(shared, &account.radius) else { continue };
            let (id, before) = (Spi(account.id), account.usage());
            let mut open = Open::new(account, radius, before);
            open.end(shared, None);
            self.open.insert(id, open);
        }
    }

    /// IKE SAs with sessions that go on, as far as is known here.
    pub fn holders(&self) -> impl Iterator<Item = Spi> {
        self.open.values().filter(|open| !open.over).map(|open| open.holder)
    }

    /// A record has changed, or is gone.
    pub fn follow(&mut self, shared: &Shared, state: &State, spi: Spi) {
        if let Some((record, session)) = state.record(spi).and_then(live) {
            return self.look(shared, record, session, Usage::default());
        }
        let held = self.open.iter().find(|(_, open)| open.holder == spi && !open.over);
        let Some(id) = held.map(|(&id, _)| id) else { return };
        // A rekey takes it to another IKE SA of this segment.
        let mut others = state.records_of(self.guard.segment).filter_map(live);
        match others.find(|(_, session)| session.id == id) {
            Some((record, session)) => self.look(shared, record, session, Usage::default()),
            None => {
                if let Some(open) = self.open.get_mut(&id) {
                    open.end(shared, Some(why(state, spi)));
                    self.next = Millis(0);
                }
            }
        }
    }

    /// `before`: what other owners have counted of a session that is new here.
    fn look(&mut self, shared: &Shared, record: &IkeRecord, session: &Session, before: Usage) {
        if let Some(open) = self.open.get_mut(&session.id) {
            return open.look(&shared.worker, record, session);
        }
        let Some(radius) = servers(shared, &session.radius) else { return };
        let mut open = Open::new(Account::new(record, session), radius, before);
        open.look(&shared.worker, record, session);
        // A planned move has brought the counters of children along: they are in `before`, too.
        open.before = less(before, open.counted());
        let age_ms = shared.calendar.utc().since(session.since);
        open.due = SystemClock.now().after(open.interim_ms - age_ms % open.interim_ms);
        if session.epoch == self.guard.epoch {
            open.tell(shared, Moment::Start, PATIENCE);
        } else if u128::from(age_ms) < PATIENCE.as_millis() {
            open.tell(shared, Moment::Interim, PATIENCE);
        }
        self.open.insert(session.id, open);
        // However short it will be, the standby knows of it.
        self.next = Millis(0);
    }

    /// When `tick` has something to do. `None`: there are no sessions that anybody wants to hear of.
    pub fn next_tick(&self) -> Option<Millis> {
        (!self.open.is_empty() || !self.told.is_empty()).then_some(self.next)
    }

    pub fn tick(&mut self, shared: &Shared) {
        let now = SystemClock.now();
        if self.next_tick().is_none_or(|next| next > now) {
            return;
        }
        self.next = now.after(EVERY_MS);
        self.open.retain(|_, open| !open.is_confirmed());
        for open in self.open.values_mut().filter(|open| !open.over) {
            open.count();
            if open.due <= now {
                open.tell(shared, Moment::Interim, PATIENCE);
            }
        }
        self.tell_standby(shared);
    }

    /// For the next owner of a planned move. Of what no server has confirmed both will tell: either may die.
    pub fn hand_over(&mut self) -> Vec<Account> {
        self.open.retain(|_, open| !open.is_confirmed());
        self.open.values_mut().for_each(Open::count);
        self.open.values().map(|open| open.account.clone()).collect()
    }

    /// Also when nothing has changed: so the standby knows that what it has is of now.
    fn tell_standby(&mut self, shared: &Shared) {
        let Some(standby) = shared.cluster.state().segment(self.guard.segment).standby else { return };
        let whole = match self.telling.take() {
            Some((to, telling)) if !telling.is_finished() => {
                self.telling = Some((to, telling));
                return;
            }
            Some((to, telling)) => to != standby || !matches!(telling.now_or_never(), Some(Ok(true))),
            None => true,
        };
        if whole {
            self.told.clear();
        }
        let now: BTreeMap<u64, Account> =
            self.open.values().map(|open| (open.account.id, open.account.clone())).collect();
        let news = now.values().filter(|account| self.told.get(&account.id) != Some(*account));
        let book = Book {
            segment: self.guard.segment.0.into(),
            whole,
            accounts: news.cloned().collect(),
            over: self.told.keys().filter(|id| !now.contains_key(*id)).copied().collect(),
        };
        self.told = now;
        let asks = shared.asks.clone();
        let telling =
            tokio::spawn(
                async move { asks.ask::<Kept>(standby, Topic::Accounts, &book, WITHIN).await.is_ok() },
            );
        self.telling = Some((standby, telling));
    }
}

impl Open {
    fn new(account: Account, radius: Arc<Radius>, before: Usage) -> Open {
        Open {
            holder: Spi(account.id),
            account,
            radius,
            before,
            children: BTreeMap::new(),
            interim_ms: INTERIM_MS,
            due: Millis(0),
            telling: None,
            over: false,
        }
    }

    fn look(&mut self, worker: &Handle, record: &IkeRecord, session: &Session) {
        self.holder = record.spi;
        self.interim_ms = session.interim_ms.map_or(INTERIM_MS, |ms| ms.max(INTERIM_MS_MIN));
        for child in &record.children {
            self.children.entry(child.spi_in).or_insert_with(|| worker.stats(child.spi_in));
        }
        let usage = self.account.usage();
        self.account = Account::new(record, session);
        self.account.set_usage(usage);
        // What has passed in children that are gone is counted once.
        let gone = |spi: &ChildSpi| record.child(*spi).is_none();
        for (_, stats) in self.children.extract_if(.., |spi, _| gone(spi)) {
            self.before = sum(self.before, read(&stats));
        }
    }

    /// By the children that there are.
    fn counted(&self) -> Usage {
        self.children.values().map(|stats| read(stats)).fold(Usage::default(), sum)
    }

    fn count(&mut self) {
        self.account.set_usage(sum(self.before, self.counted()));
    }

    fn end(&mut self, shared: &Shared, why: Option<Why>) {
        self.over = true;
        self.tell(shared, Moment::Stop(why), LAST_PATIENCE);
    }

    /// Once a server has heard of the end, or nobody is left to be told.
    fn is_confirmed(&self) -> bool {
        self.over && self.telling.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn tell(&mut self, shared: &Shared, moment: Moment, patience: Duration) {
        self.due = SystemClock.now().after(self.interim_ms);
        let (earlier, servers) = (self.telling.take(), shared.radius.clone());
        let address = shared.gateway.load().addresses.first().copied();
        let (radius, mut account) = (self.radius.clone(), self.account.clone());
        let (before, children) = (self.before, self.children.clone());
        let now = shared.calendar.utc();
        self.telling = Some(tokio::spawn(async move {
            tokio::time::sleep(SETTLE).await;
            let counted = children.values().map(|stats| read(stats)).fold(before, sum);
            account.set_usage(counted);
            if let Some(earlier) = earlier {
                // However it went: this is newer.
                let _ = earlier.await;
            }
            let Some(accounting) = account.tell(moment, address, now) else { return };
            if !servers.tell(&radius, &accounting, patience).await {
                tracing::warn!(session = %accounting.caller.session, ?moment, "no RADIUS server has taken it");
            }
        }));
    }
}

/// A session that goes on, with the IKE SA that has it.
fn live(record: &Arc<IkeRecord>) -> Option<(&IkeRecord, &Session)> {
    let session = record.session.as_ref()?;
    (!matches!(record.phase, Phase::Closing { .. })).then_some((record, session))
}

/// Why an IKE SA closes, or has ended by an answer to its peer, or without one.
fn why(state: &State, spi: Spi) -> Why {
    match state.record(spi).map(|record| record.phase) {
        Some(Phase::Closing { why }) => why,
        _ if state.farewell(spi).is_some_and(|farewell| !farewell.octets.is_empty()) => Why::PeerDeleted,
        _ => Why::PeerSilent,
    }
}

/// Who wants to hear of sessions.
fn servers(shared: &Shared, name: &str) -> Option<Arc<Radius>> {
    shared.gateway.load().radius(name).filter(|radius| radius.accounting).cloned()
}

fn read(stats: &ChildStats) -> Usage {
    Usage {
        packets_in: stats.packets_in.load(Relaxed),
        octets_in: stats.octets_in.load(Relaxed),
        packets_out: stats.packets_out.load(Relaxed),
        octets_out: stats.octets_out.load(Relaxed),
    }
}

fn sum(one: Usage, other: Usage) -> Usage {
    each(one, other, u64::saturating_add)
}

fn less(one: Usage, other: Usage) -> Usage {
    each(one, other, u64::saturating_sub)
}

fn each(one: Usage, other: Usage, of: fn(u64, u64) -> u64) -> Usage {
    Usage {
        packets_in: of(one.packets_in, other.packets_in),
        octets_in: of(one.octets_in, other.octets_in),
        packets_out: of(one.packets_out, other.packets_out),
        octets_out: of(one.octets_out, other.octets_out),
    }
}

impl std::fmt::Debug for Accounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Accounts({:?}, {} sessions)", self.guard, self.open.len())
    }
}

#[cfg(test)]
mod tests;
