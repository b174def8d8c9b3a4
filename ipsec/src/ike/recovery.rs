//! Replaces the SAs that are stale after a discontinuity (`docs/restore.md`), a few at a time.
//!
//! ```text
//!   stale IKE SA ─> probe for the peer's message ID ─> rekey the IKE SA ─> replace each stale Child SA ─> recovered
//!                    `probe`                            `ike_sa`            `children`
//!        └─ no response, or refused ─> Closing ─> Delete over a range of message IDs ─> removed
//! ```
//!
//! This file schedules the work of one segment. Probes share one rate limit, and at most `CONCURRENT_MAX` SAs wait for a commit or for
//! a first response, so that silent peers delay no other peer's rekey. Only the records are replicated: a new owner starts
//! again from them.

mod children;
mod ike_sa;
mod probe;

use std::collections::BTreeMap;

use crate::limits::recovery::{CONCURRENT_MAX, MOVE_PAUSE_MS};
use crate::record::IkeRecord;
use crate::types::{Millis, Spi};

use super::{Action, Context, Endpoint, Event};
use children::StaleChildren;
use ike_sa::StaleIke;

/// The unfinished recoveries of one segment.
#[derive(Default)]
pub(super) struct Recovery {
    ike: BTreeMap<Spi, StaleIke>,
    /// Keyed by the new IKE SA that has inherited them.
    children: BTreeMap<Spi, StaleChildren>,
    /// No probe is sent before this time.
    next_probe: Millis,
    /// Nothing is committed for a stale IKE SA before this time.
    paused_until: Millis,
}

/// In order of priority: a recovery in progress is finished first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TaskKind {
    ReplaceChild,
    Commit,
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
        if ctx.view.is_stale_ike(record.spi) {
            self.ike.entry(record.spi).or_insert_with(|| StaleIke::new(record, ctx)).update(record, ctx.now);
        } else if children::next_stale(record, ctx).is_some() {
            self.children.entry(record.spi).or_default();
        }
    }

    pub fn forget(&mut self, spi: Spi) {
        self.ike.remove(&spi);
        self.children.remove(&spi);
    }
}

impl Endpoint {
    /// Reports a packet for a Child SA of this IKE SA. If the IKE SA is stale, it is recovered before those of silent
    /// peers. The packet need not be authentic, because it affects only the order.
    pub fn prioritize_recovery(&mut self, spi: Spi, ctx: &Context<'_>) {
        if let Some(stale) = self.recovery.ike.get_mut(&spi) {
            stale.mark_peer_active(ctx.now);
        }
    }

    /// Starts no rekey of a stale IKE SA for a while, because the segment is about to move. The next owner may not use the
    /// response to such a rekey, and the peer would be left with an IKE SA that no node knows.
    pub fn pause_recovery(&mut self, ctx: &Context<'_>) {
        self.recovery.paused_until = ctx.now.after(MOVE_PAUSE_MS);
    }

    /// Returns true if a stale IKE SA waits for a commit, or for the response to a request not yet retransmitted.
    pub fn is_rekeying_stale(&self) -> bool {
        let busy = |spi| self.sas.get(spi).is_some_and(|sa| sa.busy);
        self.recovery.ike.iter().any(|(spi, stale)| busy(spi) || stale.awaits_first_response())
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
            self.recovery.track(&record, ctx);
            let verdict = match kind {
                TaskKind::ReplaceChild => self.replace_stale_child(&record, ctx),
                TaskKind::Commit => self.advance_stale(&record, ctx),
                TaskKind::Probe => self.probe(&record, ctx),
            };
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
            TaskKind::Probe => task.at.max(self.recovery.next_probe),
            TaskKind::Commit => task.at.max(self.recovery.paused_until),
            TaskKind::ReplaceChild => task.at,
        }
    }

    fn recovery_tasks(&self) -> impl Iterator<Item = Task> + '_ {
        let ike =
            self.recovery.ike.iter().filter_map(|(&spi, stale)| Some((spi, stale, self.sas.get(&spi)?)));
        let new_sas =
            self.recovery.children.iter().filter_map(|(&spi, stale)| Some((spi, stale, self.sas.get(&spi)?)));
        let active = ike.clone().filter(|(_, stale, sa)| sa.busy || stale.awaits_first_response()).count()
            + new_sas.clone().filter(|(.., sa)| sa.busy || sa.timers.awaits_first_response()).count();
        let of_ike = ike.filter(|(.., sa)| !sa.busy).flat_map(|(spi, stale, sa)| {
            let task = move |kind, at| Task { kind, silent: !stale.peer_active, at, spi };
            let probe = stale.probe_at().map(|at| task(TaskKind::Probe, at));
            probe.into_iter().chain([task(TaskKind::Commit, stale.commit_at(&sa.timers))])
        });
        let of_children =
            new_sas.filter(|(.., sa)| !sa.busy && sa.timers.is_idle()).map(|(spi, stale, _)| Task {
                kind: TaskKind::ReplaceChild,
                silent: false,
                at: stale.not_before,
                spi,
            });
        of_ike.chain(of_children).filter(move |task| task.kind == TaskKind::Probe || active < CONCURRENT_MAX)
    }
}

fn failed(record: &IkeRecord, reason: &'static str) -> Event {
    Event::RecoveryFailed { ike: record.into(), reason }
}
