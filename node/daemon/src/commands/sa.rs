//! Commands on one SA. They go to the actor of its segment, or are forwarded to the node that owns it.

use std::sync::Arc;
use std::time::Duration;

use ipsec::ike::SaCommand;
use ipsec::record::{ChildPhase, IkeRecord, Phase, Purpose};
use ipsec::types::ChildSpi;
use node_api::error::UserError;
use node_api::{self as api, SaRef};
use node_control::{ControlResult, Handle, call};
use raft::Applied;
use raft::state::{NodeId, State, Touched};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::oneshot;

use super::{POLL_INTERVAL, name_of, remote_owner};
use crate::daemon::Daemon;
use crate::segment::Message;

/// The time after which `rekey` reports a silent peer. A command has 5 s by default.
const PEER_TIMEOUT: Duration = Duration::from_secs(4);

impl Handle<call::Terminate> for Daemon {
    async fn handle(&self, call::Terminate { sa }: call::Terminate) -> ControlResult<api::SaActionResult> {
        let cluster = self.member()?;
        loop {
            let record = match self.send_to_owner(sa, terminate_command).await? {
                Dispatched::Local(record) => record,
                Dispatched::Remote(owner) => return self.forward(owner, call::Terminate { sa }).await,
            };
            // The command is lost if the owner fails or migrates the segment; it is then sent again.
            let epoch = cluster.state().segment(record.segment()).epoch;
            let mut state = cluster.state();
            // Terminating an IKE SA that is closing already removes it.
            let removes = matches!((sa, record.phase), (SaRef::Ike(_), Phase::Closing { .. }));
            let is_done = |state: &State| {
                if removes { state.record(record.spi).is_none() } else { is_terminating(state, sa) }
            };
            while !is_done(&state) && state.segment(record.segment()).epoch == epoch {
                tokio::time::sleep(POLL_INTERVAL).await;
                state = cluster.state();
            }
            if is_done(&state) {
                return Ok(sa_result(sa, &record, &state, state.applied()));
            }
        }
    }
}

impl Handle<call::Rekey> for Daemon {
    async fn handle(&self, call::Rekey { sa }: call::Rekey) -> ControlResult<api::SaActionResult> {
        let cluster = self.member()?;
        let is_held_up =
            || self.serves(sa) && find_sa(&cluster.state(), sa).is_some_and(|it| it.0.outstanding.is_some());
        let child = find_sa(&cluster.state(), sa).and_then(|(_, child)| child);
        let has_begun = |before: &IkeRecord, now: &IkeRecord| has_rekey_begun(before, now, child);
        let dispatched = tokio::select! {
            dispatched = self.send_and_await_commit(sa, rekey_command, has_begun) => dispatched?,
            true = async { tokio::time::sleep(PEER_TIMEOUT).await; is_held_up() } => {
                return Err(UserError::timed_out("the rekey has not started yet")
                    .why("the peer has not answered an earlier request; the rekey follows once it does")
                    .hint(format!("pontoon terminate {sa}   (if the peer is gone)")));
            }
        };
        match dispatched {
            Dispatched::Local(acted) => Ok(acted),
            Dispatched::Remote(owner) => self.forward(owner, call::Rekey { sa }).await,
        }
    }
}

impl Daemon {
    /// Returns whether the actor of the SA's segment runs on this node.
    pub fn serves(&self, sa: SaRef) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        find_sa(&cluster.state(), sa)
            .is_some_and(|(record, _)| self.mailboxes.get(record.segment()).is_some())
    }

    /// Sends a command to the SA's actor, if this node owns it, and waits for a commit that removes that SA, or
    /// after which `is_done` holds for its earlier and its present record.
    pub(crate) async fn send_and_await_commit(
        &self,
        sa: SaRef,
        command: impl Fn(&IkeRecord, Option<ChildSpi>) -> SaCommand,
        is_done: impl Fn(&IkeRecord, &IkeRecord) -> bool,
    ) -> ControlResult<Dispatched> {
        let cluster = self.member()?;
        let mut applied = cluster.applied();
        let record = match self.send_to_owner(sa, command).await? {
            Dispatched::Local(record) => record,
            Dispatched::Remote(owner) => return Ok(Dispatched::Remote(owner)),
        };
        let index = loop {
            let index = match applied.recv().await {
                Ok(Applied::Command { index, touched }) if touched.contains(&Touched::Ike(record.spi)) => {
                    index
                }
                Ok(_) => continue,
                Err(RecvError::Lagged(_)) => cluster.state().applied(),
                Err(RecvError::Closed) => return Err(UserError::failed("the node is stopping")),
            };
            if cluster.state().record(record.spi).is_none_or(|now| is_done(&record, now)) {
                break index;
            }
        };
        Ok(Dispatched::Local(sa_result(sa, &record, &cluster.state(), index)))
    }

    /// Sends a command to the SA's actor, if this node owns it.
    async fn send_to_owner(
        &self,
        sa: SaRef,
        command: impl Fn(&IkeRecord, Option<ChildSpi>) -> SaCommand,
    ) -> ControlResult<Dispatched<Arc<IkeRecord>>> {
        let cluster = self.member()?;
        let mut refused = None;
        loop {
            let state = cluster.state();
            // A concurrent IKE SA rekey moves the Child SA to the new IKE SA, so look it up again after a rejection.
            let found = find_sa(&state, sa).filter(|(record, _)| refused != Some(record.spi));
            let (record, child) = found.ok_or_else(|| {
                UserError::not_found(format!("no SA {sa}")).hint("pontoon sas   (lists them)")
            })?;
            let Some(mailbox) = self.mailboxes.get(record.segment()) else {
                return remote_owner(&state, record.segment(), cluster.node()).map(Dispatched::Remote);
            };
            let (answer, accepted) = oneshot::channel();
            mailbox.send(Message::Command(command(&record, child), Some(answer))).await;
            match accepted.await {
                Ok(true) => return Ok(Dispatched::Local(record)),
                Ok(false) => refused = Some(record.spi),
                // The actor exited before it processed the command.
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// The result of dispatching a command on an SA: handled locally, or to be forwarded to the owner.
pub(crate) enum Dispatched<T = api::SaActionResult> {
    Local(T),
    Remote(NodeId),
}

fn sa_result(sa: SaRef, record: &IkeRecord, state: &State, index: u64) -> api::SaActionResult {
    api::SaActionResult {
        spi: sa,
        connection: record.connection.clone(),
        peer_id: record.peer_id.to_string(),
        owner: state.segment(record.segment()).owner.and_then(|owner| name_of(state, owner.node)),
        index,
    }
}

fn terminate_command(record: &IkeRecord, child: Option<ChildSpi>) -> SaCommand {
    match child {
        None => SaCommand::Terminate(record.spi),
        Some(child) => SaCommand::TerminateChild(record.spi, child),
    }
}

/// Returns whether the SA is gone or the start of its deletion has been committed.
fn is_terminating(state: &State, sa: SaRef) -> bool {
    let Some((record, child)) = find_sa(state, sa) else { return true };
    match (record.phase, child.and_then(|child| record.child(child))) {
        (Phase::Closing { .. }, _) => true,
        (_, Some(child)) => matches!(child.phase, ChildPhase::Closing { .. }),
        (Phase::Replaced { successor }, None) => is_terminating(state, SaRef::Ike(successor)),
        _ => false,
    }
}

/// Returns whether the rekey of an IKE SA, or of its `child`, has been requested since the record `before`.
fn has_rekey_begun(before: &IkeRecord, now: &IkeRecord, child: Option<ChildSpi>) -> bool {
    let is_live = |child| now.child(child).is_some_and(|it| it.phase == ChildPhase::Live);
    if now.phase != Phase::Established || !child.is_none_or(is_live) {
        return true;
    }
    match now.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyIke(_)) => child.is_none(),
        Some(Purpose::RekeyChild(rekey)) => child == Some(rekey.old_spi_in),
        Some(purpose) => matches!(purpose, Purpose::FollowUp(_)),
        // The peer may have refused it already.
        None => before.outstanding.is_none() && now.next_request != before.next_request,
    }
}

fn rekey_command(record: &IkeRecord, child: Option<ChildSpi>) -> SaCommand {
    match child {
        None => SaCommand::RekeyIke(record.spi),
        Some(child) => SaCommand::RekeyChild(record.spi, child),
    }
}

pub(super) fn find_sa(state: &State, sa: SaRef) -> Option<(Arc<IkeRecord>, Option<ChildSpi>)> {
    match sa {
        SaRef::Ike(spi) => {
            // Match local SPIs first: a peer could choose an SPI that equals the local SPI of another IKE SA.
            let theirs = || state.records().find(|record| record.peer_spi == spi);
            state.record(spi).or_else(theirs).map(|record| (record.clone(), None))
        }
        SaRef::Child(spi) => {
            state.find_child(spi).map(|(record, child)| (record.clone(), Some(child.spi_in)))
        }
    }
}
