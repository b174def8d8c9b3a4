//! Supplies the IKE engines with the nodes' addresses and their states, with `steering = "own"`.

use ipsec::ike::{NodeAddress, NodeState, SaCommand};
use ipsec::types::{Segment, Spi};
use raft::Applied;
use raft::state::{Draining, Member, NodeId, State, Touched};
use tokio::sync::broadcast::error::RecvError;

use super::mailboxes::Mailboxes;
use super::{Message, NodeContext};
use crate::cluster::method;
use crate::cluster::stranded::is_stranded;
use crate::failover::liveness::PeerState;
use crate::failover::monitor::PeerMonitor;
use crate::proto::{CloseStrandedRequest, CloseStrandedResponse};

/// Returns the own addresses of all members. A silent or faulty node is down only once it has lost its segments, so that a
/// suspicion on this node alone disturbs no peer. Until then, the others send no peers to a faulty one.
pub(super) fn list(state: &State, monitor: &PeerMonitor) -> Vec<NodeAddress> {
    let judgement = monitor.judgement();
    let state_of = |member: &Member| {
        let peer_state = monitor.state(member.id);
        let is_silent = peer_state.is_some_and(|it| it != PeerState::Alive);
        let is_faulty_peer = peer_state.is_some() && judgement.faulty.contains_key(&member.id);
        if (is_silent || is_faulty_peer) && state.segments().owned_by(member.id).next().is_none() {
            NodeState::Down
        } else if member.cut_off {
            NodeState::CutOff
        } else if member.draining != Draining::No || is_faulty_peer {
            NodeState::Draining
        } else {
            NodeState::Serving
        }
    };
    let all = state.members().iter().flat_map(|member| member.public.iter().map(move |ip| (member, *ip)));
    all.map(|(member, ip)| NodeAddress { ip, state: state_of(member) }).collect()
}

/// Notifies the segment actors of each change of `list`, until the cluster shuts down.
pub async fn follow(context: NodeContext, mailboxes: Mailboxes) {
    let (mut applied, mut changes) = (context.cluster.applied(), context.monitor.subscribe());
    let mut known = Vec::new();
    loop {
        tokio::select! {
            _ = changes.changed() => {}
            received = applied.recv() => match received {
                Ok(Applied::Command { touched, .. }) if touched.iter().all(|it| matches!(it, Touched::Ike(_) | Touched::Request(_) | Touched::Blocks(_))) => continue,
                Err(RecvError::Closed) => return,
                _ => {}
            }
        }
        let current = list(&context.cluster.state(), &context.monitor);
        if current != known {
            known = current;
            for mailbox in Segment::all().filter_map(|segment| mailboxes.get(segment)) {
                mailbox.send(Message::AddressesChanged).await;
            }
        }
    }
}

/// Registers the handler that deletes the stranded IKE SAs at the deadline of a drain.
pub fn register_handler(context: &NodeContext, mailboxes: Mailboxes) {
    let cluster = context.cluster.clone();
    context.rpc.register(method::CLOSE_STRANDED, move |_, request: CloseStrandedRequest| {
        let (state, mailboxes) = (cluster.state(), mailboxes.clone());
        let stranded = state.records().filter(|record| is_stranded(&state, NodeId(request.node), record));
        let spis: Vec<Spi> = stranded.map(|record| record.spi).collect();
        async move {
            for spi in spis {
                if let Some(mailbox) = mailboxes.get(spi.segment()) {
                    mailbox.send(Message::Command(SaCommand::Terminate(spi), None)).await;
                }
            }
            CloseStrandedResponse {}
        }
    });
}
