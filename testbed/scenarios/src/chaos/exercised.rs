//! Rejects a run that did not exercise its faults and loads: a fault that had no effect tests nothing.
//!
//! | if the run had | it must show | according to |
//! |---|---|---|
//! | a cut path | frames dropped on it | the switch |
//! | a leader that cannot send or cannot receive | a new leader | the nodes' logs |
//! | an owner that is down or partitioned | a takeover from that owner | the nodes' logs |
//! | one of two paths lost | no takeover | the nodes' logs |
//! | distance, pauses or bursts | a lease that has grown | the nodes' logs |
//! | a victim known in advance | an IKE_AUTH and a rekey that its successor answered | `interrupted` |
//! | a restore without a reboot | a node that found its log shorter than its high-water mark | the nodes' logs |
//! | tiny blocks | an exhausted block; after a join, an installed snapshot | metrics, logs |
//! | a fast SA | many blocks | the logged block grants |
//! | anything | a fault during an exchange, rekey collisions, accepted and refused configurations | clients |
//!
//! `extra` checks the requirements of the other loads.

use std::collections::{BTreeMap, BTreeSet};

use testbed_checkers::revisions::{Attempt, Outcome};
use testbed_net::fixtures::cluster::grants;
use testbed_net::world::switch::FaultCounts;
use testbed_net::world::{account, clock};
use testbed_support::now_us;

use super::Round;
use super::extra::{Load, MANY_BLOCKS};
use super::interrupted::ExchangeKind;
use super::load::{self, Exchange};
use super::nemesis::{Injection, Nemesis};
use crate::prelude::*;

/// What the clients and administrators observed.
pub struct Run<'a> {
    pub load: Load,
    pub rounds: &'a [Round],
    pub exchanges: &'a [Exchange],
    pub attempts: &'a [Attempt],
    /// Number of rekey collisions.
    pub collisions: usize,
}

/// What the nodes and the switch report at the end of a run.
#[derive(Clone, Debug, Default)]
struct Evidence {
    /// Time and previous owner of each takeover caused by a failure.
    takeovers: Vec<(u64, Edge)>,
    /// Time and leader of each leader change that a node logged.
    leaders: Vec<(u64, Edge)>,
    damage: FaultCounts,
    /// Number of times that packets waited for a block.
    block_waits: u64,
    /// The largest number of blocks of any SA.
    blocks: usize,
    snapshot_installed: bool,
    /// A node has found that its `data_dir` is an older copy.
    rolled_back: bool,
    lease_grown: bool,
    witness: Option<Edge>,
}

pub fn check(run: &Run<'_>, cluster: &Cluster) -> Result {
    let missing = missing(run, &Evidence::of(cluster)?);
    ensure!(missing.is_empty(), "rejected: the run lacked {}", missing.join(", "));
    Ok(())
}

fn missing(run: &Run<'_>, evidence: &Evidence) -> Vec<String> {
    let Run { load, rounds, exchanges, attempts, collisions } = run;
    let mut missing = Vec::new();
    let mut require = |present: bool, what: String| {
        if !present {
            missing.push(what);
        }
    };
    for round in *rounds {
        let (injection, during) = (&round.injection, round.during_us());
        let (kind, name) = (injection.nemesis, injection.nemesis.name());
        require(!kind.cuts_paths() || round.cut > 0, format!("a frame dropped by {name}"));
        let another =
            |(at_us, leader): &(u64, Edge)| during.contains(at_us) && *leader != injection.roles.leader;
        require(
            !kind.deposes_leader() || evidence.leaders.iter().any(another),
            format!("another leader in {name}"),
        );
        let taken = |(at_us, from): &(u64, Edge)| during.contains(at_us) && injection.affects(*from);
        let took = evidence.takeovers.iter().any(taken);
        let hit = || injection.isolated.iter().chain(&injection.down);
        let only_witness = hit().next().is_some() && hit().all(|edge| Some(*edge) == evidence.witness);
        require(
            !kind.causes_takeover() || took || only_witness,
            format!("a takeover from a node hit by {name}"),
        );
        let undisturbed = !evidence.takeovers.iter().any(|(at_us, _)| during.contains(at_us));
        require(kind != Nemesis::PathLost || undisturbed, format!("a round of {name} without a takeover"));
    }
    let had = |is: fn(&Injection) -> bool| rounds.iter().any(|round| is(&round.injection));
    if had(|injection| injection.nemesis.victim(injection.roles).is_some()) {
        for within in [ExchangeKind::Auth, ExchangeKind::Rekey] {
            let mut caught = rounds.iter().flat_map(|round| &round.interrupted);
            let present = caught.any(|caught| caught.exchange == within && caught.is_answered_by_successor());
            require(present, format!("a takeover during {within}"));
        }
    }
    let FaultCounts { lost, duplicated, corrupted, delayed, .. } = evidence.damage;
    let every = [lost, duplicated, corrupted, delayed].iter().all(|count| *count > 0);
    require(
        every || !had(|injection| injection.nemesis == Nemesis::Rough),
        "frames with every kind of damage".into(),
    );
    require(
        evidence.rolled_back
            || !had(|injection| matches!(injection.nemesis, Nemesis::Restored | Nemesis::RestoredMajority)),
        "a restore that was detected".into(),
    );
    require(
        evidence.lease_grown
            || !had(|it| matches!(it.nemesis, Nemesis::Distant | Nemesis::Pauses | Nemesis::Bursts)),
        "a lease that has grown".into(),
    );
    if *load == Load::Tiny {
        require(evidence.block_waits > 0, "an exhausted block".into());
        let joined = had(|injection| injection.nemesis.joins());
        require(evidence.snapshot_installed || !joined, "a snapshot that was installed".into());
    }
    let many = *load != Load::Fast || evidence.blocks >= MANY_BLOCKS;
    require(many, format!("an SA that crossed {MANY_BLOCKS} blocks"));

    require(
        rounds.iter().any(|round| round.during_exchange.is_some()),
        "a fault during a client exchange".into(),
    );
    let gone = |exchange: &Exchange| exchange.done && exchange.what == load::DELETE;
    require(exchanges.iter().any(gone), "a client that connected and disconnected".into());
    require(*collisions > 0, "a rekey collision".into());
    let done = attempts.iter().filter(|attempt| matches!(attempt.outcome, Outcome::Done(_)));
    require(done.count() > 1, "two accepted configurations".into());
    require(
        attempts.iter().any(|attempt| attempt.outcome == Outcome::Refused),
        "a refused configuration".into(),
    );
    missing
}

impl Evidence {
    fn of(cluster: &Cluster) -> Result<Evidence> {
        let takeovers = logged_events(cluster, "handover moved", |line| match line.field("cause")? {
            "failure" => line.field("from").ok().map(Edge::named).transpose(),
            _ => Ok(None),
        })?;
        let leaders =
            logged_events(cluster, "raft leader", |line| Edge::named(line.field("leader")?).map(Some))?;
        let (block_waits, blocks) = (block_waits(cluster)?, most_blocks(cluster)?);
        let snapshot_installed = cluster.logs().iter().any(|(_, log)| log.contains("installed a snapshot"));
        let rolled_back = cluster.logs().iter().any(|(_, log)| log.contains("data_dir is an older copy"));
        let lease_grown = cluster.logs().iter().any(|(_, log)| log.contains("code=lease-grown"));
        let damage = cluster.fabric.fault_counts();
        Ok(Evidence {
            takeovers,
            leaders,
            damage,
            block_waits,
            blocks,
            snapshot_installed,
            rolled_back,
            lease_grown,
            witness: cluster.witness(),
        })
    }
}

/// Returns how often packets waited for a block, since each node's last start.
pub fn block_waits(cluster: &Cluster) -> Result<u64> {
    let of_node = |edge| Ok(cluster.node(edge).metric("pontoon_esp_block_waits_total", "")? as u64);
    cluster.present().into_iter().map(of_node).sum()
}

/// Returns the largest number of blocks granted to any SA.
pub fn most_blocks(cluster: &Cluster) -> Result<usize> {
    let mut ends: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
    for grant in grants(cluster)? {
        ends.entry(grant.spi).or_default().insert(grant.last);
    }
    Ok(ends.values().map(BTreeSet::len).max().unwrap_or_default())
}

/// Returns the time and node of each log line that contains `words`. `read` extracts the node or skips the line.
fn logged_events(
    cluster: &Cluster,
    words: &str,
    read: impl Fn(&account::LogLine<'_>) -> Result<Option<Edge>>,
) -> Result<Vec<(u64, Edge)>> {
    let (now_us, mut all) = (now_us(), Vec::new());
    for (_, log) in cluster.logs() {
        for line in account::lines_with(&log, words) {
            let at_us = line.at_us()?;
            let at_us = if cluster.own_clocks() { clock::unshift(at_us, now_us) } else { at_us };
            all.extend(read(&line)?.map(|edge| (at_us, edge)));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::interrupted::Interrupted;
    use super::*;

    fn edge(number: u8) -> Edge {
        Edge::named(&format!("edge-{number}")).unwrap()
    }

    /// Returns a round from 100 to 300 us, in which edge-1 was the leader and was hit.
    fn round(nemesis: Nemesis) -> Round {
        Round {
            injection: Injection::for_test(nemesis, edge(1), 100),
            prepared_us: 0,
            injected_us: 100,
            healed_us: 200,
            lease_us: 0,
            outage: Duration::ZERO,
            converged: Duration::from_micros(100),
            during_exchange: Some("IKE_AUTH"),
            interrupted: [ExchangeKind::Auth, ExchangeKind::Rekey]
                .map(|within| Interrupted::for_test(within, 3))
                .to_vec(),
            cut: 1,
        }
    }

    /// Returns what a run lacks given `evidence`, with all client-side requirements met.
    fn missing_in(load: Load, round: Round, evidence: &Evidence) -> Vec<String> {
        let attempt = |outcome| Attempt { by: "edge-1".into(), from_us: 1, to_us: 2, after: 1, outcome };
        let exchange = Exchange { what: load::DELETE, from_us: 1, to_us: 2, done: true };
        let attempts = [Outcome::Done(2), Outcome::Done(3), Outcome::Refused].map(attempt);
        let run = Run { load, rounds: &[round], exchanges: &[exchange], attempts: &attempts, collisions: 1 };
        missing(&run, evidence)
    }

    fn complete_evidence() -> Evidence {
        Evidence {
            witness: None,
            takeovers: vec![(150, edge(1))],
            leaders: vec![(150, edge(2))],
            damage: FaultCounts {
                lost: 1,
                duplicated: 1,
                corrupted: 1,
                delayed: 1,
                ..FaultCounts::default()
            },
            block_waits: 1,
            blocks: MANY_BLOCKS,
            snapshot_installed: true,
            rolled_back: true,
            lease_grown: true,
        }
    }

    #[test]
    fn fully_exercised_run_is_accepted() {
        for nemesis in Nemesis::ALL {
            let mut evidence = complete_evidence();
            evidence.takeovers.retain(|_| nemesis != Nemesis::PathLost);
            for load in Load::ALL {
                assert_eq!(missing_in(load, round(nemesis), &evidence), Vec::<String>::new(), "{nemesis:?}");
            }
        }
    }

    #[test]
    fn run_with_missing_evidence_is_rejected() {
        let (alone, wiped) = (Nemesis::LeaderAlone, Nemesis::Wiped);
        let steady = |round, evidence: Evidence| missing_in(Load::Steady, round, &evidence);
        for (missing, wanted) in [
            (steady(round(Nemesis::PathLost), complete_evidence()), "without a takeover"),
            (
                steady(round(alone), Evidence { leaders: vec![(150, edge(1))], ..complete_evidence() }),
                "another leader",
            ),
            (
                steady(round(alone), Evidence { leaders: vec![(301, edge(2))], ..complete_evidence() }),
                "another leader",
            ),
            (
                steady(round(alone), Evidence { takeovers: vec![(150, edge(2))], ..complete_evidence() }),
                "a takeover from",
            ),
            (
                steady(round(wiped), Evidence { takeovers: vec![(99, edge(1))], ..complete_evidence() }),
                "a takeover from",
            ),
            (steady(Round { cut: 0, ..round(alone) }, complete_evidence()), "a frame dropped"),
            (
                steady(Round { during_exchange: None, ..round(alone) }, complete_evidence()),
                "during a client exchange",
            ),
            (
                steady(
                    Round { interrupted: vec![Interrupted::for_test(ExchangeKind::Auth, 3)], ..round(alone) },
                    complete_evidence(),
                ),
                "during a Child SA rekey",
            ),
            (
                steady(
                    Round {
                        interrupted: vec![
                            Interrupted::for_test(ExchangeKind::Auth, 1),
                            Interrupted::for_test(ExchangeKind::Rekey, 2),
                        ],
                        ..round(alone)
                    },
                    complete_evidence(),
                ),
                "during IKE_AUTH",
            ),
            (
                steady(
                    round(Nemesis::Rough),
                    Evidence { damage: FaultCounts::default(), ..complete_evidence() },
                ),
                "every kind of damage",
            ),
            (
                missing_in(Load::Tiny, round(wiped), &Evidence { block_waits: 0, ..complete_evidence() }),
                "exhausted block",
            ),
            (
                missing_in(
                    Load::Tiny,
                    round(wiped),
                    &Evidence { snapshot_installed: false, ..complete_evidence() },
                ),
                "a snapshot",
            ),
            (
                steady(round(Nemesis::Restored), Evidence { rolled_back: false, ..complete_evidence() }),
                "a restore",
            ),
            (
                missing_in(Load::Fast, round(wiped), &Evidence { blocks: 1, ..complete_evidence() }),
                "2 blocks",
            ),
        ] {
            assert_eq!(missing.len(), 1, "{wanted}: {missing:?}");
            assert!(missing[0].contains(wanted), "{wanted}: {missing:?}");
        }
    }
}
