//! The links of one process: `raft::transport` and the questions of nodes, on the simulated network.
//!
//! Plain values travel instead of octets; what the formats do with them has tests of its own. A call ends with its answer,
//! with its connection, or with the caller's patience, as with the real ones.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use node::cluster::rpc::Carry;
use node::daemon::failover;
use raft::pki::{Credentials, PkiError, Subject};
use raft::state::NodeId;
use raft::store::snapshot::SnapshotFile;
use raft::store::{Peer, Vote};
use raft::transport::{
    AskHandler, Attachment, BoxFuture, Lane, Link, LinkError, LinkState, Links, PeerLink, Peers, Reply,
    Request, Session,
};
use tokio::sync::{oneshot, watch};

use super::network::{Host, Parcel, Shared};

/// What is asked of another node.
pub enum Question {
    Raft(Request),
    Snapshot(Vote, SnapshotFile),
    Node(Vec<u8>),
}

/// `Err`: it was refused there, with the reason.
pub enum Answer {
    Raft(Result<Reply, String>),
    Snapshot(Result<Vote, String>),
    Node(Vec<u8>),
}

#[derive(Clone)]
pub struct Lines(Arc<Inner>);

struct Inner {
    here: Host,
    network: Shared,
    calls: Mutex<Calls>,
    peers: watch::Sender<Peers>,
    /// What this process shows to others.
    subject: OnceLock<Subject>,
    attachment: Mutex<Option<Attachment>>,
    asks: OnceLock<AskHandler>,
}

#[derive(Default)]
struct Calls {
    last: u64,
    waiting: BTreeMap<u64, (Host, oneshot::Sender<Answer>)>,
}

struct Wire {
    lines: Lines,
    to: Host,
}

impl Lines {
    /// `process` tells the calls of this process from those of the one before it.
    pub fn new(here: Host, process: u64, network: Shared) -> Lines {
        let calls = Mutex::new(Calls { last: process << 32, waiting: BTreeMap::new() });
        let (peers, subject) = (watch::Sender::default(), OnceLock::new());
        let (attachment, asks) = (Mutex::default(), OnceLock::new());
        Lines(Arc::new(Inner { here, network, calls, peers, subject, attachment, asks }))
    }

    /// Who answers what nodes ask each other.
    pub fn on_ask(&self, handler: AskHandler) {
        // Set once, right after the start.
        let _ = self.0.asks.set(handler);
    }

    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.0.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn ask(&self, to: Host, question: Question, within: Duration) -> Result<Answer, LinkError> {
        let answer = {
            let mut network = self.0.network.lock();
            let node = network.nodes[self.0.here].filter(|_| network.is_up(self.0.here, to));
            let Some(node) = node else { return Err(LinkError::Unreachable("no connection".into())) };
            let (sender, answer) = oneshot::channel();
            let mut calls = self.calls();
            calls.last += 1;
            let (from, call) = (self.0.here, calls.last);
            calls.waiting.insert(call, (to, sender));
            network.message(from, to, to, Parcel::Question { from, node, call, question });
            answer
        };
        match tokio::time::timeout(within, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(LinkError::Failed("the connection has ended".into())),
            Err(_) => Err(LinkError::TimedOut),
        }
    }

    /// A question has come in. In the context of this process's runtime.
    pub fn asked(&self, from: Host, node: NodeId, call: u64, question: Question) {
        let lines = self.clone();
        let cluster = self.attachment().as_ref().and_then(|attachment| attachment.cluster.upgrade());
        tokio::spawn(async move {
            let none = || "this node is no member".to_owned();
            let answer = match question {
                Question::Raft(request) => Answer::Raft(match cluster {
                    Some(cluster) => cluster.serve(request).await,
                    None => Err(none()),
                }),
                Question::Snapshot(vote, file) => Answer::Snapshot(match cluster {
                    Some(cluster) => cluster.install_snapshot(vote, file).await,
                    None => Err(none()),
                }),
                Question::Node(octets) => {
                    drop(cluster);
                    let asks = lines.0.asks.get().cloned();
                    let Some(asks) = asks else { return };
                    Answer::Node(asks(node, octets).await)
                }
            };
            let here = lines.0.here;
            lines.0.network.lock().message(from, here, from, Parcel::Answer { call, answer });
        });
    }

    pub fn answered(&self, call: u64, answer: Answer) {
        if let Some((_, waiting)) = self.calls().waiting.remove(&call) {
            // Who has lost patience needs no answer.
            let _ = waiting.send(answer);
        }
    }

    /// A connection has begun or ended, and with it all that waits for an answer on it. Where a node has taken the place
    /// of a dead one, two are looked for at one address, and one of them answers.
    pub fn changed(&self, to: Host, state: LinkState, why: Option<Arc<str>>) {
        if state != LinkState::Up {
            self.calls().waiting.retain(|_, (host, _)| *host != to);
        }
        let (answers, address) = {
            let network = self.0.network.lock();
            (network.nodes[to], network.addresses[to].to_string())
        };
        self.0.peers.send_modify(|peers| {
            for (node, link) in Arc::make_mut(peers).iter_mut().filter(|(_, link)| link.address == address) {
                let is_another = state == LinkState::Up && answers != Some(*node);
                let state = if is_another { LinkState::Down } else { state };
                if link.state != state {
                    (link.state, link.since) = (state, Instant::now());
                }
                link.why.clone_from(&why);
            }
        });
    }

    /// Who has become a member is looked for from now on, and who is none any more is not.
    pub fn follow_roll(&self) {
        let mut attachment = self.attachment();
        let Some(Attachment { node: me, roll, .. }) = attachment.as_mut() else { return };
        if !roll.has_changed().unwrap_or(false) {
            return;
        }
        let (me, roll) = (*me, roll.borrow_and_update().clone());
        self.0.peers.send_modify(|peers| {
            let peers = Arc::make_mut(peers);
            peers.retain(|node, _| roll.contains_key(node));
            for (node, peer) in roll.iter().filter(|(node, _)| **node != me) {
                if let Entry::Vacant(place) = peers.entry(*node) {
                    let (state, since) = (LinkState::Down, Instant::now());
                    place.insert(PeerLink { state, since, address: peer.address.clone(), why: None });
                }
            }
        });
    }

    fn attachment(&self) -> MutexGuard<'_, Option<Attachment>> {
        self.0.attachment.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Links for Lines {
    fn link(&self, node: NodeId, peer: &Peer, _: Lane) -> Option<Arc<dyn Link>> {
        let network = self.0.network.lock();
        let to = network.host_at(&peer.address)?;
        let is_there = network.nodes[to] == Some(node) && network.is_up(self.0.here, to);
        is_there.then(|| Arc::new(Wire { lines: self.clone(), to }) as Arc<dyn Link>)
    }

    fn identify(&self, credentials: &Credentials) -> Result<(), PkiError> {
        // Once a process: who has left begins anew.
        let _ = self.0.subject.set(credentials.subject()?);
        Ok(())
    }

    fn attach(&self, mut attachment: Attachment) {
        let subject = *self.0.subject.get().expect("a member has shown what it is");
        self.0.network.lock().attach(self.0.here, subject, attachment.clone());
        attachment.roll.mark_changed();
        *self.attachment() = Some(attachment);
    }

    fn detach(&self) {
        self.0.network.lock().detach(self.0.here);
        self.attachment().take();
    }
}

impl Link for Wire {
    fn call(&self, request: Request, within: Duration) -> BoxFuture<'_, Result<Reply, LinkError>> {
        Box::pin(async move {
            match self.lines.ask(self.to, Question::Raft(request), within).await? {
                Answer::Raft(reply) => reply.map_err(LinkError::Failed),
                _ => Err(LinkError::Failed("the answer is to another question".into())),
            }
        })
    }

    fn send_snapshot(&self, vote: Vote, snapshot: SnapshotFile) -> BoxFuture<'_, Result<Vote, LinkError>> {
        Box::pin(async move {
            let within = Duration::from_secs(60);
            match self.lines.ask(self.to, Question::Snapshot(vote, snapshot), within).await? {
                Answer::Snapshot(vote) => vote.map_err(LinkError::Failed),
                _ => Err(LinkError::Failed("the answer is to another question".into())),
            }
        })
    }
}

impl Carry for Lines {
    fn carry(
        &self,
        to: NodeId,
        question: Vec<u8>,
        within: Duration,
    ) -> BoxFuture<'_, Result<Vec<u8>, LinkError>> {
        Box::pin(async move {
            let host = self.0.network.lock().nodes.iter().position(|node| *node == Some(to));
            let unknown = || LinkError::Unreachable(format!("no link to node {to}"));
            match self.ask(host.ok_or_else(unknown)?, Question::Node(question), within).await? {
                Answer::Node(octets) => Ok(octets),
                _ => Err(LinkError::Failed("the answer is to another question".into())),
            }
        })
    }
}

impl failover::Lines for Lines {
    fn peers(&self) -> watch::Receiver<Peers> {
        self.0.peers.subscribe()
    }

    fn session_to(&self, node: NodeId) -> Option<Arc<Session>> {
        self.0.network.lock().session_to(self.0.here, node)
    }

    fn session(&self, id: u64) -> Option<Arc<Session>> {
        self.0.network.lock().session(self.0.here, id)
    }
}
