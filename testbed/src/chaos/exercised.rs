//! What a run is for must have happened in it, else it is rejected: a fault that struck nobody proves nothing.
//!
//! | where there was | there must have been | by the word of |
//! |---|---|---|
//! | a way that was cut | frames that were lost there | the switch |
//! | a leader who is not heard, or hears nobody | another leader | the nodes' logs |
//! | an owner who is gone or cut off | a takeover from him | the nodes' logs |
//! | a victim who is known before | an IKE_AUTH and a rekey that its successor answered | `caught` |
//! | a restore without a reboot | a node that found its log shorter than its mark | the nodes' logs |
//! | tiny blocks | one that was used up; where a node joined, a snapshot that was installed | metrics, logs |
//! | a fast SA | many blocks | the account of blocks |
//! | anything | a fault within an exchange, rekeys that crossed, configurations in force and refused | clients |
//!
//! What the other loads want is in `extra`.

use std::collections::{BTreeMap, BTreeSet};

use super::Round;
use super::extra::{Load, MANY_BLOCKS};
use super::interrupted::Within;
use super::load::{self, Exchange};
use super::nemesis::{Nemesis, Strike};
use crate::checkers::revisions::{Attempt, Outcome};
use crate::ensure;
use crate::fixtures::cluster::grants;
use crate::net::world::cluster::{Cluster, Edge};
use crate::net::world::switch::Damage;
use crate::net::world::{account, clock};
use crate::support::now_us;
use crate::support::outcome::Result;

/// What those saw who wanted something.
pub struct Run<'a> {
    pub load: Load,
    pub rounds: &'a [Round],
    pub exchanges: &'a [Exchange],
    pub attempts: &'a [Attempt],
    /// How many rekeys have crossed.
    pub crossings: usize,
}

/// What the nodes and the switch tell when it has ended.
#[derive(Clone, Debug, Default)]
struct Evidence {
    /// When, and whose segments were taken over because he failed.
    takeovers: Vec<(u64, Edge)>,
    /// When somebody saw which leader.
    leaders: Vec<(u64, Edge)>,
    damage: Damage,
    /// Times that packets waited for a block.
    block_waits: u64,
    /// The most blocks of one SA.
    blocks: usize,
    installed: bool,
    /// A node has found that its `data_dir` is an older copy.
    rolled_back: bool,
}

pub fn check(run: &Run<'_>, cluster: &Cluster) -> Result {
    let missing = missing(run, &Evidence::of(cluster)?);
    ensure!(missing.is_empty(), "rejected, since the run had not: {}", missing.join(", "));
    Ok(())
}

fn missing(run: &Run<'_>, evidence: &Evidence) -> Vec<String> {
    let Run { load, rounds, exchanges, attempts, crossings } = run;
    let mut missing = Vec::new();
    let mut wants = |there: bool, what: String| {
        if !there {
            missing.push(what);
        }
    };
    for round in *rounds {
        let (strike, during) = (&round.strike, round.during_us());
        let (kind, name) = (strike.nemesis, strike.nemesis.word());
        wants(!kind.cuts() || round.cut > 0, format!("a frame cut off by {name}"));
        let another =
            |(at_us, leader): &(u64, Edge)| during.contains(at_us) && *leader != strike.roles.leader;
        wants(!kind.deposes() || evidence.leaders.iter().any(another), format!("another leader in {name}"));
        let taken = |(at_us, from): &(u64, Edge)| during.contains(at_us) && strike.hit(*from);
        let took = evidence.takeovers.iter().any(taken);
        wants(!kind.takes() || took, format!("a takeover from who was hit by {name}"));
    }
    let had = |is: fn(&Strike) -> bool| rounds.iter().any(|round| is(&round.strike));
    if had(|strike| strike.nemesis.victim(strike.roles).is_some()) {
        for within in [Within::Auth, Within::Rekey] {
            let mut caught = rounds.iter().flat_map(|round| &round.caught);
            let there = caught.any(|caught| caught.within == within && caught.by_takeover());
            wants(there, format!("a takeover within {within}"));
        }
    }
    let Damage { lost, doubled, corrupted, late, .. } = evidence.damage;
    let every = [lost, doubled, corrupted, late].iter().all(|count| *count > 0);
    wants(every || !had(|strike| strike.nemesis == Nemesis::Rough), "frames of every damage".into());
    wants(
        evidence.rolled_back
            || !had(|strike| matches!(strike.nemesis, Nemesis::Restored | Nemesis::RestoredMajority)),
        "a restore that was detected".into(),
    );
    if *load == Load::Tiny {
        wants(evidence.block_waits > 0, "a block that was used up".into());
        let joined = had(|strike| strike.nemesis.joins());
        wants(evidence.installed || !joined, "a snapshot that was installed".into());
    }
    let many = *load != Load::Fast || evidence.blocks >= MANY_BLOCKS;
    wants(many, format!("an SA that crossed {MANY_BLOCKS} blocks"));

    wants(rounds.iter().any(|round| round.within.is_some()), "a fault within an exchange of a client".into());
    let gone = |exchange: &Exchange| exchange.done && exchange.what == load::DELETE;
    wants(exchanges.iter().any(gone), "a client that came and went".into());
    wants(*crossings > 0, "rekeys that crossed".into());
    let done = attempts.iter().filter(|attempt| matches!(attempt.outcome, Outcome::Done(_)));
    wants(done.count() > 1, "two configurations".into());
    wants(attempts.iter().any(|attempt| attempt.outcome == Outcome::Refused), "a refused one".into());
    missing
}

impl Evidence {
    fn of(cluster: &Cluster) -> Result<Evidence> {
        let takeovers = told(cluster, "handover moved", |line| match line.field("cause")? {
            "failure" => line.field("from").ok().map(Edge::named).transpose(),
            _ => Ok(None),
        })?;
        let leaders = told(cluster, "raft leader", |line| Edge::named(line.field("leader")?).map(Some))?;
        let (block_waits, blocks) = (block_waits(cluster)?, most_blocks(cluster)?);
        let installed = cluster.logs().iter().any(|(_, log)| log.contains("taken over from a snapshot"));
        let rolled_back = cluster.logs().iter().any(|(_, log)| log.contains("data_dir is an older copy"));
        let damage = cluster.fabric.damage();
        Ok(Evidence { takeovers, leaders, damage, block_waits, blocks, installed, rolled_back })
    }
}

/// Times that packets waited for a block, since each node's last start.
pub fn block_waits(cluster: &Cluster) -> Result<u64> {
    let of_node = |edge| Ok(cluster.node(edge).metric("pontoon_esp_block_waits_total", "")? as u64);
    cluster.present().into_iter().map(of_node).sum()
}

/// The most blocks that one SA has had.
pub fn most_blocks(cluster: &Cluster) -> Result<usize> {
    let mut ends: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
    for grant in grants(cluster)? {
        ends.entry(grant.spi).or_default().insert(grant.last);
    }
    Ok(ends.values().map(BTreeSet::len).max().unwrap_or_default())
}

/// What the logs of all nodes tell of with these words, and when; `read` leaves out what is something else.
fn told(
    cluster: &Cluster,
    words: &str,
    read: impl Fn(&account::Line<'_>) -> Result<Option<Edge>>,
) -> Result<Vec<(u64, Edge)>> {
    let (now_us, mut all) = (now_us(), Vec::new());
    for (_, log) in cluster.logs() {
        for line in account::told(&log, words) {
            let at_us = line.at_us()?;
            let at_us = if cluster.own_clocks() { clock::in_place(at_us, now_us) } else { at_us };
            all.extend(read(&line)?.map(|edge| (at_us, edge)));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::interrupted::Caught;
    use super::*;

    fn edge(number: u8) -> Edge {
        Edge::named(&format!("edge-{number}")).unwrap()
    }

    /// A round from 100 to 300 us, in which edge-1 led and was hit.
    fn round(nemesis: Nemesis) -> Round {
        Round {
            strike: Strike::made(nemesis, edge(1), 100),
            healed_us: 200,
            silence: Duration::ZERO,
            converged: Duration::from_micros(100),
            within: Some("IKE_AUTH"),
            caught: [Within::Auth, Within::Rekey].map(|within| Caught::made(within, 3)).to_vec(),
            cut: 1,
        }
    }

    /// What is missing where this evidence is there, and all that clients want.
    fn missing_in(load: Load, round: Round, evidence: &Evidence) -> Vec<String> {
        let attempt = |outcome| Attempt { by: "edge-1".into(), from_us: 1, to_us: 2, after: 1, outcome };
        let exchange = Exchange { what: load::DELETE, from_us: 1, to_us: 2, done: true };
        let attempts = [Outcome::Done(2), Outcome::Done(3), Outcome::Refused].map(attempt);
        let run = Run { load, rounds: &[round], exchanges: &[exchange], attempts: &attempts, crossings: 1 };
        missing(&run, evidence)
    }

    fn sound() -> Evidence {
        Evidence {
            takeovers: vec![(150, edge(1))],
            leaders: vec![(150, edge(2))],
            damage: Damage { lost: 1, doubled: 1, corrupted: 1, late: 1, ..Damage::default() },
            block_waits: 1,
            blocks: MANY_BLOCKS,
            installed: true,
            rolled_back: true,
        }
    }

    #[test]
    fn a_run_that_had_it_all_counts() {
        for nemesis in Nemesis::ALL {
            for load in Load::ALL {
                assert_eq!(missing_in(load, round(nemesis), &sound()), Vec::<String>::new(), "{nemesis:?}");
            }
        }
    }

    #[test]
    fn a_run_without_what_it_is_for_is_rejected() {
        let (alone, wiped) = (Nemesis::LeaderAlone, Nemesis::Wiped);
        let steady = |round, evidence: Evidence| missing_in(Load::Steady, round, &evidence);
        for (missing, wanted) in [
            (steady(round(alone), Evidence { leaders: vec![(150, edge(1))], ..sound() }), "another leader"),
            (steady(round(alone), Evidence { leaders: vec![(301, edge(2))], ..sound() }), "another leader"),
            (
                steady(round(alone), Evidence { takeovers: vec![(150, edge(2))], ..sound() }),
                "a takeover from",
            ),
            (steady(round(wiped), Evidence { takeovers: vec![(99, edge(1))], ..sound() }), "a takeover from"),
            (steady(Round { cut: 0, ..round(alone) }, sound()), "a frame cut off"),
            (steady(Round { within: None, ..round(alone) }, sound()), "within an exchange"),
            (
                steady(Round { caught: vec![Caught::made(Within::Auth, 3)], ..round(alone) }, sound()),
                "within a child rekey",
            ),
            (
                steady(
                    Round {
                        caught: vec![Caught::made(Within::Auth, 1), Caught::made(Within::Rekey, 2)],
                        ..round(alone)
                    },
                    sound(),
                ),
                "within IKE_AUTH",
            ),
            (
                steady(round(Nemesis::Rough), Evidence { damage: Damage::default(), ..sound() }),
                "every damage",
            ),
            (missing_in(Load::Tiny, round(wiped), &Evidence { block_waits: 0, ..sound() }), "used up"),
            (missing_in(Load::Tiny, round(wiped), &Evidence { installed: false, ..sound() }), "a snapshot"),
            (steady(round(Nemesis::Restored), Evidence { rolled_back: false, ..sound() }), "a restore"),
            (missing_in(Load::Fast, round(wiped), &Evidence { blocks: 3, ..sound() }), "4 blocks"),
        ] {
            assert_eq!(missing.len(), 1, "{wanted}: {missing:?}");
            assert!(missing[0].contains(wanted), "{wanted}: {missing:?}");
        }
    }
}
