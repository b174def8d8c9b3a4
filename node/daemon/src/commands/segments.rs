//! Moves segments on administrator request: `pontoon drain`, `undrain` and `segments move`.

use std::time::{Duration, Instant};

use ipsec::types::Segment;
use node_api as api;
use node_api::error::UserError;
use node_control::{ControlResult, Handle, call};
use raft::state::{Cause, Command, Draining, Suffrage};

use super::{name_of, unserved_error};
use crate::cluster::drain;
use crate::cluster::propose::{proposal_error, propose_idempotent};
use crate::daemon::Daemon;
use crate::overview::Overview;
use crate::segment::migration;

impl Handle<call::Drain> for Daemon {
    async fn handle(&self, call::Drain { node, deadline_ms }: call::Drain) -> ControlResult<api::Drained> {
        let cluster = self.member()?;
        let node = self.find_node(&cluster, node.as_deref())?;
        let (wanted, timeout) = (Draining::UntilUndrain, Duration::from_millis(deadline_ms));
        let done = drain::drain(&cluster, &self.rpc, node.id, wanted, timeout).await?;
        let deadline = tokio::time::Instant::now() + timeout.saturating_sub(done.took);
        let overview = Overview::after_flush(&cluster, &self.rpc, &self.replication, node.id, deadline).await;
        let share = |status: api::NodeStatus| api::Share { node: status.name, segments: status.segments };
        let without = overview.quorum_while_stopped(node.id);
        Ok(api::Drained {
            node: node.name,
            segments: done.segments as u32,
            disconnected: done.disconnected as u64,
            took_ms: done.took.as_millis() as u64,
            owners: overview.nodes().into_iter().map(share).filter(|share| share.segments > 0).collect(),
            safe_to_stop: without.has_quorum,
            spare_without: without.spare,
        })
    }
}

impl Handle<call::Undrain> for Daemon {
    async fn handle(&self, call::Undrain { node }: call::Undrain) -> ControlResult<api::Undrained> {
        let cluster = self.member()?;
        let node = self.find_node(&cluster, node.as_deref())?;
        let drained = node.draining != Draining::No;
        propose_idempotent(&cluster, Command::SetDraining { node: node.id, draining: Draining::No }).await?;
        let learner = self.find_node(&cluster, Some(&node.name))?.suffrage == Suffrage::Learner;
        Ok(api::Undrained { node: node.name, drained, learner })
    }
}

impl Handle<call::MoveSegment> for Daemon {
    async fn handle(&self, call: call::MoveSegment) -> ControlResult<api::MovedSegment> {
        let call::MoveSegment { segment, node } = call;
        let cluster = self.member()?;
        let to = self.find_node(&cluster, Some(&node))?;
        let (started, segment, state) = (Instant::now(), Segment(segment), cluster.state());
        let grant = state.segment(segment);
        let owner = grant.owner.filter(|_| grant.state.is_served()).ok_or_else(|| unserved_error(segment))?;
        if to.witness || !cluster.status().voters.contains(&to.id) {
            let why = if to.witness { "a witness: only gateways" } else { "not a voter: only voters" };
            return Err(
                UserError::failed(format!("{} is {why} own segments", to.name)).hint("pontoon members")
            );
        }
        if to.draining != Draining::No {
            return Err(UserError::failed(format!("{} is drained", to.name))
                .hint(format!("pontoon undrain {}", to.name)));
        }
        if self.settings.unfit(&state).contains(&to.id) {
            return Err(UserError::failed(format!("{} cannot serve segments", to.name))
                .why("its service addresses or steering modes differ from the cluster's")
                .hint("pontoon status"));
        }
        if to.cut_off && owner.node != to.id {
            return Err(UserError::failed(format!("{} cannot serve segments", to.name))
                .why("it is cut off or evacuated")
                .hint(format!("pontoon status   (on {})", to.name)));
        }
        if owner.node != to.id && self.peer_monitor.judgement().faulty.contains_key(&to.id) {
            return Err(UserError::failed(format!("{} cannot serve segments", to.name))
                .why("its disk or its links are faulty")
                .hint("pontoon status"));
        }
        if owner.node != to.id {
            let moved = migration::request_move(
                &self.rpc,
                owner.node,
                to.id,
                &[(segment, grant.epoch)],
                Cause::Moved,
            )
            .await;
            moved.map_err(|why| UserError::failed(format!("segment {segment} was not moved")).why(why))?;
            // A concurrent move may have won.
            cluster.barrier().await.map_err(proposal_error)?;
            let owner = cluster.state().segment(segment).owner.map(|owner| owner.node);
            if owner != Some(to.id) {
                return Err(UserError::failed(format!(
                    "segment {segment} was concurrently moved to another node"
                ))
                .hint("pontoon segments"));
            }
        }
        Ok(api::MovedSegment {
            segment: segment.0,
            from: name_of(&state, owner.node),
            to: to.name,
            took_ms: started.elapsed().as_millis() as u64,
        })
    }
}
