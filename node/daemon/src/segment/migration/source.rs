//! The owner's side of a planned move.

use std::time::Duration;

use crypto::rng::{OsRng, Rng};
use ipsec::types::{Epoch, Segment};
use node_datapath::WorkerCommand;
use node_datapath::held::DigestKey;
use raft::ProposeError;
use raft::state::{Assign, Cause, Command, Member, NodeId};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::wire::{MigrateRequest, Part};
use super::{Migrator, STEP_TIMEOUT, call};
use crate::cluster::method;
use crate::segment::supervisor::SupervisorRequest;

/// Child SAs in the segments that move together. Their state takes a few milliseconds to transfer.
const GROUP_CHILDREN_MAX: u64 = 400;

/// Each waits for 1.5 s, so two outlast a flush of the slowest disk that keeps its segments.
const APPLIED_ATTEMPTS: usize = 2;

/// Moves to one target with shorter pauses are a series. Only the first tests the target's log, which takes a flush of its disk.
const SERIES_GAP: Duration = Duration::from_millis(500);

impl Migrator {
    /// Moves the owned `segments`, at the given epochs, to `to`. On error, this node continues to serve those that have
    /// not moved yet.
    pub(super) async fn transfer(
        &self,
        to: NodeId,
        segments: Vec<(Segment, Epoch)>,
        cause: Cause,
    ) -> Result<(), String> {
        let groups = {
            let state = self.cluster.state();
            split(segments, |segment| state.sas().count([segment]).children)
        };
        for group in groups {
            let mut last = self.transfer_lock.lock().await;
            let is_first = last.take().is_none_or(|(target, at)| target != to || at.elapsed() > SERIES_GAP);
            self.transfer_group(to, group, cause, is_first).await?;
            *last = Some((to, Instant::now()));
        }
        Ok(())
    }

    /// Moves segments with one commit. Their packets wait until the state of all of them has been transferred.
    async fn transfer_group(
        &self,
        to: NodeId,
        segments: Vec<(Segment, Epoch)>,
        cause: Cause,
        is_first: bool,
    ) -> Result<(), String> {
        // Only a commit reopens a closed segment, so no move starts while the disks stall.
        self.cluster.barrier().await.map_err(|error| format!("the log takes no changes: {error}"))?;
        let state = self.cluster.state();
        let is_owned = |&&(segment, epoch): &&(Segment, Epoch)| {
            let grant = state.segment(segment);
            let owner = grant.owner.map(|owner| owner.node);
            grant.state.is_served() && owner == Some(self.cluster.node()) && grant.epoch == epoch
        };
        let segments: Vec<(Segment, Epoch)> = segments.iter().filter(is_owned).copied().collect();
        if segments.is_empty() {
            // A concurrent change has already reassigned them.
            return Ok(());
        }
        let member = state.members().get(to).ok_or("no such member")?;
        if to == self.cluster.node() {
            return Err("the target already owns the segments".into());
        }
        if is_first {
            self.await_applied(member, state.applied()).await?;
        }
        self.snat.begin_move(to, &segments).await?;
        self.record_forwarded(&segments).await?;
        let incarnation = match call(&self.rpc, to, &MigrateRequest::open(&segments), STEP_TIMEOUT).await {
            // Use the incarnation that now holds the packets; its start may not be applied locally yet.
            Ok(opened_by) => opened_by.unwrap_or(member.incarnation),
            Err(why) => {
                // No state has been sent yet, so this epoch continues.
                self.abandon(&segments).await;
                self.snat.end_move().await;
                return Err(why);
            }
        };
        let closed = self.close(&segments, to).await;
        self.snat.end_move().await;
        let parts = match closed {
            Ok(parts) => parts,
            Err(why) => return Err(self.abort_transfer(to, &segments, why).await),
        };
        for take in MigrateRequest::split_takes(parts) {
            if let Err(why) = call(&self.rpc, to, &take, STEP_TIMEOUT).await {
                return Err(self.abort_transfer(to, &segments, why).await);
            }
        }
        let (standby, at, takeover) = (None, self.cluster_clock.utc(), None);
        let assign = Assign { segments: segments.clone(), to, incarnation, standby, cause, at, takeover };
        match self.cluster.propose(Command::Assign(assign)).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Unknown) => {
                // The Assign may still commit. Reclaiming the segments in the next epoch settles the outcome.
                let why = self.abort_transfer(to, &segments, "commit outcome unknown".into()).await;
                if self.are_all_owned_by(to, &segments) { Ok(()) } else { Err(why) }
            }
            Err(error) => Err(self.abort_transfer(to, &segments, error.to_string()).await),
        }
    }

    /// Waits until `target` has applied the entry `index`. One whose disk has just stalled would not learn of the assignment.
    async fn await_applied(&self, target: &Member, index: u64) -> Result<(), String> {
        if !method::APPLIED.is_known_to(target) {
            return Ok(());
        }
        for _ in 0..APPLIED_ATTEMPTS {
            let applied = self.rpc.call(target.id, method::APPLIED, &index, STEP_TIMEOUT).await;
            if applied.map_err(|error| error.to_string())? >= index {
                return Ok(());
            }
            if self.monitor.judgement().suspects.contains(&target.id) {
                break;
            }
        }
        Err("the target does not follow the log".into())
    }

    /// Starts recording digests of forwarded packets, before the target also starts to receive them.
    async fn record_forwarded(&self, segments: &[(Segment, Epoch)]) -> Result<(), String> {
        let mut key = DigestKey::default();
        OsRng.fill(&mut key);
        for &(segment, _) in segments {
            let (watched, started) = oneshot::channel();
            let watch = vec![WorkerCommand::Watch { segment, key, watched }];
            self.worker.send(segment, watch).await.map_err(|error| error.to_string())?;
            started.await.map_err(|_| "this node is shutting down".to_owned())?;
        }
        Ok(())
    }

    /// Stops sending and receiving for the segments. Returns the state that the target needs.
    async fn close(&self, segments: &[(Segment, Epoch)], to: NodeId) -> Result<Vec<Part>, String> {
        let (answer, closed) = oneshot::channel();
        let request = SupervisorRequest::Close { segments: segments.to_vec(), to, answer };
        if !self.supervisor.send(request).await {
            return Err("this node is shutting down".into());
        }
        let parts = closed.await.map_err(|_| "this node is shutting down".to_owned())?;
        if parts.len() < segments.len() {
            return Err("a segment is no longer served in that epoch".into());
        }
        Ok(parts.into_iter().flatten().collect())
    }

    /// Aborts a move after the epochs were closed. Reclaims the segments in new epochs, unless another node owns them
    /// by then. Returns `why`.
    async fn abort_transfer(&self, to: NodeId, segments: &[(Segment, Epoch)], why: String) -> String {
        let (answer, reclaimed) = oneshot::channel();
        if self.supervisor.send(SupervisorRequest::Reclaim { segments: segments.to_vec(), answer }).await {
            // If the supervisor is gone, the process is exiting.
            let _ = reclaimed.await;
        }
        // If this request is lost, the target times out.
        let _ = call(&self.rpc, to, &MigrateRequest::abandon(segments), STEP_TIMEOUT).await;
        tracing::warn!(%to, segments = segments.len(), why, "planned move aborted");
        why
    }

    fn are_all_owned_by(&self, to: NodeId, segments: &[(Segment, Epoch)]) -> bool {
        let state = self.cluster.state();
        let mut owners = segments.iter().map(|&(segment, _)| state.segment(segment).owner);
        owners.all(|owner| owner.is_some_and(|owner| owner.node == to))
    }
}

/// Splits `segments` into consecutive groups of at most `GROUP_CHILDREN_MAX` Child SAs. A larger segment moves alone.
fn split(
    segments: Vec<(Segment, Epoch)>,
    children_of: impl Fn(Segment) -> u64,
) -> Vec<Vec<(Segment, Epoch)>> {
    let (mut groups, mut filled): (Vec<Vec<_>>, u64) = (Vec::new(), 0);
    for (segment, epoch) in segments {
        let children = children_of(segment);
        match groups.last_mut().filter(|_| filled + children <= GROUP_CHILDREN_MAX) {
            Some(group) => group.push((segment, epoch)),
            None => {
                groups.push(vec![(segment, epoch)]);
                filled = 0;
            }
        }
        filled += children;
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_bounded_by_child_sas() {
        for (children, lengths) in [
            (&[0, 0, 0, 0][..], &[4][..]),
            (&[200, 200, 200, 200, 200], &[2, 2, 1]),
            (&[1, 5_000, 1, 399, 1], &[1, 1, 2, 1]),
        ] {
            let segments: Vec<_> = Segment::all().take(children.len()).map(|it| (it, Epoch(1))).collect();
            let groups = split(segments.clone(), |segment| children[usize::from(segment.0)]);
            assert_eq!(groups.iter().map(Vec::len).collect::<Vec<_>>(), lengths);
            assert_eq!(groups.concat(), segments);
        }
    }
}
