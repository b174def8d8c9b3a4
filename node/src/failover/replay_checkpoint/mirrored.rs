//! How far children have received, told to the other nodes: what the next owner treats as seen after a crash (CL-14).
//!
//! ```text
//!   owner: counters of children ─┬─ every 5 ms, those that changed ──> standby: Marks ──> Replay::After
//!                                └─ every 100 ms ──> all others: Marks ──┐        ^
//!                                                                        └────────┘ what they know of a child
//! ```
//!
//! So a successor has marks where the standby changed or died too, and where the way to it was broken. A datagram may be
//! lost: each mark is sent again in the next round, and all of them every second. Who hears this node again after a while has
//! missed marks, and a new standby lacks what others know: both are told in the next moment, since a takeover may follow in the
//! same one. Where several nodes fail, the next owner may be one that nobody has told: the others tell it what they know as soon
//! as it has the segment. A mark that comes when it is at work already still raises its windows.
//!
//! What was received between the last mark and the crash could be accepted once more. With very many children a round takes
//! longer, and the rounds become rarer, so that they cost no more than a fiftieth of a processor. That is counted in time of the
//! processor: a machine that is busy with something else has no fewer rounds than it can.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipsec::types::{ChildSpi, Epoch, EspSeq, Incarnation, Segment};
use raft::Cluster;
use raft::state::{NodeId, State};

use super::Marks;
use crate::cluster::mesh::{Frame, Kind, Mesh};
use crate::datapath::{Handle, Order, WeakHandle};
use crate::failover::monitor::Lookout;
use crate::io::clock::thread_time;

/// How often the standbys are told of what has changed.
const EVERY: Duration = Duration::from_millis(5);

/// How often all others are, and how often they tell a standby what they know.
const WIDELY_EVERY: Duration = Duration::from_millis(100);

/// How often everything is told again: who could not be reached meanwhile has missed it.
const AGAIN_EVERY: Duration = Duration::from_secs(1);

/// Rounds cost at most one part in so many of a processor.
const SHARE: u32 = 50;

/// How long a new owner is told what others know of its children.
const NEW_FOR: Duration = Duration::from_secs(1);

/// How often marks of children that are gone are looked for.
const TIDY_EVERY: Duration = Duration::from_secs(10);

/// SPI and number.
pub(crate) const MARK_LEN: usize = 12;

/// Marks in one datagram, which is to fit any path.
const MARKS_MAX: usize = 96;

/// What was told to whom.
#[derive(Debug, Default)]
struct Told(HashMap<(ChildSpi, NodeId), Last>);

#[derive(Clone, Copy, Debug)]
struct Last {
    /// Another hearer knows nothing of what was told before, and a child may be silent for long.
    to: Hearer,
    edge: EspSeq,
    again: bool,
}

/// Somebody who remembers what he was told: a process, from when it hears us until it does not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Hearer {
    process: Incarnation,
    returns: u64,
}

/// Who is to be told: everybody, and above all those who stand by for a segment.
#[derive(Debug, Default)]
struct Audience {
    others: BTreeMap<NodeId, Hearer>,
    /// By segment: who stands by for it, and how often it has changed its owner.
    places: Vec<(Option<NodeId>, Epoch)>,
    /// Segments that have a new owner, and since when.
    moved: BTreeMap<Segment, Instant>,
    /// The state that this is of.
    state: Arc<State>,
}

impl Audience {
    /// True when somebody is new, has missed something, or stands by for another segment.
    fn follow(&mut self, state: &Arc<State>, me: NodeId, lookout: &Lookout) -> bool {
        let others = state.members().iter().filter(|member| member.id != me).map(|member| {
            let (process, returns) = (member.incarnation, lookout.returns(member.id));
            (member.id, Hearer { process, returns })
        });
        let others: BTreeMap<NodeId, Hearer> = others.collect();
        let mut news = others != self.others;
        self.others = others;
        if !Arc::ptr_eq(state, &self.state) {
            news |= self.find_places(state.segments().iter().map(|(_, grant)| (grant.standby, grant.epoch)));
            self.state = state.clone();
        }
        news
    }

    /// True when there is anything new.
    fn find_places(&mut self, places: impl Iterator<Item = (Option<NodeId>, Epoch)>) -> bool {
        let (places, now): (Vec<_>, _) = (places.collect(), Instant::now());
        self.moved.retain(|_, since| now.duration_since(*since) < NEW_FOR);
        for (segment, (_, epoch)) in Segment::all().zip(&places) {
            let before = self.places.get(usize::from(segment.0)).map(|(_, epoch)| epoch);
            if before != Some(epoch) {
                self.moved.insert(segment, now);
            }
        }
        let news = places != self.places;
        self.places = places;
        news
    }

    /// Who lacks what this node knows of a segment that `owner` serves: its standby, and one that has it since a moment ago.
    fn lacks(&self, segment: Segment, owner: NodeId) -> [Option<NodeId>; 2] {
        let standby = self.places.get(usize::from(segment.0)).and_then(|(standby, _)| *standby);
        let is_new = self.moved.get(&segment).is_some_and(|since| since.elapsed() < NEW_FOR);
        [standby, is_new.then_some(owner)]
    }
}

/// Tells the others, for ever.
pub async fn send(marks: Marks, cluster: Cluster, worker: Handle, mesh: Mesh, lookout: Lookout) {
    receive(&marks, &mesh, worker.downgrade());
    let me = cluster.node();
    let (mut told, mut audience, mut news) = (Told::default(), Audience::default(), lookout.news());
    let (mut widely, mut again, mut tidy) =
        (Timer::new(WIDELY_EVERY), Timer::new(AGAIN_EVERY), Timer::new(TIDY_EVERY));
    loop {
        // Nothing in a round waits, so all of it is done by one thread.
        let begun = thread_time();
        let state = cluster.state();
        let widely = audience.follow(&state, me, &lookout) | widely.is_due();
        if again.is_due() {
            told.tell_again();
        }
        let mut fresh: BTreeMap<NodeId, Vec<(ChildSpi, EspSeq)>> = BTreeMap::new();
        let mut tell = |(&node, &hearer): (&NodeId, &Hearer), child: ChildSpi, edge: EspSeq| {
            if told.is_news((node, hearer), child, edge) {
                fresh.entry(node).or_default().push((child, edge));
            }
        };
        worker.edges(|child, edge| {
            let standby = state.segment(child.segment()).standby;
            for other in audience.others.iter().filter(|(node, _)| widely || Some(**node) == standby) {
                tell(other, child, edge);
            }
        });
        if widely {
            marks.each(|child, edge| {
                let owner = state.segment(child.segment()).owner.map(|owner| owner.node);
                let Some(owner) = owner.filter(|owner| *owner != me) else { return };
                let lacking = audience.lacks(child.segment(), owner);
                for other in audience.others.iter().filter(|(node, _)| lacking.contains(&Some(**node))) {
                    tell(other, child, edge);
                }
            });
        }
        for (node, marks) in fresh {
            for part in marks.chunks(MARKS_MAX) {
                // Without a way the drop is counted, and all is told again soon.
                mesh.send(node, Kind::Marks, &encode(part));
            }
        }
        if tidy.is_due() {
            let is_there = |child: ChildSpi| state.find_child(child).is_some();
            told.0.retain(|&(child, _), _| is_there(child));
            marks.retain(is_there);
        }
        let spent = thread_time().saturating_sub(begun);
        tokio::select! {
            () = tokio::time::sleep(EVERY.max(spent * SHARE)) => {}
            // Somebody may hear us again.
            Ok(()) = news.changed() => {}
        }
    }
}

/// Takes in what owners tell this node as their standby, or as their successor: a mark may have been on its way while the
/// segment was taken over.
fn receive(marks: &Marks, mesh: &Mesh, worker: WeakHandle) {
    let marks = marks.clone();
    mesh.on(Kind::Marks, move |frames: &[Frame], arena: &mut [u8]| {
        let worker = worker.upgrade();
        for frame in frames {
            let text = &arena[frame.text.clone()];
            marks.raise(decode(text));
            for (child, edge) in decode(text) {
                if let Some(worker) = worker.as_ref().filter(|worker| worker.is_behind(child, edge)) {
                    // Without room the next round tells it again.
                    worker.offer(child.segment(), vec![Order::RaiseEdge { child, edge }]);
                }
            }
        }
    });
}

impl Told {
    /// True when the edge has moved on since that hearer was told, and once more after that.
    fn is_news(&mut self, (node, to): (NodeId, Hearer), child: ChildSpi, edge: EspSeq) -> bool {
        match self.0.get_mut(&(child, node)) {
            Some(last) if last.to == to && edge <= last.edge => std::mem::take(&mut last.again),
            _ if edge == EspSeq(0) => false,
            _ => {
                self.0.insert((child, node), Last { to, edge, again: true });
                true
            }
        }
    }

    fn tell_again(&mut self) {
        self.0.values_mut().for_each(|last| last.again = true);
    }
}

/// Something that is done now and then, in rounds that may take longer than that.
struct Timer {
    every: Duration,
    last: Instant,
}

impl Timer {
    fn new(every: Duration) -> Timer {
        Timer { every, last: Instant::now() }
    }

    fn is_due(&mut self) -> bool {
        let due = self.last.elapsed() >= self.every;
        if due {
            self.last = Instant::now();
        }
        due
    }
}

pub(crate) fn encode(marks: &[(ChildSpi, EspSeq)]) -> Vec<u8> {
    let mut octets = Vec::with_capacity(marks.len() * MARK_LEN);
    for (child, edge) in marks {
        octets.extend_from_slice(&child.0.to_be_bytes());
        octets.extend_from_slice(&edge.0.to_be_bytes());
    }
    octets
}

/// What is too short for a mark at the end says nothing.
pub(crate) fn decode(octets: &[u8]) -> impl Iterator<Item = (ChildSpi, EspSeq)> {
    let (marks, _) = octets.as_chunks::<MARK_LEN>();
    marks.iter().filter_map(|mark| {
        let (child, edge) = mark.split_first_chunk::<4>()?;
        let edge = u64::from_be_bytes(edge.try_into().ok()?);
        Some((ChildSpi(u32::from_be_bytes(*child)), EspSeq(edge)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    const A: ChildSpi = ChildSpi(0x0700_0001);
    const B: ChildSpi = ChildSpi(0x0700_0002);
    const STANDBY: (NodeId, Hearer) = (NodeId(2), Hearer { process: Incarnation(7), returns: 0 });

    #[test]
    fn what_changed_is_told_twice_and_what_did_not_is_not() {
        let mut told = Told::default();
        let rounds =
            [(0, false), (5, true), (5, true), (5, false), (9, true), (12, true), (12, true), (12, false)];
        for (round, (edge, news)) in rounds.into_iter().enumerate() {
            assert_eq!(told.is_news(STANDBY, A, EspSeq(edge)), news, "round {round}");
        }
        assert!(told.is_news(STANDBY, B, EspSeq(1)), "each child for itself");
        assert!(!told.is_news(STANDBY, A, EspSeq(5)), "who knows less has no news");
        told.tell_again();
        assert!(told.is_news(STANDBY, A, EspSeq(12)), "it may have missed that");
    }

    /// Else all that a silent client has ever sent could come in once more after a crash. Who was cut off for a while is another
    /// one, too: what it was told meanwhile is lost.
    #[test]
    fn another_standby_is_told_of_silent_children_too() {
        let mut told = Told::default();
        let hearer = |process, returns| Hearer { process: Incarnation(process), returns };
        for standby in
            [STANDBY, (NodeId(2), hearer(7, 1)), (NodeId(3), hearer(8, 1)), (NodeId(3), hearer(9, 1))]
        {
            let rounds = [true, true, false].map(|_| told.is_news(standby, A, EspSeq(5)));
            assert_eq!(rounds, [true, true, false], "{standby:?}");
        }
    }

    /// Its standby may have been the next to fail, and so it was given to one that nobody had told.
    #[test]
    fn a_new_owner_is_told_what_others_know() {
        let mut audience = Audience::default();
        let (standby, owner, segment) = (Some(NodeId(2)), NodeId(3), Segment(7));
        let places = |epoch: u32| {
            Segment::all().map(move |it| (standby, Epoch(if it == segment { epoch } else { 1 })))
        };
        assert!(audience.find_places(places(1)) && !audience.find_places(places(1)));
        audience.moved.clear();
        assert_eq!(audience.lacks(segment, owner), [standby, None]);
        assert!(audience.find_places(places(2)));
        assert_eq!(audience.lacks(segment, owner), [standby, Some(owner)]);
        assert_eq!(audience.lacks(Segment(8), owner), [standby, None]);
        audience.moved.insert(segment, Instant::now().checked_sub(NEW_FOR).unwrap());
        assert_eq!(audience.lacks(segment, owner), [standby, None], "it has had its time");
    }

    #[test]
    fn marks_survive_the_wire_and_only_rise() {
        let dir = tempfile::tempdir().unwrap();
        let marks = Marks::open(dir.path());
        let sent = [(A, EspSeq(1 << 40)), (B, EspSeq(7))];
        let mut octets = encode(&sent);
        octets.extend([1, 2, 3]);
        marks.raise(decode(&octets));
        marks.raise(decode(&encode(&[(A, EspSeq(3)), (B, EspSeq(8))])));
        assert_eq!((marks.last(A), marks.last(B)), (Some(EspSeq(1 << 40)), Some(EspSeq(8))));
        marks.retain(|child| child != A);
        assert_eq!((marks.last(A), marks.last(B)), (None, Some(EspSeq(8))));
    }

    #[test]
    fn golden_marks() {
        let marks = [(A, EspSeq(1 << 40)), (B, EspSeq(7))];
        let old = golden::same("mesh/marks.v1.bin", &encode(&marks));
        assert_eq!(decode(&old).collect::<Vec<_>>(), marks);
    }
}
