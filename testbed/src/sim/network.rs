//! The network of a simulation: what is on its way, how good each way is, and who is connected with whom.
//!
//! ```text
//!   datagrams    lost, late, twice, out of order, as the way is          probes, relayed packets, the clients'
//!   messages     in order, late where something is lost; held where      Raft, questions
//!                the way is cut, and gone when the connection is given up
//! ```
//!
//! Everything takes a step at least, so that what one machine does cannot change what another does in the same one.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crypto::Secret;
use raft::pki::Subject;
use raft::state::NodeId;
use raft::transport::{Attachment, LinkState, Session};

use super::links::{Answer, Question};
use super::profile::stretched;
use super::rng::Dice;

/// A machine, by its place.
pub type Host = usize;

/// Silence after which a connection is given up: what `raft::transport` takes for its urgent lane.
const DEAD_AFTER_MS: u64 = 500;

/// How long until a connection that failed is tried again.
const REDIAL_MS: u64 = 20;

/// The same where the other end does not want it: that does not change by itself soon.
const REDIAL_UNWANTED_MS: u64 = 500;

/// How often it is looked whether both ends of a connection are members still.
const EXAMINE_MS: u64 = 5;

/// What a lost segment of a connection costs: the least retransmission timeout of Linux.
const RETRANSMIT_MS: u64 = 200;

/// Datagrams that wait for a process that does not read them.
const BUFFER_MAX: usize = 2_000;

/// How good a way is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    pub severed: bool,
    pub loss_per_mille: u64,
    pub twice_per_mille: u64,
    pub delay_ms: (u64, u64),
}

impl Way {
    pub const GOOD: Way = Way { severed: false, loss_per_mille: 0, twice_per_mille: 0, delay_ms: (1, 1) };
}

/// How a machine is, seen from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    Runs,
    /// Its kernel answers, its process does not.
    Stopped,
    /// Its kernel says that nobody listens.
    NoProcess,
    Off,
}

/// What arrives at a machine.
pub enum Parcel {
    /// Between nodes, at the port of `advertise`.
    Frame {
        from: SocketAddr,
        octets: Vec<u8>,
    },
    /// At the service address.
    Outer {
        port: u16,
        from: SocketAddr,
        octets: Vec<u8>,
    },
    /// From the protected network.
    Inner {
        octets: Vec<u8>,
    },
    Question {
        from: Host,
        node: NodeId,
        call: u64,
        question: Question,
    },
    Answer {
        call: u64,
        answer: Answer,
    },
    /// A connection that was dialled from here is in another state.
    Line {
        to: Host,
        state: LinkState,
        why: Option<Arc<str>>,
    },
}

/// The connection that one machine has dialled to another.
struct Line {
    state: LinkState,
    session: Option<Arc<Session>>,
    silent_since: Option<u64>,
    redial_at: u64,
    /// Nothing overtakes on a connection.
    busy_until: u64,
    held: VecDeque<(Host, Parcel)>,
}

pub struct Network {
    pub now: u64,
    pub lives: Vec<Life>,
    /// Which node a machine is, while its process is a member.
    pub nodes: Vec<Option<NodeId>>,
    members: Vec<Option<(Subject, Attachment)>>,
    pub ways: Vec<Vec<Way>>,
    pub addresses: Vec<SocketAddr>,
    /// Datagrams between nodes that the judge has not seen yet.
    pub tapped: Vec<Vec<u8>>,
    lines: Vec<Vec<Line>>,
    inboxes: Vec<BTreeMap<(u64, u64), Parcel>>,
    sessions: BTreeMap<u64, (Host, Arc<Session>)>,
    dice: Dice,
    sent: u64,
}

/// Nodes reach it from their tasks. One thread: nobody ever waits for the lock.
#[derive(Clone)]
pub struct Shared(Arc<Mutex<Network>>);

impl Shared {
    pub fn new(seed: u64, addresses: Vec<SocketAddr>) -> Shared {
        let hosts = addresses.len();
        let line = || Line {
            state: LinkState::Down,
            session: None,
            silent_since: None,
            redial_at: 0,
            busy_until: 0,
            held: VecDeque::new(),
        };
        Shared(Arc::new(Mutex::new(Network {
            now: 0,
            lives: vec![Life::Off; hosts],
            nodes: vec![None; hosts],
            members: vec![None; hosts],
            ways: vec![vec![Way::GOOD; hosts]; hosts],
            addresses,
            lines: (0..hosts).map(|_| (0..hosts).map(|_| line()).collect()).collect(),
            inboxes: (0..hosts).map(|_| BTreeMap::new()).collect(),
            sessions: BTreeMap::new(),
            dice: Dice::of(seed, "network"),
            sent: 0,
            tapped: Vec::new(),
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, Network> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Network {
    pub fn host_at(&self, address: &str) -> Option<Host> {
        let address: SocketAddr = address.parse().ok()?;
        self.addresses.iter().position(|known| *known == address)
    }

    /// All ways between machines are as at first.
    pub fn heal(&mut self) {
        self.ways.iter_mut().flatten().for_each(|way| *way = Way::GOOD);
    }

    /// All nodes run, and each hears all others.
    pub fn is_whole(&self) -> bool {
        self.lives.iter().all(|life| *life == Life::Runs)
            && self.nodes.iter().all(Option::is_some)
            && self.ways.iter().flatten().all(|way| *way == Way::GOOD)
    }

    /// Whether `from` has a connection to `to`, without loss or delay.
    pub fn is_good(&self, from: Host, to: Host) -> bool {
        self.is_up(from, to) && self.ways[from][to] == Way::GOOD
    }

    /// Where a process is, heard or not: it knows what was never written down.
    pub fn processes(&self) -> Vec<bool> {
        self.lives.iter().map(|life| matches!(life, Life::Runs | Life::Stopped)).collect()
    }

    pub fn sever(&mut self, from: Host, to: Host) {
        self.ways[from][to].severed = true;
    }

    /// The process of `host` is a member from now on, and shows `subject` to the others.
    pub fn attach(&mut self, host: Host, subject: Subject, attachment: Attachment) {
        self.nodes[host] = Some(subject.node);
        self.members[host] = Some((subject, attachment));
    }

    /// It is none any more, or gone: so are its connections.
    pub fn detach(&mut self, host: Host) {
        (self.nodes[host], self.members[host]) = (None, None);
    }

    /// A datagram of a node.
    pub fn frame(&mut self, from: Host, to: SocketAddr, octets: Vec<u8>) {
        let Some(host) = self.addresses.iter().position(|address| *address == to) else { return };
        let (way, from) = (self.ways[from][host], self.addresses[from]);
        self.datagram(way, host, || Parcel::Frame { from, octets: octets.clone() });
        self.tapped.push(octets);
    }

    /// Whether its process runs, and no way leads to it.
    pub fn is_deaf(&self, host: Host) -> bool {
        let mut others = self.ways.iter().enumerate().filter(|(from, _)| *from != host);
        self.lives[host] == Life::Runs && others.all(|(_, ways)| ways[host].severed)
    }

    /// Sends a datagram over a way, as often as that is so good to pass it on.
    pub fn datagram(&mut self, way: Way, to: Host, parcel: impl Fn() -> Parcel) {
        let copies = 1 + u64::from(self.dice.chance(way.twice_per_mille));
        for _ in 0..copies {
            let lost = way.severed || self.dice.chance(way.loss_per_mille);
            if !lost && self.inboxes[to].len() < BUFFER_MAX {
                let due = self.now + self.dice.between(way.delay_ms.0, way.delay_ms.1).max(1);
                self.put(due, to, parcel());
            }
        }
    }

    /// A message on the connection that `dialler` has to `accepter`, in one direction or the other.
    pub fn message(&mut self, dialler: Host, accepter: Host, to: Host, parcel: Parcel) {
        let from = if to == dialler { accepter } else { dialler };
        let way = self.ways[from][to];
        if way.severed {
            self.lines[dialler][accepter].held.push_back((to, parcel));
            return;
        }
        let repeated = u64::from(self.dice.chance(way.loss_per_mille)) * RETRANSMIT_MS;
        let due = self.now + self.dice.between(way.delay_ms.0, way.delay_ms.1).max(1) + repeated;
        let line = &mut self.lines[dialler][accepter];
        line.busy_until = line.busy_until.max(due);
        let due = line.busy_until;
        self.put(due, to, parcel);
    }

    fn put(&mut self, due: u64, to: Host, parcel: Parcel) {
        self.sent += 1;
        self.inboxes[to].insert((due, self.sent), parcel);
    }

    /// The next thing that has arrived at `host`.
    pub fn arrived(&mut self, host: Host) -> Option<Parcel> {
        let next = self.inboxes[host].first_entry()?;
        (next.key().0 <= self.now).then(|| next.remove())
    }

    pub fn is_up(&self, from: Host, to: Host) -> bool {
        self.lines[from][to].state == LinkState::Up
    }

    /// The session under which `from` seals what it sends to `to`.
    pub fn session_to(&self, from: Host, to: NodeId) -> Option<Arc<Session>> {
        let to = self.nodes.iter().position(|node| *node == Some(to))?;
        self.lines[from][to].session.clone()
    }

    pub fn session(&self, at: Host, id: u64) -> Option<Arc<Session>> {
        self.sessions.get(&id).filter(|(to, _)| *to == at).map(|(_, session)| session.clone())
    }

    /// The process of `host` begins or ends: with it all that it had under way.
    pub fn set_life(&mut self, host: Host, life: Life) {
        if matches!(life, Life::NoProcess | Life::Off)
            || matches!(self.lives[host], Life::NoProcess | Life::Off)
        {
            self.inboxes[host].clear();
            self.sessions.retain(|_, (to, _)| *to != host);
            for line in &mut self.lines[host] {
                (line.state, line.session, line.silent_since) = (LinkState::Down, None, None);
                line.held.clear();
            }
        }
        if life == Life::Runs && matches!(self.lives[host], Life::NoProcess | Life::Off) {
            // The kernel knows nothing of connections to the process before.
            for from in (0..self.lives.len()).filter(|from| *from != host) {
                if self.is_up(from, host) {
                    self.change(from, host, LinkState::Down, None);
                }
            }
        }
        self.lives[host] = life;
    }

    /// Makes and ends connections.
    pub fn tend(&mut self) {
        for from in 0..self.lives.len() {
            for to in 0..self.lives.len() {
                if from != to && self.lives[from] == Life::Runs && self.nodes[from].is_some() {
                    self.tend_line(from, to);
                }
            }
        }
    }

    fn tend_line(&mut self, from: Host, to: Host) {
        let reached = !self.ways[from][to].severed && !self.ways[to][from].severed;
        let (now, life) = (self.now, self.lives[to]);
        let answers = reached && life == Life::Runs;
        if self.is_up(from, to) && answers && now.is_multiple_of(EXAMINE_MS) {
            let refused = self.refuses(to, from);
            if refused.is_some() || !self.seeks(from, to) {
                return self.cut_off(from, to, refused);
            }
        }
        let line = &mut self.lines[from][to];
        if line.state == LinkState::Up {
            let refused = reached && life == Life::NoProcess;
            if answers {
                line.silent_since = None;
                let held = std::mem::take(&mut line.held);
                if !held.is_empty() {
                    line.busy_until = line.busy_until.max(now + RETRANSMIT_MS / 2);
                    let due = line.busy_until;
                    held.into_iter().for_each(|(to, parcel)| self.put(due, to, parcel));
                }
            } else if refused || now - *line.silent_since.get_or_insert(now) >= stretched(DEAD_AFTER_MS) {
                let state = if refused { LinkState::Refused } else { LinkState::Down };
                self.change(from, to, state, None);
            }
        } else if now >= line.redial_at {
            line.redial_at = now + REDIAL_MS;
            let is_known = line.state == LinkState::Refused;
            match life {
                Life::Runs if reached && self.seeks(from, to) => match self.refuses(to, from) {
                    None => self.connect(from, to),
                    why => {
                        self.change(from, to, LinkState::Down, why);
                        self.lines[from][to].redial_at = now + REDIAL_UNWANTED_MS;
                    }
                },
                Life::NoProcess if reached && !is_known => {
                    self.change(from, to, LinkState::Refused, None);
                }
                _ => {}
            }
        }
    }

    /// Whether the node on `from` takes the one on `to` for a member.
    fn seeks(&self, from: Host, to: Host) -> bool {
        let (Some((_, attachment)), Some(node)) = (&self.members[from], self.nodes[to]) else { return false };
        attachment.roll.borrow().contains_key(&node)
    }

    /// What the node on `host` has against the one on `from`, as that one is told.
    fn refuses(&self, host: Host, from: Host) -> Option<Arc<str>> {
        let (Some((_, attachment)), Some((subject, _))) = (&self.members[host], &self.members[from]) else {
            return Some("it is no member".into());
        };
        let refused = attachment.belongs(subject).err();
        refused.map(|(_, why)| format!("it refuses this node: {why}").into())
    }

    /// One end takes the other one for a member no more: what was sealed under their session is worth nothing.
    fn cut_off(&mut self, from: Host, to: Host, why: Option<Arc<str>>) {
        if let Some(session) = self.lines[from][to].session.take() {
            self.sessions.remove(&session.id);
        }
        self.change(from, to, LinkState::Down, why);
    }

    fn connect(&mut self, from: Host, to: Host) {
        let Some(node) = self.nodes[from] else { return };
        let key: Vec<u8> = (0..4).flat_map(|_| self.dice.next().to_le_bytes()).collect();
        let session = Arc::new(Session { id: self.dice.next(), node, key: Secret::from(key) });
        self.sessions.insert(session.id, (to, session.clone()));
        let line = &mut self.lines[from][to];
        (line.session, line.silent_since, line.busy_until) = (Some(session), None, self.now);
        self.change(from, to, LinkState::Up, None);
        // It has just been dialled from there: who is there lives.
        self.lines[to][from].redial_at = self.now;
    }

    fn change(&mut self, from: Host, to: Host, state: LinkState, why: Option<Arc<str>>) {
        let line = &mut self.lines[from][to];
        line.state = state;
        line.redial_at = self.now + REDIAL_MS;
        line.held.clear();
        self.put(self.now, from, Parcel::Line { to, state, why });
    }
}
