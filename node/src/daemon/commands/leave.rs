//! This node leaves its cluster, and is vacant again.
//!
//! ```text
//!   drained, quiet ─> leads no more ─> votes no more ─> removed ─> answered ─> log closed, directory cleared ─> begun anew
//! ```
//!
//! Each step is committed before the next begins, and found done when `leave` is given again: it can be cut off anywhere.
//! The vote goes before the membership, since a learner still hears of the end of it. That the others are enough is asked
//! before the drain, and again before the vote goes.

use std::time::Duration;

use raft::state::{Command, Draining, NodeId, Refusal, Suffrage};
use raft::transport::{LinkState, Peers};
use raft::{Cluster, ProposeError};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::api;
use crate::cluster::drain;
use crate::cluster::propose::{propose, proposed};
use crate::cluster::replication::ReplicationMonitor;
use crate::cluster::rpc::Asks;
use crate::cluster::stats::Wanted;
use crate::config::active::CurrentGateway;
use crate::control::Answer;
use crate::daemon::Daemon;
use crate::daemon::commands::membership::LOSE_QUORUM;
use crate::daemon::commands::status::Overview;
use crate::datapath::Handle;
use crate::error::{Exit, Fault};

/// How often it is looked whether a step is done, or tried again.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// How long links may take to come up or to be refused.
const HEARD_WITHIN: Duration = Duration::from_secs(2);

/// The seat of a node in its cluster: all that it takes to give it up, whoever runs the node.
#[derive(Clone, Debug)]
pub struct Seat {
    pub name: String,
    pub cluster: Cluster,
    pub gateway: CurrentGateway,
    pub worker: Handle,
    pub asks: Asks,
    pub peers: watch::Receiver<Peers>,
    pub replication: ReplicationMonitor,
}

impl Daemon {
    /// Takes this node out of its cluster. Whoever asked is answered, then `begin_anew` is due.
    pub async fn leave_cluster(&self, within: Duration, accept_risk: &[String]) -> Answer<api::Left> {
        match self.cluster() {
            Some(cluster) => self.seat(&cluster).leave(within, accept_risk).await,
            None => Ok(api::Left { node: self.config.name.clone(), cluster: None, voters: 0, spare: 0 }),
        }
    }

    pub fn seat(&self, cluster: &Cluster) -> Seat {
        Seat {
            name: self.config.name.clone(),
            cluster: cluster.clone(),
            gateway: self.gateway.clone(),
            worker: self.worker.clone(),
            asks: self.asks.clone(),
            peers: self.links.peers(),
            replication: self.replication.clone(),
        }
    }
}

impl Seat {
    /// Returns when this node is out of the cluster. What is left to do is to close its log and to clear its directory.
    pub async fn leave(&self, within: Duration, accept_risk: &[String]) -> Answer<api::Left> {
        let deadline = Instant::now() + within;
        let (node, cluster) = (self.name.clone(), &self.cluster);
        let of = Some(cluster.identity().cluster_name.clone());
        self.heard_of_others().await;
        // An earlier `leave` was cut off behind its last step, or `members remove` came first.
        if is_expelled(&self.cluster, &self.peers.borrow()) {
            return Ok(api::Left { node, cluster: of, voters: 0, spare: 0 });
        }
        let (overview, quorum) = self.without(cluster.node()).await;
        check(&node, &overview, &quorum, accept_risk)?;
        drain::drain(cluster, &self.asks, cluster.node(), Draining::UntilUndrain, within).await?;
        // No member any more, it could pass nothing on. A router that goes on spraying must not use up the time for the rest.
        let _ = tokio::time::timeout(within / 4, drain::until_quiet(&self.worker)).await;
        timeout_at(deadline, self.resign(accept_risk)).await.map_err(|_| {
            Fault::timed_out(format!("{node} is drained, and not out of the cluster yet"))
                .why("a step of it is not committed yet")
                .attempt("pontoon status")
                .attempt("pontoon leave   (again: it goes on where it was)")
        })??;
        tracing::info!("left the cluster");
        Ok(api::Left { node, cluster: of, voters: quorum.voters, spare: quorum.spare })
    }

    /// Waits a moment, after a start, until a member has let this node in or has refused it.
    async fn heard_of_others(&self) {
        let deadline = Instant::now() + HEARD_WITHIN;
        let waits = || {
            let peers = self.peers.borrow();
            !peers.values().any(|peer| peer.state == LinkState::Up || peer.says_removed())
        };
        while waits() && Instant::now() < deadline {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// The voters when `node` is none of them. After a start the links come up one by one: that too few of them are up is
    /// believed only when it lasts.
    pub async fn without(&self, node: NodeId) -> (Overview, api::Quorum) {
        let deadline = Instant::now() + HEARD_WITHIN;
        loop {
            let overview = Overview::gather(
                &self.cluster,
                &self.asks,
                &self.gateway,
                &self.replication,
                &Wanted::default(),
            )
            .await;
            let quorum = without(&overview, node);
            if quorum.has_quorum || quorum.voters == 0 || Instant::now() >= deadline {
                return (overview, quorum);
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Returns when this node knows that it is no member any more.
    async fn expelled(&self) {
        while !is_expelled(&self.cluster, &self.peers.borrow()) {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// From a drained node to one that is no member.
    async fn resign(&self, accept_risk: &[String]) -> Result<(), Fault> {
        let (cluster, node) = (&self.cluster, self.cluster.node());
        let (overview, quorum) = self.without(node).await;
        check(&self.name, &overview, &quorum, accept_risk)?;
        drain::hand_over_lead(cluster, &self.asks).await;
        if cluster.state().members().get(node).is_some_and(|it| it.suffrage == Suffrage::Voter) {
            propose(cluster, Command::SetSuffrage { node, suffrage: Suffrage::Learner }).await?;
        }
        while votes(cluster) {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        // Whoever leads may be quicker to cut us off than to tell us.
        while !is_expelled(&self.cluster, &self.peers.borrow()) {
            let told = tokio::select! {
                told = cluster.propose(Command::RemoveMember { node }) => told,
                () = self.expelled() => return Ok(()),
            };
            match told {
                Ok(_) | Err(ProposeError::Refused(Refusal::UnknownNode)) => return Ok(()),
                // Whether it counted, the log or the next try tells.
                Err(ProposeError::Unknown | ProposeError::NotLeader(_)) => {
                    tokio::time::sleep(LOOK_AGAIN).await;
                }
                Err(error) => return Err(proposed(error)),
            }
        }
        Ok(())
    }
}

/// The voters when `node` is none of them, and none of those that are about to go. Only those that replicate count as up.
fn without(overview: &Overview, node: NodeId) -> api::Quorum {
    let stays = |voter: &NodeId| {
        let member = overview.state.members().get(*voter);
        *voter != node && member.is_some_and(|member| member.suffrage == Suffrage::Voter)
    };
    let others = || overview.raft.voters.iter().filter(|voter| stays(voter));
    api::Quorum::of(
        others().count() as u32,
        others().filter(|voter| overview.replicates(**voter)).count() as u32,
    )
}

fn check(node: &str, overview: &Overview, quorum: &api::Quorum, accept_risk: &[String]) -> Result<(), Fault> {
    if overview.nodes().len() == 1 {
        return Err(Fault::new(Exit::Dangerous, format!("refused: {node} is the only member"))
            .why("with the last member the cluster ends, and every tunnel with it")
            .attempt("add another node:  pontoon token create, then pontoon join on it")
            .attempt("to end the cluster: stop the daemon and delete its data directory"));
    }
    if quorum.has_quorum || accept_risk.iter().any(|risk| risk == LOSE_QUORUM) {
        return Ok(());
    }
    let down = overview.nodes().into_iter().find(|other| other.state == api::NodeState::Down);
    let fault = Fault::new(Exit::Dangerous, format!("refused: without {node} no quorum remains"))
        .why(format!("{} of the {} other voters are up and replicate", quorum.up, quorum.voters));
    let fault = match down {
        None if !overview.lagging.is_empty() => {
            fault.attempt("wait until the others have caught up:  pontoon members")
        }
        Some(down) => {
            let name = down.name;
            fault.attempt(format!("bring {name} back, or remove it first:  pontoon members remove {name}"))
        }
        None => fault.attempt("add another node first:  pontoon token create, then pontoon join on it"),
    };
    Err(fault.attempt(format!("pontoon leave --accept-risk {LOSE_QUORUM}")))
}

/// Whether this node's vote may still count, as far as is committed.
fn votes(cluster: &Cluster) -> bool {
    let (node, status) = (cluster.node(), cluster.status());
    let committed = status.committed.is_some_and(|committed| committed >= status.voters_at.index);
    !committed || status.voter_sets.iter().any(|set| set.contains(&node))
}

/// Whether this node knows that it is no member any more: by its own log, or by the word of a member.
pub fn is_expelled(cluster: &Cluster, peers: &Peers) -> bool {
    let state = cluster.state();
    let gone = state.cluster().is_some() && state.members().get(cluster.node()).is_none();
    // A newcomer is in nobody's state yet, its own included, and applies what others had before it was there.
    let was_here = state.applied() >= cluster.node().0;
    // While its vote may count the others may need it.
    if gone && was_here && !votes(cluster) {
        return true;
    }
    let up = peers.values().any(|peer| peer.state == LinkState::Up);
    // Who lags lets this node in still. Without a vote it need not care for that.
    (!up || !votes(cluster)) && peers.values().any(|peer| peer.says_removed())
}
