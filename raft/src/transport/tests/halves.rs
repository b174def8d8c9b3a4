//! A change of voters takes two entries: the joint configuration, then the new one. These tests crash the leader
//! between the two during a join, a leave and a removal, and check that the next leader completes the change.
//!
//! ```text
//!   Unreplicated   only the leader has the joint entry: its successor restarts the change
//!   Replicated     all others have it, but the leader saw no acknowledgement: its successor completes the change
//! ```
//!
//! Nodes use the real join protocol here, because Raft's voters follow the replicated members (`cluster::membership`).

use std::sync::OnceLock;

use ipsec::types::Incarnation;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::super::{BoxFuture, Lane, Link, LinkError, Reply, Request};
use super::*;
use crate::cluster::bootstrap::Admission;
use crate::join::{self, Applicant, JoinServer, JoinToken};
use crate::state::{CreateToken, Effect, ProcessStart, Refusal, Suffrage};
use crate::store::snapshot::SnapshotFile;
use crate::store::{Entry, Payload, Vote};
use crate::types::ProposeError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashPoint {
    Unreplicated,
    Replicated,
}

/// Crashes the next leader that starts a change of voters.
#[derive(Default)]
struct Trap {
    set: Mutex<Option<Armed>>,
    victim: watch::Sender<Option<u64>>,
}

struct Armed {
    crash_point: CrashPoint,
    /// The end of the log when the trap was armed. Earlier changes, which a joining node also receives, are ignored.
    end: u64,
    living: BTreeSet<u64>,
    /// The apparent leader, and the nodes that have not yet received the change from it.
    target: Option<(u64, BTreeSet<u64>)>,
}

impl Trap {
    fn arm(&self, crash_point: CrashPoint, end: u64, living: BTreeSet<u64>) {
        self.victim.send_replace(None);
        *self.set.lock() = Some(Armed { crash_point, end, living, target: None });
    }

    async fn victim(&self) -> u64 {
        eventually("a leader crashes", || self.victim.borrow().is_some()).await;
        self.victim.borrow().unwrap()
    }

    /// Returns the crash point if `request` carries a new joint entry. On a slow machine, leadership may change before
    /// the crash; the new leader then becomes the target.
    fn intercept(&self, node: u64, request: &Request) -> Option<CrashPoint> {
        let mut set = self.set.lock();
        let Armed { crash_point, end, living, target } = set.as_mut()?;
        if joint_entry_index(request).is_none_or(|index| index <= *end) {
            return None;
        }
        if target.as_ref().is_none_or(|(target, _)| *target != node) {
            let others = living.iter().copied().filter(|other| *other != node);
            *target = Some((node, others.collect()));
        }
        Some(*crash_point)
    }

    /// Records that `by` received the joint entry from `from`, and returns whether it was the last node to do so.
    fn record_receipt(&self, from: u64, by: u64) -> bool {
        let mut set = self.set.lock();
        let target = set.as_mut().and_then(|set| set.target.as_mut());
        target.is_some_and(|(node, left)| *node == from && left.remove(&by) && left.is_empty())
    }
}

/// The links of one node, which the trap can shut down.
#[derive(Clone)]
struct TrappedLinks {
    links: TlsLinks,
    trap: Arc<Trap>,
    node: Arc<OnceLock<u64>>,
    credentials: Arc<OnceLock<Credentials>>,
}

struct TrappedLink {
    port: TrappedLinks,
    wire: Arc<dyn Link>,
    from: u64,
    to: u64,
}

impl TrappedLinks {
    /// Closes all links, which looks like a process exit to the peers.
    fn crash(&self, node: u64) {
        *self.trap.set.lock() = None;
        self.links.detach();
        self.trap.victim.send_replace(Some(node));
    }
}

impl Links for TrappedLinks {
    fn link(&self, to: NodeId, peer: &Peer, lane: Lane) -> Option<Arc<dyn Link>> {
        let wire = self.links.link(to, peer, lane)?;
        let from = *self.node.get()?;
        Some(Arc::new(TrappedLink { port: self.clone(), wire, from, to: to.0 }))
    }

    fn set_credentials(&self, credentials: &Credentials, trust: &Trust) -> Result<(), pki::PkiError> {
        self.credentials.get_or_init(|| credentials.clone());
        self.links.set_credentials(credentials, trust)
    }

    fn attach(&self, attachment: Attachment) {
        self.node.get_or_init(|| attachment.node.0);
        self.links.attach(attachment);
    }

    fn detach(&self) {
        self.links.detach();
    }
}

/// Returns the index of the last joint configuration entry in `request`.
fn joint_entry_index(request: &Request) -> Option<u64> {
    let Request::Append(append) = request else { return None };
    let is_joint =
        |entry: &&Entry| matches!(&entry.payload, Payload::Members(members) if members.voters.len() == 2);
    append.entries.iter().rfind(is_joint).map(|entry| entry.id.index)
}

impl Link for TrappedLink {
    fn call(&self, request: Request, within: Duration) -> BoxFuture<'_, Result<Reply, LinkError>> {
        Box::pin(async move {
            let crash_point = self.port.trap.intercept(self.from, &request);
            let dead = || Err(LinkError::Failed("the node has crashed".into()));
            match crash_point {
                None => self.wire.call(request, within).await,
                Some(CrashPoint::Unreplicated) => {
                    self.port.crash(self.from);
                    dead()
                }
                Some(CrashPoint::Replicated) => {
                    let sent = self.wire.call(request, within).await;
                    if sent.is_ok() && self.port.trap.record_receipt(self.from, self.to) {
                        self.port.crash(self.from);
                    }
                    // The leader never sees the acknowledgement.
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
    port: TrappedLinks,
    _dir: tempfile::TempDir,
}

/// The founder and the joined nodes, by id. Each reconciles Raft's voters with the members while it leads.
struct Group {
    members: BTreeMap<u64, Member>,
    dead: BTreeSet<u64>,
    trap: Arc<Trap>,
    token: JoinToken,
}

impl Group {
    async fn start(count: u64) -> Group {
        let (trap, dir) = (Arc::new(Trap::default()), tempfile::tempdir().unwrap());
        let (port, uninitialized) = open(&trap, &dir).await;
        let founder = uninitialized.init("group", me("n1", &port), Millis(1)).await.unwrap();
        let token = JoinToken::generate(founder.ca_fingerprint());
        let (id, proof, at, expires_at) = (token.id, token.proof(), Millis(1), Millis(u64::MAX));
        let create = CreateToken { id, proof, role: Suffrage::Voter, uses: 99, expires_at, at };
        founder.propose(Command::CreateToken(create)).await.unwrap();
        let mut group = Group { members: BTreeMap::new(), dead: BTreeSet::new(), trap, token };
        group.add_member(founder, port, dir);
        for number in 2..=count {
            group.join(&format!("n{number}")).await;
            group.await_voters(number as usize).await;
        }
        group
    }

    fn add_member(&mut self, cluster: Cluster, port: TrappedLinks, dir: tempfile::TempDir) {
        tokio::spawn(cluster.follow_members(|_| {}));
        let weak = cluster.downgrade();
        port.links.on_join(Arc::new(JoinServer::new(
            port.links.peers(),
            move || weak.upgrade(),
            || Millis(2),
        )));
        self.members.insert(cluster.node().0, Member { cluster, port, _dir: dir });
    }

    /// Joins a new node through the newest live member. Returns the key and admission needed to repeat the request.
    async fn join(&mut self, name: &str) -> (pki::NodeKey, Admission) {
        let dir = tempfile::tempdir().unwrap();
        let (port, uninitialized) = open(&self.trap, &dir).await;
        let key = uninitialized.joining_key(&self.token.ca_fingerprint).unwrap();
        let admission = self.request_join(&me(name, &port), &key).await;
        let cluster = uninitialized.join(admission.clone()).await.unwrap();
        let NewMember { address, software, max_version, .. } = me(name, &port);
        let start = ProcessStart {
            public: Vec::new(),
            incarnation: Incarnation(admission.node.0),
            address,
            software,
            max_version,
            at: Millis(2),
        };
        let incarnate = Command::Incarnate { node: admission.node, expected: Incarnation(0), start };
        self.propose(incarnate).await.unwrap();
        self.add_member(cluster, port, dir);
        (key, admission)
    }

    async fn request_join(&self, me: &NewMember, key: &pki::NodeKey) -> Admission {
        let applicant = Applicant { me, key, token: &self.token, witness: false };
        let started = Instant::now();
        loop {
            let host =
                self.living().last().map(|node| self.members[node].port.links.address().to_string()).unwrap();
            match join::request_admission(&host, &applicant, TIMEOUT).await {
                Ok(admission) => return admission,
                Err(error) => assert!(error.is_transient() && started.elapsed() < TIMEOUT, "{error}"),
            }
        }
    }

    fn living(&self) -> impl DoubleEndedIterator<Item = &u64> {
        // The latest victim may have crashed before the test has waited for it.
        let victim = *self.trap.victim.borrow();
        self.members.keys().filter(move |node| !self.dead.contains(node) && Some(**node) != victim)
    }

    /// Proposes `command` on the first live node, retrying until the outcome is known. The nodes that leave are always
    /// the last ones, because the leader would disconnect them before it could respond.
    async fn propose(&self, command: Command) -> Result<Effect, Refusal> {
        let started = Instant::now();
        loop {
            let cluster = &self.members[self.living().next().unwrap()].cluster;
            match cluster.propose(command.clone()).await {
                Ok(committed) => return Ok(committed.effect),
                Err(ProposeError::Refused(refusal)) => return Err(refusal),
                Err(ProposeError::NotLeader(_) | ProposeError::Unknown) if started.elapsed() < TIMEOUT => {}
                Err(error) => panic!("{error}: {command:?}"),
            }
        }
    }

    /// Waits until all live nodes agree on a single set of `count` voters, and returns it.
    async fn await_voters(&self, count: usize) -> BTreeSet<NodeId> {
        let mut seen = BTreeSet::new();
        eventually("the voter change is complete", || {
            let status = |node: &u64| self.members[node].cluster.status();
            seen = self.living().map(|node| status(node).voter_sets).collect();
            let led = self.living().any(|node| status(node).role == Role::Leader);
            led && seen.len() == 1
                && seen.first().is_some_and(|sets| sets.len() == 1 && sets[0].len() == count)
        })
        .await;
        seen.pop_first().and_then(|mut sets| sets.pop()).unwrap()
    }

    /// Arms the trap for the next leader that starts a change of voters.
    fn arm_trap(&self, crash_point: CrashPoint) {
        let ends = self.living().map(|node| self.members[node].cluster.status().last_log);
        self.trap.arm(crash_point, ends.flatten().max().unwrap(), self.living().copied().collect());
    }

    async fn await_leader_crash(&mut self) {
        let victim = self.trap.victim().await;
        self.dead.insert(victim);
    }

    /// Reconnects the crashed nodes and checks that they converge with the others.
    async fn revive_crashed(&mut self, voters: &BTreeSet<NodeId>) {
        self.trap.victim.send_replace(None);
        for node in std::mem::take(&mut self.dead) {
            let Member { cluster, port: TrappedLinks { links, credentials, .. }, .. } = &self.members[&node];
            attach(links, cluster, credentials.get().unwrap(), cluster.membership());
        }
        assert_eq!(&self.await_voters(voters.len()).await, voters);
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

async fn open(trap: &Arc<Trap>, dir: &tempfile::TempDir) -> (TrappedLinks, crate::Uninitialized) {
    let links = TlsLinks::bind(loopback(), &timing::CI).await.unwrap();
    let port = TrappedLinks { links, trap: trap.clone(), node: Arc::default(), credentials: Arc::default() };
    let options = Options { links: Arc::new(port.clone()), ..standalone::options(dir.path(), timing::CI) };
    let Opened::Uninitialized(uninitialized) = Cluster::open(options).await.unwrap() else {
        panic!("expected an uninitialized node")
    };
    (port, uninitialized)
}

fn me(name: &str, port: &TrappedLinks) -> NewMember {
    new_member(Peer { name: name.into(), address: port.links.address().to_string() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_is_finished_by_the_next_leader() {
    let mut group = Group::start(3).await;
    for (count, crash_point) in [(4, CrashPoint::Unreplicated), (5, CrashPoint::Replicated)] {
        let name = format!("n{count}");
        group.arm_trap(crash_point);
        let (key, admission) = group.join(&name).await;
        group.await_leader_crash().await;
        let voters = group.await_voters(count).await;
        assert!(voters.contains(&admission.node), "{crash_point:?}");
        // A repeated join returns the same member.
        let me = new_member(Peer { name, ..admission.me.clone() });
        assert_eq!(group.request_join(&me, &key).await.node, admission.node, "{crash_point:?}");
        group.revive_crashed(&voters).await;
    }
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_and_a_leave_are_finished_by_the_next_leader() {
    let mut group = Group::start(5).await;
    // `members remove` of a permanently lost node.
    let gone = *group.living().last().unwrap();
    group.members[&gone].port.links.detach();
    group.dead.insert(gone);
    group.arm_trap(CrashPoint::Replicated);
    let remove = |node| Command::RemoveMember { node: NodeId(node) };
    // The response may be lost when the leader crashes.
    let _ = group.propose(remove(gone)).await;
    group.await_leader_crash().await;
    let voters = group.await_voters(4).await;
    assert!(!voters.contains(&NodeId(gone)));
    assert_eq!(group.propose(remove(gone)).await, Err(Refusal::UnknownNode), "the repeated command");
    group.dead.remove(&gone);
    group.members.remove(&gone).unwrap().cluster.shutdown().await;
    group.revive_crashed(&voters).await;

    // `leave` first demotes the node, then removes it, which takes a single entry.
    let leaves = *group.living().last().unwrap();
    let resign = Command::SetSuffrage { node: NodeId(leaves), suffrage: Suffrage::Learner };
    group.arm_trap(CrashPoint::Unreplicated);
    let _ = group.propose(resign.clone()).await;
    group.await_leader_crash().await;
    let voters = group.await_voters(3).await;
    assert!(!voters.contains(&NodeId(leaves)));
    assert_eq!(group.propose(resign).await, Ok(Effect::Unchanged), "the repeated command");
    group.revive_crashed(&voters).await;
    assert_eq!(group.propose(remove(leaves)).await, Ok(Effect::Done));
    group.stop().await;
}
