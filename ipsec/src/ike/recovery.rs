//! Replaces the SAs that are stale after a discontinuity (`docs/internals/discontinuities.md`), a few at a time.
//!
//! ```text
//!   stale IKE SA ─> probe for the peer's message ID ─> rekey the IKE SA ─> replace each stale Child SA ─> recovered
//!                    `probe`                            `ike_sa`            `children`
//!        └─ no response, or refused ─> Closing ─> Delete over a range of message IDs ─> removed
//! ```
//!
//! This file schedules the work of one segment. Probes share one rate limit, and at most `CONCURRENT_MAX` SAs wait for a commit or for
//! a first response, so that silent peers delay no other peer's rekey. The others wait in a queue, without a timeout, for as long as
//! `BACKLOG_MAX` peers have answered: more probes would only crowd out the rekeys. Only the records are replicated: a new owner starts
//! again from them.

mod children;
mod ike_sa;
mod probe;
mod unknown_child;

use std::collections::{BTreeMap, BTreeSet};

use crate::limits::recovery::{BACKLOG_MAX, CONCURRENT_MAX, START_INTERVAL_MS};
use crate::record::IkeRecord;
use crate::types::{Millis, Spi};

use super::{Action, Context, Endpoint, Event};
use children::StaleChildren;
pub(super) use children::close_if_unknown;
use ike_sa::{StaleIke, has_fresh_request};
use unknown_child::Childless;

/// The unfinished recoveries of one segment.
#[derive(Default)]
pub(super) struct Recovery {
    /// The stale IKE SAs that have not been probed yet, each with `Task::silent`.
    queue: BTreeSet<(bool, Spi)>,
    ike: BTreeMap<Spi, StaleIke>,
    /// Keyed by the new IKE SA that has inherited them.
    children: BTreeMap<Spi, StaleChildren>,
    childless: Childless,
    /// No probe is sent before this time.
    next_probe: Millis,
    /// A peer was far ahead of its record, so the log has really gone back.
    has_gap: bool,
}

/// In order of priority: a recovery in progress is finished first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TaskKind {
    ReplaceChild,
    Commit,
    Retransmit,
    Probe,
}

/// The next step for one SA. Among due tasks, the smallest runs first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Task {
    kind: TaskKind,
    /// Nothing has arrived from the peer.
    silent: bool,
    at: Millis,
    spi: Spi,
}

impl Recovery {
    /// Updates the recovery state from the current record.
    pub fn track(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        self.childless.track(record);
        if !ctx.view.is_stale_ike(record.spi) {
            if children::next_stale(record, ctx).is_some() {
                self.children.entry(record.spi).or_default();
            }
        } else if let Some(stale) = self.ike.get_mut(&record.spi) {
            stale.update(record, ctx.now);
        } else {
            self.queue.insert((!self.queue.contains(&(false, record.spi)), record.spi));
            // A rekey that an earlier owner began is finished at once, before the peer forgets the old IKE SA.
            if !StaleIke::is_recoverable(record, ctx) || has_fresh_request(record, ctx) {
                self.start(record, ctx);
            }
        }
    }

    /// Takes an IKE SA out of the queue, if it is there, and starts its timeouts.
    pub fn start(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        let peer_active = self.queue.remove(&(false, record.spi));
        if (peer_active || self.queue.remove(&(true, record.spi))) && ctx.view.is_stale_ike(record.spi) {
            let mut stale = StaleIke::new(record, peer_active, ctx);
            stale.update(record, ctx.now);
            self.ike.insert(record.spi, stale);
        }
    }

    /// Returns true while stale IKE SAs wait for their first probe.
    pub fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    pub fn forget(&mut self, spi: Spi) {
        self.queue.remove(&(false, spi));
        self.queue.remove(&(true, spi));
        self.ike.remove(&spi);
        self.children.remove(&spi);
        self.childless.forget(spi);
    }
}

impl Endpoint {
    /// Reports a packet for a Child SA of this IKE SA. If the IKE SA is stale, it is recovered before those of silent
    /// peers. The packet need not be authentic, because it affects only the order.
    pub fn prioritize_recovery(&mut self, spi: Spi, ctx: &Context<'_>) {
        if let Some(stale) = self.recovery.ike.get_mut(&spi) {
            stale.mark_peer_active(ctx.now);
        } else if self.recovery.queue.remove(&(true, spi)) {
            self.recovery.queue.insert((false, spi));
        }
    }

    /// Runs the most urgent task that is due, if any.
    pub(super) fn recover(&mut self, ctx: &mut Context<'_>) -> Option<Action> {
        // Each task postpones or removes itself, so this loop terminates.
        loop {
            let due = self.recovery_tasks().filter(|task| self.start_of(task) <= ctx.now);
            let Task { kind, spi, .. } = due.min()?;
            let Some(record) = ctx.view.record(spi) else {
                self.refresh(spi, ctx);
                continue;
            };
            let is_start = !self.recovery.ike.contains_key(&spi) && kind == TaskKind::Probe;
            if is_start {
                // The queue goes before the later rounds of those that have not answered.
                self.recovery.ike.values_mut().for_each(|stale| stale.extend_search(ctx.now));
                self.recovery.start(&record, ctx);
            }
            self.recovery.track(&record, ctx);
            let verdict = match kind {
                TaskKind::ReplaceChild => self.replace_stale_child(&record, ctx),
                TaskKind::Commit => self.advance_stale(&record, ctx),
                TaskKind::Retransmit | TaskKind::Probe => self.probe(&record, ctx),
            };
            if is_start {
                self.recovery.next_probe = ctx.now.after(START_INTERVAL_MS);
            }
            if verdict.is_some() {
                return verdict;
            }
        }
    }

    /// Returns when `recover` must run next.
    pub(super) fn next_recovery(&self) -> Option<Millis> {
        self.recovery_tasks().map(|task| self.start_of(&task)).min()
    }

    fn start_of(&self, task: &Task) -> Millis {
        match task.kind {
            TaskKind::Retransmit | TaskKind::Probe => task.at.max(self.recovery.next_probe),
            TaskKind::ReplaceChild | TaskKind::Commit => task.at,
        }
    }

    fn recovery_tasks(&self) -> impl Iterator<Item = Task> + '_ {
        let ike =
            self.recovery.ike.iter().filter_map(|(&spi, stale)| Some((spi, stale, self.sas.get(&spi)?)));
        let new_sas =
            self.recovery.children.iter().filter_map(|(&spi, stale)| Some((spi, stale, self.sas.get(&spi)?)));
        let active = ike.clone().filter(|(_, stale, sa)| sa.busy || stale.awaits_first_response()).count()
            + new_sas.clone().filter(|(.., sa)| sa.busy || sa.timers.awaits_first_response()).count();
        let backlog =
            ike.clone().filter(|(_, stale, sa)| sa.busy || stale.has_answered() || stale.is_quiet()).count()
                + new_sas
                    .clone()
                    .filter(|(.., sa)| sa.busy || sa.timers.awaits_first_response() || sa.timers.is_idle())
                    .count();
        let may_search = backlog < BACKLOG_MAX;
        let of_ike = ike.filter(|(.., sa)| !sa.busy).flat_map(move |(spi, stale, sa)| {
            let silent = !stale.peer_active && stale.is_searching();
            let task = move |kind, at| Task { kind, silent, at, spi };
            let probe = stale.probe_at().filter(|_| may_search || !stale.is_searching());
            let commit = task(TaskKind::Commit, stale.commit_at(&sa.timers));
            let retransmit = stale.retransmit_at().map(|at| task(TaskKind::Retransmit, at));
            [probe.map(|at| task(TaskKind::Probe, at)), retransmit, Some(commit)].into_iter().flatten()
        });
        let first = self.recovery.queue.first().filter(|_| may_search);
        let first = first.map(|&(silent, spi)| Task { kind: TaskKind::Probe, silent, at: Millis(0), spi });
        let of_children =
            new_sas.filter(|(.., sa)| !sa.busy && sa.timers.is_idle()).map(|(spi, stale, _)| Task {
                kind: TaskKind::ReplaceChild,
                silent: false,
                at: stale.not_before,
                spi,
            });
        of_ike.chain(of_children).chain(first).filter(move |task| {
            matches!(task.kind, TaskKind::Retransmit | TaskKind::Probe) || active < CONCURRENT_MAX
        })
    }
}

fn failed(record: &IkeRecord, reason: &'static str) -> Event {
    Event::RecoveryFailed { ike: record.into(), reason }
}
