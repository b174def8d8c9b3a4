//! Commits the changes of liveness checks, which alter only the window of a record.
//!
//! They are by far the most frequent ones, and need none of the work of other changes: no reserved addresses, no receipt,
//! and normally no install. The supervisor is not notified of them either (`raft::Applied`).

use std::time::{Duration, Instant};

use ipsec::ike::{Decision, Event};

use super::commits::{CommitOutcome, commit};
use super::*;

/// The longest time for which the response to a peer's check waits for a shared entry. No common client retransmits before 500 ms.
const RESPONSE_WAIT: Duration = Duration::from_millis(200);

/// Returns whether the decision changes only the window, and reports nothing but a counter.
pub(super) fn is_suitable(Decision { change, events, .. }: &Decision) -> bool {
    change.is_window_only() && events.iter().all(|event| matches!(event, Event::Exchange { .. }))
}

impl SegmentActor {
    pub(super) fn commit_window(&mut self, Decision { change, replies, events, may_wait }: Decision) {
        // The entries of all nodes are due together, so that they share messages and flushes too.
        let patience = if may_wait { raft::timing::until_tick(RESPONSE_WAIT) } else { Duration::ZERO };
        let (spi, cluster) = (change.spi, self.context.cluster.clone());
        self.uncommitted.insert(spi);
        self.meters.cancel_removal(spi);
        self.window_commits += 1;
        self.commits.spawn_boxed(async move {
            // The metric shows how slow the log is, so it leaves out a deliberate wait.
            let started_at = (!may_wait).then(Instant::now);
            Completion::Window {
                spi,
                outcome: commit(&cluster, change, replies, patience).await,
                events,
                started_at,
            }
        });
    }

    /// Ends the wait of this segment's checks, because a message or a command may be queued behind one.
    pub(super) fn hurry(&self) {
        if self.window_commits > 0 {
            self.context.cluster.hurry();
        }
    }

    pub(super) async fn on_window_outcome(
        &mut self,
        spi: Spi,
        outcome: CommitOutcome,
        events: Vec<Event>,
        started_at: Option<Instant>,
    ) {
        self.window_commits -= 1;
        let CommitOutcome::Applied { index, datagrams } = outcome else {
            if matches!(outcome, CommitOutcome::Resolved) {
                ike_events::report_all(&self.context.observe, events, 0);
            }
            return self.on_unconfirmed(spi, outcome).await;
        };
        self.uncommitted.remove(spi);
        let state = self.context.cluster.state();
        let is_synced = state.holds(&self.guard)
            && self.installed.get_mut(&spi).zip(state.record(spi)).is_some_and(|(old, new)| old.follow(new));
        let mut commands = if is_synced { Vec::new() } else { self.sync_record(&state, spi) };
        drop(state);
        if !datagrams.is_empty() {
            if let Some(started_at) = started_at {
                self.context.observe.metrics().record_ike_reply_wait(started_at.elapsed());
            }
            commands.push(WorkerCommand::Send(datagrams));
        }
        self.send_to_worker(commands).await;
        self.engine(|endpoint, ctx| endpoint.window_committed(spi, ctx));
        ike_events::report_all(&self.context.observe, events, index);
    }
}
