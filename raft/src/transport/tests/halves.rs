//! A change of the votes is two entries: old and new voters together, then the new ones alone. Whoever leads dies between
//! the two, at a join, a leave and a removal, and whoever leads next brings it to its end.
//!
//! ```text
//!   Unheard   the first half is in the log of the leader only: its successor knows nothing of it, and begins anew
//!   Heard     all others have it, and the leader does not know that: its successor finishes it
//! ```
//!
//! Here nodes join as they really do, since Raft's votes follow the replicated members (`votes`).

use std::sync::{Mutex, OnceLock};

use ipsec::types::Incarnation;
use tokio::sync::watch;

use super::super::{BoxFuture, Lane, Link, LinkError, Reply, Request};
use super::*;
use crate::cluster::bootstrap::Admission;
use crate::join::{self, Applicant, Door, JoinToken};
use crate::state::{CreateToken, Effect, Refusal, Start, Suffrage};
use crate::store::snapshot::SnapshotFile;
use crate::store::{Entry, Payload, Vote};
use crate::types::ProposeError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Death {
    Unheard,
    Heard,
}

/// Lies in wait for the next leader that begins to change the votes, whoever that is.
#[derive(Default)]
struct Trap {
    set: Mutex<Option<Set>>,
    victim: watch::Sender<Option<u64>>,
}

struct Set {
    death: Death,
    /// Of the log: a newcomer is told of earlier changes, too.
    end: u64,
    living: BTreeSet<u64>,
    /// Who leads, as it seems, and who has not heard of the change from it yet.
    hunted: Option<(u64, BTreeSet<u64>)>,
}

impl Trap {
    fn set(&self, death: Death, end: u64, living: BTreeSet<u64>) {
        self.victim.send_replace(None);
        *self.set.lock().unwrap() = Some(Set { death, end, living, hunted: None });
    }

    async fn victim(&self) -> u64 {
        eventually("the death of a leader", || self.victim.borrow().is_some()).await;
        self.victim.borrow().unwrap()
    }

    /// How a node that sends the first half of a change is to die. On a slow machine another one may take the lead before
    /// it has: then that one is hunted.
    fn spot(&self, node: u64, request: &Request) -> Option<Death> {
        let mut set = self.set.lock().unwrap();
        let Set { death, end, living, hunted } = set.as_mut()?;
        if first_half(request).is_none_or(|index| index <= *end) {
            return None;
        }
        if hunted.as_ref().is_none_or(|(hunted, _)| *hunted != node) {
            let others = living.iter().copied().filter(|other| *other != node);
            *hunted = Some((node, others.collect()));
        }
        Some(*death)
    }

    /// True when that was the last one who was to hear of it.
    fn heard(&self, from: u64, by: u64) -> bool {
        let mut set = self.set.lock().unwrap();
        let hunted = set.as_mut().and_then(|set| set.hunted.as_mut());
        hunted.is_some_and(|(node, left)| *node == from && left.remove(&by) && left.is_empty())
    }
}

/// The links of one node, until it is caught.
#[derive(Clone)]
struct Port {
    links: TlsLinks,
    trap: Arc<Trap>,
    node: Arc<OnceLock<u64>>,
    credentials: Arc<OnceLock<Credentials>>,
}

struct Strand {
    port: Port,
    wire: Arc<dyn Link>,
    from: u64,
    to: u64,
}

impl Port {
    /// Like the death of its process, for the others.
    fn die(&self, node: u64) {
        *self.trap.set.lock().unwrap() = None;
        self.links.detach();
        self.trap.victim.send_replace(Some(node));
    }
}

impl Links for Port {
    fn link(&self, to: NodeId, peer: &Peer, lane: Lane) -> Option<Arc<dyn Link>> {
        let wire = self.links.link(to, peer, lane)?;
        let from = *self.node.get()?;
        Some(Arc::new(Strand { port: self.clone(), wire, from, to: to.0 }))
    }

    fn identify(&self, credentials: &Credentials) -> Result<(), pki::PkiError> {
        self.credentials.get_or_init(|| credentials.clone());
        self.links.identify(credentials)
    }

    fn attach(&self, attachment: Attachment) {
        self.node.get_or_init(|| attachment.node.0);
        self.links.attach(attachment);
    }

    fn detach(&self) {
        self.links.detach();
    }
}

/// The index of the last entry with old and new voters together.
fn first_half(request: &Request) -> Option<u64> {
    let Request::Append(append) = request else { return None };
    let is_joint =
        |entry: &&Entry| matches!(&entry.payload, Payload::Members(members) if members.voters.len() == 2);
    append.entries.iter().rfind(is_joint).map(|entry| entry.id.index)
}

impl Link for Strand {
    fn call(&self, request: Request, within: Duration) -> BoxFuture<'_, Result<Reply, LinkError>> {
        Box::pin(async move {
            let death = self.port.trap.spot(self.from, &request);
            let dead = || Err(LinkError::Failed("it is dead".into()));
            match death {
                None => self.wire.call(request, within).await,
                Some(Death::Unheard) => {
                    self.port.die(self.from);
                    dead()
                }
                Some(Death::Heard) => {
                    let told = self.wire.call(request, within).await;
                    if told.is_ok() && self.port.trap.heard(self.from, self.to) {
                        self.port.die(self.from);
                    }
                    // That they have it is never known here.
                    dead()
                }
            }
        })
    }

    fn send_snapshot(&self, vote: Vote, snapshot: SnapshotFile) -> BoxFuture<'_, Result<Vote, LinkError>> {
        self.wire.send_snapshot(vote, snapshot)
    }
}

struct Member {
    cluster: Cluster,
    port: Port,
    _dir: tempfile::TempDir,
}

/// A founder and who has joined, by their ids. Each makes Raft's votes follow the members while it leads.
struct Group {
    members: BTreeMap<u64, Member>,
    dead: BTreeSet<u64>,
    trap: Arc<Trap>,
    token: JoinToken,
}

impl Group {
    async fn start(count: u64) -> Group {
        let (trap, dir) = (Arc::new(Trap::default()), tempfile::tempdir().unwrap());
        let (port, vacant) = open(&trap, &dir).await;
        let founder = vacant.init("group", me("n1", &port), Millis(1)).await.unwrap();
        let token = JoinToken::generate(founder.authority());
        let (id, proof, at, expires_at) = (token.id, token.proof(), Millis(1), Millis(u64::MAX));
        let create = CreateToken { id, proof, role: Suffrage::Voter, uses: 99, expires_at, at };
        founder.propose(Command::CreateToken(create)).await.unwrap();
        let mut group = Group { members: BTreeMap::new(), dead: BTreeSet::new(), trap, token };
        group.take(founder, port, dir);
        for number in 2..=count {
            group.join(&format!("n{number}")).await;
            group.votes(number as usize).await;
        }
        group
    }

    fn take(&mut self, cluster: Cluster, port: Port, dir: tempfile::TempDir) {
        tokio::spawn(cluster.follow_members());
        let weak = cluster.downgrade();
        port.links.on_join(Arc::new(Door::new(port.links.peers(), move || weak.upgrade(), || Millis(2))));
        self.members.insert(cluster.node().0, Member { cluster, port, _dir: dir });
    }

    /// A new node joins by one that does not lead; with what it can ask again.
    async fn join(&mut self, name: &str) -> (pki::NodeKey, Admission) {
        let dir = tempfile::tempdir().unwrap();
        let (port, vacant) = open(&self.trap, &dir).await;
        let key = vacant.joining_key(&self.token.authority).unwrap();
        let admission = self.ask(&me(name, &port), &key).await;
        let cluster = vacant.join(admission.clone()).await.unwrap();
        let NewMember { address, software, speaks, .. } = me(name, &port);
        let start =
            Start { incarnation: Incarnation(admission.node.0), address, software, speaks, at: Millis(2) };
        let incarnate = Command::Incarnate { node: admission.node, expected: Incarnation(0), start };
        self.propose(incarnate).await.unwrap();
        self.take(cluster, port, dir);
        (key, admission)
    }

    async fn ask(&self, me: &NewMember, key: &pki::NodeKey) -> Admission {
        let applicant = Applicant { me, key, token: &self.token };
        let begun = Instant::now();
        loop {
            let host =
                self.living().last().map(|node| self.members[node].port.links.address().to_string()).unwrap();
            match join::ask(&host, &applicant, WITHIN).await {
                Ok(admission) => return admission,
                Err(error) => assert!(error.is_passing() && begun.elapsed() < WITHIN, "{error}"),
            }
        }
    }

    fn living(&self) -> impl DoubleEndedIterator<Item = &u64> {
        // The last one may be dead before the test has waited for that.
        let victim = *self.trap.victim.borrow();
        self.members.keys().filter(move |node| !self.dead.contains(node) && Some(**node) != victim)
    }

    /// Proposed by one that lives, again and again until something is known of it. Those that go are the last ones here:
    /// whoever leads cuts them off before it could answer them.
    async fn propose(&self, command: Command) -> Result<Effect, Refusal> {
        let begun = Instant::now();
        loop {
            let cluster = &self.members[self.living().next().unwrap()].cluster;
            match cluster.propose(command.clone()).await {
                Ok(committed) => return Ok(committed.effect),
                Err(ProposeError::Refused(refusal)) => return Err(refusal),
                Err(ProposeError::NotLeader(_) | ProposeError::Unknown) if begun.elapsed() < WITHIN => {}
                Err(error) => panic!("{error}: {command:?}"),
            }
        }
    }

    /// Until all that live go by one set of so many voters.
    async fn votes(&self, count: usize) -> BTreeSet<NodeId> {
        let mut seen = BTreeSet::new();
        eventually("votes that are changed wholly", || {
            let status = |node: &u64| self.members[node].cluster.status();
            seen = self.living().map(|node| status(node).voter_sets).collect();
            let led = self.living().any(|node| status(node).role == Role::Leader);
            led && seen.len() == 1
                && seen.first().is_some_and(|sets| sets.len() == 1 && sets[0].len() == count)
        })
        .await;
        seen.pop_first().and_then(|mut sets| sets.pop()).unwrap()
    }

    /// Whoever begins to change the votes dies of it, when it is to.
    fn lie_in_wait(&self, death: Death) {
        let ends = self.living().map(|node| self.members[node].cluster.status().last_log);
        self.trap.set(death, ends.flatten().max().unwrap(), self.living().copied().collect());
    }

    async fn leader_dies(&mut self) {
        let victim = self.trap.victim().await;
        self.dead.insert(victim);
    }

    /// The dead come back, and agree with the others.
    async fn return_of_the_dead(&mut self, voters: &BTreeSet<NodeId>) {
        self.trap.victim.send_replace(None);
        for node in std::mem::take(&mut self.dead) {
            let Member { cluster, port: Port { links, credentials, .. }, .. } = &self.members[&node];
            links.identify(credentials.get().unwrap()).unwrap();
            let Identity { cluster: id, node, .. } = *cluster.identity();
            links.attach(Attachment { id, node, roll: cluster.roll(), cluster: cluster.handler() });
        }
        assert_eq!(&self.votes(voters.len()).await, voters);
        let states = || self.living().map(|node| self.members[node].cluster.state());
        eventually("equal progress", || {
            states().map(|state| state.applied()).collect::<BTreeSet<_>>().len() == 1
        })
        .await;
        // I10
        let digests: BTreeMap<_, _> = states().map(|state| (state.applied(), state.digest())).collect();
        assert!(states().all(|state| digests.get(&state.applied()).is_none_or(|it| *it == state.digest())));
    }

    async fn stop(self) {
        for member in self.members.into_values() {
            member.cluster.shutdown().await;
        }
    }
}

async fn open(trap: &Arc<Trap>, dir: &tempfile::TempDir) -> (Port, crate::Vacant) {
    let links = TlsLinks::bind(loopback(), &timing::CI).await.unwrap();
    let port = Port { links, trap: trap.clone(), node: Arc::default(), credentials: Arc::default() };
    let options = Options {
        data_dir: dir.path().to_owned(),
        storage_key_file: None,
        mark_dir: None,
        engine: Default::default(),
        timing: timing::CI,
        links: Arc::new(port.clone()),
    };
    let Opened::Vacant(vacant) = Cluster::open(options).await.unwrap() else { panic!("a vacant one") };
    (port, vacant)
}

fn me(name: &str, port: &Port) -> NewMember {
    let address = port.links.address().to_string();
    NewMember { name: name.into(), address, software: "test".into(), speaks: speaks() }
}

#[test]
fn a_join_is_finished_by_the_next_leader() {
    run(async {
        let mut group = Group::start(3).await;
        for (count, death) in [(4, Death::Unheard), (5, Death::Heard)] {
            let name = format!("n{count}");
            group.lie_in_wait(death);
            let (key, admission) = group.join(&name).await;
            group.leader_dies().await;
            let voters = group.votes(count).await;
            assert!(voters.contains(&admission.node), "{death:?}");
            // The command again: it is the same member.
            let me = NewMember {
                name,
                address: admission.me.address.clone(),
                software: "test".into(),
                speaks: speaks(),
            };
            assert_eq!(group.ask(&me, &key).await.node, admission.node, "{death:?}");
            group.return_of_the_dead(&voters).await;
        }
        group.stop().await;
    });
}

#[test]
fn a_removal_and_a_leave_are_finished_by_the_next_leader() {
    run(async {
        let mut group = Group::start(5).await;
        // `members remove` of one that is gone for good.
        let gone = *group.living().last().unwrap();
        group.members[&gone].port.links.detach();
        group.dead.insert(gone);
        group.lie_in_wait(Death::Heard);
        let remove = |node| Command::RemoveMember { node: NodeId(node) };
        // The answer may die with the leader.
        let _ = group.propose(remove(gone)).await;
        group.leader_dies().await;
        let voters = group.votes(4).await;
        assert!(!voters.contains(&NodeId(gone)));
        assert_eq!(group.propose(remove(gone)).await, Err(Refusal::UnknownNode), "the command again");
        group.dead.remove(&gone);
        group.members.remove(&gone).unwrap().cluster.shutdown().await;
        group.return_of_the_dead(&voters).await;

        // `leave`: the vote goes first, then the membership, which is one entry.
        let leaves = *group.living().last().unwrap();
        let resign = Command::SetSuffrage { node: NodeId(leaves), suffrage: Suffrage::Learner };
        group.lie_in_wait(Death::Unheard);
        let _ = group.propose(resign.clone()).await;
        group.leader_dies().await;
        let voters = group.votes(3).await;
        assert!(!voters.contains(&NodeId(leaves)));
        assert_eq!(group.propose(resign).await, Ok(Effect::Unchanged), "the command again");
        group.return_of_the_dead(&voters).await;
        assert_eq!(group.propose(remove(leaves)).await, Ok(Effect::Done));
        group.stop().await;
    });
}
