//! RADIUS accounting (RFC 2866) for the sessions of one segment, sent to the servers that admitted the users.
//!
//! ```text
//!   record appears ─> Start      periodically ─> Interim-Update      record closes or is removed ─> Stop
//!                          immediately, and every second: changed accounts ──> standby
//! ```
//!
//! A session keeps one id for its lifetime, across owners. A node that takes over a recent session sends an
//! Interim-Update immediately and no Start, so the server learns of the session even if the Start was lost with the
//! previous owner. The standby holds the accounts as of one second ago, including those with an unconfirmed Stop. A
//! crash therefore loses at most the counts since then, and may duplicate a Stop but does not lose it.
//! The owner also keeps a copy, from which it resumes after an aborted move or a restart of the actor.
//!
//! Idle sessions cost nothing between their Interim-Updates: their counters are not read until the worker reports a packet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use ipsec::esp::{ChildStats, MigratedChild};
use ipsec::policy::Radius;
use ipsec::radius::{StatusType, Usage};
use ipsec::record::{CloseReason, Guard, IkeRecord, Phase, Session};
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use node_datapath::DatapathHandle;
use node_io::clock::{Clock, SystemClock};
use raft::state::{NodeId, State};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{difference, total};
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::AccountingAck;
pub use crate::proto::AccountingUpdate;
use crate::radius::ACCOUNTING_AGE_MAX;
use crate::radius::account::Account;
use crate::segment::NodeContext;
use crate::segment::migration::{MigratedSegment, MigrationStore};

/// Interval for reading the counters and updating the standby.
const SYNC_INTERVAL_MS: u64 = 1_000;

/// A copy of the accounts is stale after this long without an update from the owner.
const MIRRORED_ACCOUNTS_TTL_MS: u64 = 5 * SYNC_INTERVAL_MS;

/// A stale copy up to this age suggests a late takeover. An older one is probably that of a former owner or standby.
const LATE_TAKEOVER_MS_MAX: u64 = 120_000;

/// Timeout for the standby's response.
const SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// The Interim-Update interval if the server specifies none, and its minimum (RFC 2869, 5.16).
const INTERIM_MS: u64 = 600_000;
const INTERIM_MS_MIN: u64 = 60_000;

/// Retry periods for Start and Interim-Update, and for Stop.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
const STOP_RETRY_PERIOD: Duration = ACCOUNTING_AGE_MAX;

/// Delay before reading the counters, to include packets still in a worker when a Child SA ends.
const SETTLE_DELAY: Duration = Duration::from_millis(20);

/// Registers the handler that stores the updates that this node receives as a standby.
pub fn register_handler(rpc: &Rpc, migration_store: MigrationStore) {
    rpc.register(method::ACCOUNTING, move |_, update: AccountingUpdate| {
        if let Ok(segment) = u8::try_from(update.segment) {
            migration_store.update_accounts(Segment(segment), update, SystemClock.now());
        }
        async { AccountingAck {} }
    });
}

/// The accounting state of one segment in one epoch.
pub struct Accounts {
    guard: Guard,
    sessions: BTreeMap<Spi, TrackedSession>,
    /// The sessions that have not ended, by their current IKE SA.
    by_ike: BTreeMap<Spi, Spi>,
    /// The same sessions, by the time of their next Interim-Update.
    interims: BTreeSet<(Millis, Spi)>,
    /// The sessions that each tick visits: those with recent packets or changes, and those with an unconfirmed Stop.
    polled: BTreeSet<Spi>,
    /// The sessions that have changed or were removed since the last update of the standby.
    unsynced: BTreeSet<Spi>,
    next_tick_at: Millis,
    sync_task: Option<(NodeId, JoinHandle<bool>)>,
}

struct TrackedSession {
    account: Account,
    /// The section as last configured, for the Stop that follows its removal.
    radius: Arc<Radius>,
    /// The IKE SA that currently carries the session.
    ike_spi: Spi,
    /// Usage counted by previous owners and by deleted Child SAs.
    base_usage: Usage,
    children: BTreeMap<ChildSpi, Arc<ChildStats>>,
    interim_ms: u64,
    interim_due: Millis,
    /// The latest request task. Each waits for its predecessor, so requests are sent in order.
    send_task: Option<JoinHandle<()>>,
    ended: bool,
}

impl Accounts {
    pub fn new(guard: Guard) -> Accounts {
        Accounts {
            guard,
            sessions: BTreeMap::new(),
            by_ike: BTreeMap::new(),
            interims: BTreeSet::new(),
            polled: BTreeSet::new(),
            unsynced: BTreeSet::new(),
            next_tick_at: Millis(0),
            sync_task: None,
        }
    }

    /// Resumes accounting after a change of owner. `migrated` holds the accounts received from the previous owner.
    pub fn resume(&mut self, context: &NodeContext, state: &State, migrated: &MigratedSegment) {
        let mut inherited: BTreeMap<u64, Account> =
            migrated.accounts.iter().map(|it| (it.id, it.clone())).collect();
        for (record, session) in state.records_of(self.guard.segment).filter_map(active_session) {
            let before = inherited.remove(&session.id.0).map(|account| account.usage());
            // A planned move transfers the Child SA counters, which `before` also includes.
            let carried = record.children.iter().filter_map(|child| migrated.children.get(&child.spi_in));
            let carried =
                carried.map(|&MigratedChild { packets_in, octets_in, packets_out, octets_out, .. }| Usage {
                    packets_in,
                    octets_in,
                    packets_out,
                    octets_out,
                });
            self.track(context, record, session, carried.fold(before.unwrap_or_default(), difference));
        }
        // The remaining sessions have ended, but their Stop may not have reached a server.
        for account in inherited.into_values() {
            if !may_need_stop(&account, migrated.accounts_age_ms, state, context.cluster_clock.utc()) {
                continue;
            }
            let Some(radius) = accounting_servers(context, &account.radius) else { continue };
            let (id, before) = (Spi(account.id), account.usage());
            let why = account.close_reason.and_then(CloseReason::from_number);
            let mut tracked = TrackedSession::new(account, radius, before);
            tracked.end(context, why);
            self.sessions.insert(id, tracked);
            self.unsynced.insert(id);
            self.polled.insert(id);
        }
        if !migrated.accounts.is_empty() {
            self.snapshot(context);
        }
    }

    /// Returns the IKE SAs of the sessions that are active according to the local state.
    pub fn active_ike_sas(&self) -> impl Iterator<Item = Spi> {
        self.by_ike.keys().copied()
    }

    /// Handles a changed or removed IKE SA record.
    pub fn on_record_changed(&mut self, context: &NodeContext, state: &State, spi: Spi) {
        if let Some((record, session)) = state.record(spi).and_then(active_session) {
            return self.track(context, record, session, Usage::default());
        }
        let Some(id) = self.by_ike.remove(&spi) else { return };
        // A rekey moves the session to another IKE SA of this segment.
        if let Some((record, session)) = state.sas().of_session(id).find_map(active_session) {
            return self.track(context, record, session, Usage::default());
        }
        if let Some(tracked) = self.sessions.get_mut(&id) {
            self.interims.remove(&(tracked.interim_due, id));
            tracked.end(context, Some(close_reason(state, spi)));
            self.unsynced.insert(id);
            self.polled.insert(id);
            self.next_tick_at = Millis(0);
        }
    }

    /// Resumes reading the counters of the sessions of these Child SAs.
    pub fn on_active(&mut self, state: &State, children: &[ChildSpi]) {
        let records = children.iter().filter_map(|&child| state.find_child(child));
        self.polled.extend(records.filter_map(|(record, _)| Some(record.session.as_ref()?.id)));
    }

    /// Starts tracking a session, or updates it. For a new one, `before` is the usage that its counters lack.
    fn track(&mut self, context: &NodeContext, record: &IkeRecord, session: &Session, before: Usage) {
        if let Some(tracked) = self.sessions.get_mut(&session.id) {
            if !tracked.ended {
                self.by_ike.remove(&tracked.ike_spi);
                self.by_ike.insert(record.spi, session.id);
            }
            if let Some(radius) = context.gateway.load().radius(&session.radius) {
                tracked.radius = radius.clone();
            }
            tracked.update(&context.worker, record, session);
            self.polled.insert(session.id);
            self.unsynced.insert(session.id);
            return;
        }
        let Some(radius) = accounting_servers(context, &session.radius) else { return };
        let mut tracked = TrackedSession::new(Account::new(record, session), radius, before);
        tracked.update(&context.worker, record, session);
        let age_ms = context.cluster_clock.utc().since(session.since);
        tracked.interim_due = SystemClock.now().after(tracked.interim_ms - age_ms % tracked.interim_ms);
        if session.epoch == self.guard.epoch {
            tracked.send(context, StatusType::Start, RETRY_PERIOD);
        } else if u128::from(age_ms) < RETRY_PERIOD.as_millis() {
            tracked.send(context, StatusType::Interim, RETRY_PERIOD);
        }
        self.by_ike.insert(record.spi, session.id);
        self.interims.insert((tracked.interim_due, session.id));
        self.polled.insert(session.id);
        self.unsynced.insert(session.id);
        self.sessions.insert(session.id, tracked);
        // Update the standby immediately, however short the session is.
        self.next_tick_at = Millis(0);
    }

    /// Returns when `tick` is next due, or `None` if there are no sessions to account for.
    pub fn next_tick(&self) -> Option<Millis> {
        (!self.sessions.is_empty() || !self.unsynced.is_empty()).then_some(self.next_tick_at)
    }

    pub fn tick(&mut self, context: &NodeContext) {
        let now = SystemClock.now();
        if self.next_tick().is_none_or(|next| next > now) {
            return;
        }
        self.next_tick_at = now.after(SYNC_INTERVAL_MS);
        self.poll();
        while let Some(&(due, id)) = self.interims.first().filter(|(due, _)| *due <= now) {
            self.interims.remove(&(due, id));
            if let Some(tracked) = self.sessions.get_mut(&id) {
                tracked.send(context, StatusType::Interim, RETRY_PERIOD);
                self.interims.insert((tracked.interim_due, id));
                self.polled.insert(id);
            }
        }
        self.keep_copy(context, self.to_update(false));
        self.sync_standby(context);
    }

    /// Reads the counters of the polled sessions. Stops polling the idle ones, and removes those with a confirmed Stop.
    fn poll(&mut self) {
        self.polled.retain(|id| {
            let Some(tracked) = self.sessions.get_mut(id) else { return false };
            if tracked.is_confirmed() {
                self.sessions.remove(id);
                self.unsynced.insert(*id);
                return false;
            }
            let before = tracked.account.usage();
            tracked.update_usage();
            if tracked.account.usage() != before {
                self.unsynced.insert(*id);
                return true;
            }
            if tracked.ended {
                return true;
            }
            // The counters are read once more after the watch begins, for a packet that passed in between.
            tracked.children.values().filter(|stats| !stats.watch()).count() > 0
        });
    }

    /// Replaces this node's copy, and returns the accounts for the target of a planned move. Both nodes send unconfirmed
    /// Stops, since either may crash.
    pub fn snapshot(&mut self, context: &NodeContext) -> Vec<Account> {
        self.sessions.retain(|_, tracked| !tracked.is_confirmed());
        self.sessions.values_mut().for_each(TrackedSession::update_usage);
        let update = self.to_update(true);
        self.keep_copy(context, update.clone());
        update.accounts
    }

    /// Updates this node's copy, unless the epoch has ended and the copy is that of the next owner.
    fn keep_copy(&self, context: &NodeContext, update: AccountingUpdate) {
        if context.cluster.state().holds(&self.guard) {
            context.migration_store.update_accounts(self.guard.segment, update, SystemClock.now());
        }
    }

    /// Returns the unsynced changes, or with `full` all accounts.
    fn to_update(&self, full: bool) -> AccountingUpdate {
        let accounts = if full {
            self.sessions.values().map(|tracked| tracked.account.clone()).collect()
        } else {
            self.unsynced.iter().filter_map(|id| Some(self.sessions.get(id)?.account.clone())).collect()
        };
        let ended =
            self.unsynced.iter().filter(|id| !self.sessions.contains_key(id)).map(|id| id.0).collect();
        AccountingUpdate { segment: self.guard.segment.0.into(), full, accounts, ended }
    }

    /// Sends an update even if nothing has changed, so that the standby's copy does not become stale.
    fn sync_standby(&mut self, context: &NodeContext) {
        let Some(standby) = context.cluster.state().segment(self.guard.segment).standby else {
            // The next standby gets all accounts.
            self.sync_task = None;
            return self.unsynced.clear();
        };
        let full = match self.sync_task.take() {
            Some((to, task)) if !task.is_finished() => {
                self.sync_task = Some((to, task));
                return;
            }
            Some((to, task)) => to != standby || !matches!(task.now_or_never(), Some(Ok(true))),
            None => true,
        };
        let update = self.to_update(full);
        self.unsynced.clear();
        let rpc = context.rpc.clone();
        let task = raft::task::spawn(async move {
            rpc.call(standby, method::ACCOUNTING, &update, SYNC_TIMEOUT).await.is_ok()
        });
        self.sync_task = Some((standby, task));
    }
}

impl TrackedSession {
    fn new(account: Account, radius: Arc<Radius>, base_usage: Usage) -> TrackedSession {
        TrackedSession {
            ike_spi: Spi(account.id),
            account,
            radius,
            base_usage,
            children: BTreeMap::new(),
            interim_ms: INTERIM_MS,
            interim_due: Millis(0),
            send_task: None,
            ended: false,
        }
    }

    fn update(&mut self, worker: &DatapathHandle, record: &IkeRecord, session: &Session) {
        self.ike_spi = record.spi;
        self.interim_ms = session.interim_ms.map_or(INTERIM_MS, |ms| ms.max(INTERIM_MS_MIN));
        for child in &record.children {
            self.children.entry(child.spi_in).or_insert_with(|| worker.stats(child.spi_in));
        }
        let usage = self.account.usage();
        let Account { ended_at, close_reason, .. } = self.account;
        self.account = Account { ended_at, close_reason, ..Account::new(record, session) };
        self.account.set_usage(usage);
        // Add the usage of deleted Child SAs exactly once.
        let gone = |spi: &ChildSpi| record.child(*spi).is_none();
        let deleted = self.children.extract_if(.., |spi, _| gone(spi));
        self.base_usage = total(self.base_usage, deleted.map(|(_, stats)| stats));
    }

    fn update_usage(&mut self) {
        self.account.set_usage(total(self.base_usage, self.children.values()));
    }

    fn end(&mut self, context: &NodeContext, why: Option<CloseReason>) {
        self.ended = true;
        // An inherited session may have ended long before.
        self.account.ended_at.get_or_insert(context.cluster_clock.utc().0);
        self.account.close_reason = why.map(CloseReason::number);
        self.send(context, StatusType::Stop(why), STOP_RETRY_PERIOD);
    }

    /// Returns whether the session has ended and its Stop was confirmed or given up.
    fn is_confirmed(&self) -> bool {
        self.ended && !self.is_sending()
    }

    fn is_sending(&self) -> bool {
        self.send_task.as_ref().is_some_and(|task| !task.is_finished())
    }

    fn send(&mut self, context: &NodeContext, moment: StatusType, retry_for: Duration) {
        self.interim_due = SystemClock.now().after(self.interim_ms);
        // Updates would queue up while the servers are silent. The counters are cumulative, so skipping one loses nothing.
        if moment == StatusType::Interim && self.is_sending() {
            return;
        }
        let (earlier, servers) = (self.send_task.take(), context.radius.clone());
        // Servers match a session's records by this address, so nodes with their own addresses send the oldest member's.
        let oldest =
            context.cluster.state().members().iter().find_map(|member| member.public.first().copied());
        let address = oldest.or_else(|| context.gateway.load().addresses.first().copied());
        let (radius, mut account) = (self.radius.clone(), self.account.clone());
        let (before, children) = (self.base_usage, self.children.clone());
        let (gateway, observe) = (context.gateway.clone(), context.observe.clone());
        let now = context.cluster_clock.utc();
        let event_utc = account.ended_at.map_or(now, Millis);
        let age = Duration::from_millis(now.since(event_utc));
        let event_at = Instant::now().checked_sub(age).unwrap_or_else(Instant::now);
        self.send_task = Some(raft::task::spawn(async move {
            tokio::time::sleep(SETTLE_DELAY).await;
            account.set_usage(total(before, children.values()));
            if let Some(earlier) = earlier {
                // Its outcome is irrelevant: this request supersedes it.
                let _ = earlier.await;
            }
            let Some(accounting) = account.to_accounting(moment, address, event_utc) else { return };
            if !servers.send_accounting(&gateway, &radius, &accounting, event_at, retry_for).await {
                observe.metrics().radius_unconfirmed.inc();
                tracing::warn!(session = %accounting.session.session, ?moment, "no RADIUS server confirmed the accounting request");
            }
        }));
    }
}

/// Returns the record and its session, unless the IKE SA is closing.
fn active_session(record: &Arc<IkeRecord>) -> Option<(&IkeRecord, &Session)> {
    let session = record.session.as_deref()?;
    (!matches!(record.phase, Phase::Closing { .. })).then_some((record, session))
}

/// Returns whether to send a Stop for an inherited account. If the owner continued after the copy was made, it has sent
/// a Stop with later counters, which a second one would overwrite.
fn may_need_stop(account: &Account, copy_age_ms: u64, state: &State, now: Millis) -> bool {
    if copy_age_ms < MIRRORED_ACCOUNTS_TTL_MS {
        return true;
    }
    match account.ended_at {
        Some(at) => Duration::from_millis(now.since(Millis(at))) < STOP_RETRY_PERIOD,
        None => {
            copy_age_ms <= LATE_TAKEOVER_MS_MAX && state.sas().of_session(Spi(account.id)).next().is_some()
        }
    }
}

/// Returns why an IKE SA is closing. For a removed SA, a stored response means that the peer deleted it.
fn close_reason(state: &State, spi: Spi) -> CloseReason {
    match state.record(spi).map(|record| record.phase) {
        Some(Phase::Closing { why }) => why,
        _ if state.tombstone(spi).is_some_and(|tombstone| !tombstone.octets.is_empty()) => {
            CloseReason::PeerDeleted
        }
        _ => CloseReason::PeerSilent,
    }
}

/// Returns the named RADIUS section if it has accounting enabled.
fn accounting_servers(context: &NodeContext, name: &str) -> Option<Arc<Radius>> {
    context.gateway.load().radius(name).filter(|radius| radius.accounting).cloned()
}

#[cfg(test)]
mod tests;
