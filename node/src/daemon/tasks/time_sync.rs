//! Asks the other members what time it is, keeps the calendar by their answers, and names the clocks that are wrong.
//!
//! ```text
//!   a start   until somebody has a calendar, or all clocks are known, or a moment has passed
//!   then      every second: the clocks of all members, those of silent ones as they were told last
//! ```
//!
//! What a node that is silent has said stays true: its clock goes on as ours does. So the middle does not move when one goes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft::Cluster;
use raft::state::{NodeId, State};

use crate::cluster::rpc::{Asks, Topic};
use crate::cluster::time::{Calendar, Offset, approach, middle, own_clock};
use crate::io::clock::{Clock, SystemClock};
use crate::observe::{HealthCode, Observe};

/// How often the others are asked, and how long they may take to answer.
const EVERY: Duration = Duration::from_secs(1);
const WITHIN: Duration = Duration::from_millis(500);

/// How long a start waits for clocks, where nobody has a calendar yet, and how often it asks.
const START_WITHIN: Duration = Duration::from_millis(200);
const ASK_AGAIN: Duration = Duration::from_millis(10);

/// From here on a clock is called wrong.
const DIFFERS_MS: u64 = 5_000;

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Question {}

/// What a node says of the time, in milliseconds of UTC.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Answer {
    /// By the clock of its machine.
    #[prost(uint64, tag = "1")]
    clock: u64,
    /// By its calendar, once it has one.
    #[prost(uint64, optional, tag = "2")]
    calendar: Option<u64>,
}

/// The clocks of the members as they were told last, this node's own among them.
#[derive(Debug, Default)]
pub struct Clocks(BTreeMap<NodeId, Told>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Told {
    clock: Offset,
    calendar: Option<Offset>,
}

/// Tells the others what time it is here, from now on.
pub fn answer(asks: &Asks, calendar: Calendar) {
    asks.on(Topic::Clock, move |_, _: Question| {
        let known = calendar.offset().map(|_| calendar.utc().0);
        std::future::ready(Answer { clock: SystemClock.utc().0, calendar: known })
    });
}

/// Returns when this node knows the time of the cluster, or has waited long enough for those who may be down.
pub async fn begin(cluster: &Cluster, asks: &Asks, calendar: &Calendar) -> Clocks {
    let mut clocks = Clocks::default();
    let known = async {
        while !clocks.ask(cluster, asks, calendar).await {
            tokio::time::sleep(ASK_AGAIN).await;
        }
    };
    let waited_in_vain = tokio::time::timeout(START_WITHIN, known).await.is_err();
    clocks.keep(cluster, calendar, 0);
    tracing::debug!(waited_in_vain, clocks = clocks.0.len(), known = calendar.offset().is_some(), "the time");
    clocks
}

/// For ever.
pub async fn run(cluster: Cluster, asks: Asks, calendar: Calendar, observe: Observe, mut clocks: Clocks) {
    let mut before = SystemClock.now();
    loop {
        tokio::time::sleep(EVERY).await;
        clocks.ask(&cluster, &asks, &calendar).await;
        let now = SystemClock.now();
        clocks.keep(&cluster, &calendar, now.since(std::mem::replace(&mut before, now)));
        let state = cluster.state();
        let wrong = calendar.offset().map(|offset| clocks.wrong(&state, offset)).unwrap_or_default();
        observe.check(HealthCode::ClocksDiffer, !wrong.is_empty(), || wrong.join(", "));
    }
}

impl Clocks {
    /// Asks all members. True when no further answer is needed to begin: somebody has a calendar, or all clocks are known.
    async fn ask(&mut self, cluster: &Cluster, asks: &Asks, calendar: &Calendar) -> bool {
        let (me, state) = (cluster.node(), cluster.state());
        self.0.retain(|&node, _| state.members().get(node).is_some());
        self.0.insert(me, Told { clock: own_clock(), calendar: None });
        let others = state.members().iter().map(|member| member.id).filter(|node| *node != me);
        let mut answers: FuturesUnordered<_> = others.map(|node| time_of(asks, node)).collect();
        while let Some((node, told)) = answers.next().await {
            self.0.extend(told.map(|told| (node, told)));
            if calendar.offset().is_none() && told.is_some_and(|told| told.calendar.is_some()) {
                return true;
            }
        }
        self.0.len() >= state.members().len()
    }

    fn keep(&self, cluster: &Cluster, calendar: &Calendar, passed_ms: u64) {
        let members = cluster.state().members().len();
        if let Some(offset) = self.reckon(calendar.offset(), members, passed_ms) {
            calendar.set(offset);
        }
    }

    /// Where the calendar is to be now. Who has none takes that of the others; a minority of the clocks says nothing.
    //= CL-53
    fn reckon(&self, calendar: Option<Offset>, members: usize, passed_ms: u64) -> Option<Offset> {
        let theirs = middle(self.0.values().filter_map(|told| told.calendar), None);
        let most = 2 * self.0.len() > members;
        let clocks = || self.0.values().map(|told| told.clock).filter(move |_| most);
        match calendar {
            Some(now) => middle(clocks(), Some(now)).map(|middle| approach(now, middle, passed_ms)),
            None => theirs.or_else(|| middle(clocks(), None)),
        }
    }

    /// Whose clock is wrong, and how.
    fn wrong(&self, state: &State, calendar: Offset) -> Vec<String> {
        let wrong = self.0.iter().filter(|(_, told)| told.clock.abs_diff(calendar) >= DIFFERS_MS);
        let say = |(&node, told): (&NodeId, &Told)| {
            let name = &state.members().get(node)?.name;
            let side = if told.clock > calendar { "ahead" } else { "behind" };
            Some(format!("the clock of {name} is {} s {side}", told.clock.abs_diff(calendar) / 1_000))
        };
        wrong.filter_map(say).collect()
    }
}

/// By our own monotonic clock, as if it had been read in the middle of the question's way.
async fn time_of(asks: &Asks, node: NodeId) -> (NodeId, Option<Told>) {
    let asked = SystemClock.now().0;
    let answer: Result<Answer, _> = asks.ask(node, Topic::Clock, &Question {}, WITHIN).await;
    let read = asked.midpoint(SystemClock.now().0) as Offset;
    // A time that no clock shows is none.
    let offset = |utc: u64| Offset::try_from(utc).ok().map(|utc| utc - read);
    let told = answer.ok().and_then(|answer| {
        Some(Told { clock: offset(answer.clock)?, calendar: answer.calendar.and_then(offset) })
    });
    (node, told)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::cluster::rpc::tests::Wire;
    use crate::golden;
    use crate::test_support::{end, member_with, until};

    const HOUR: Offset = 3_600_000;

    fn clocks(all: &[(Offset, Option<Offset>)]) -> Clocks {
        let told = all.iter().map(|&(clock, calendar)| Told { clock, calendar });
        Clocks((1..).map(NodeId).zip(told).collect())
    }

    //= test CL-53
    #[test]
    fn the_calendar_is_that_of_the_others_or_of_most_clocks() {
        for (all, calendar, then) in [
            // A start with a wrong clock, where others are at work, and where all begin.
            (&[(HOUR, None), (1, Some(2))][..], None, Some(2)),
            (&[(HOUR, None), (1, None), (3, None)], None, Some(3)),
            (&[(HOUR, None), (1, None)], None, Some(1)),
            (&[(HOUR, None)], None, None),
            // Later on.
            (&[(HOUR, None), (1, Some(2)), (3, Some(2))], Some(2), Some(3)),
            (&[(HOUR, None), (HOUR, Some(2)), (3, Some(2))], Some(2), Some(102)),
            (&[(HOUR, None)], Some(2), None),
        ] {
            assert_eq!(clocks(all).reckon(calendar, 3, 1_000), then, "{all:?} {calendar:?}");
        }
        assert_eq!(clocks(&[(HOUR, None)]).reckon(None, 1, 0), Some(HOUR), "alone");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_has_a_calendar_and_names_wrong_clocks() {
        let dir = tempfile::tempdir().unwrap();
        let (shared, _, stop) = member_with(dir.path(), Wire::default().plug(NodeId(1))).await;
        until(|| shared.calendar.offset().is_some()).await;
        let (state, calendar) = (shared.cluster.state(), shared.calendar.offset().unwrap());
        let wrong = |clock| clocks(&[(clock, None)]).wrong(&state, calendar);
        assert_eq!(wrong(calendar + 4_000), Vec::<String>::new());
        assert_eq!(wrong(calendar + HOUR), ["the clock of edge-1 is 3600 s ahead"]);
        assert_eq!(wrong(calendar - 7_000), ["the clock of edge-1 is 7 s behind"]);
        let (_, told) = time_of(&shared.asks, shared.cluster.node()).await;
        assert!(told.unwrap().calendar.unwrap().abs_diff(calendar) < 2_000);
        end(&shared, &stop).await;
    }

    #[test]
    fn golden_time() {
        let answer = Answer { clock: 1_735_689_600_123, calendar: Some(1_735_689_600_456) };
        let old = golden::same("asks/clock.v1.bin", &answer.encode_to_vec());
        assert_eq!(Answer::decode(&old[..]), Ok(answer));
    }
}
