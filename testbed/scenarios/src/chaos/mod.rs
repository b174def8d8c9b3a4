//! `cargo chaos`: injects a seeded sequence of network and node faults into a cluster under load, then checks all
//! captured packets, logs and command results.
//!
//! ```text
//!   five nodes on a lossy fabric          continuous workload
//!     8 tunnels, a datagram each 10 ms      clients that connect, rekey and leave; two that stay and rekey
//!                                           an administrator per node; one of the loads in `extra`
//!   round     stable ─> inject ─> hold: the majority serves in the last second ─> heal ─> converged within 5 s
//!   end       I1 to I11 over every frame; nodes without quorum stopped sending; revisions are linearizable;
//!             skipped sequence numbers; rekeys; `extra_checks`; final reads are equal on all nodes
//! ```
//!
//! `nemesis` defines the faults, `load` the workload, and `interrupted` the clients that a fault hits in the middle of
//! an exchange. A run that did not exercise its faults is rejected, not passed: see `exercised`.

mod checks;
mod exercised;
mod extra;
mod extra_checks;
mod interrupted;
mod load;
pub mod nemesis;
pub mod operations;
pub mod own;
pub mod recover;
mod rekey_collision;
mod restored;
pub(crate) mod scenarios;
mod silence;
mod storm;
mod work;

use std::net::IpAddr;

use checks::RunRecord;
use crypto::rng::{Rng, SeededRng};
use extra::ExtraLoad;
use interrupted::{Interrupted, PendingExchanges};
use load::History;
use nemesis::{Injection, Roles};
use testbed_checkers::history::{Absence, MembersReport};
use testbed_net::client::IKE as TEST_CLIENT_IKE;
use testbed_net::fixtures::cluster::of_client;
use testbed_net::fixtures::single_node::IKE;
use testbed_net::fixtures::tunnels::Tunnels;
use testbed_net::world::pontoon::CliHandle;
use testbed_net::world::unauthenticated;
use testbed_support::now_us;
use testbed_support::outcome::Stop;

use crate::prelude::*;

pub use checks::GRACE_US;
pub use extra::Load;
pub use nemesis::Nemesis;

const TUNNELS: usize = 8;
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const FAULT_DURATION: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(30);
const ALIVE_REPLIES: usize = 10;

/// Final part of a fault, during which the remaining majority must serve every tunnel.
const SERVING_WINDOW: Duration = Duration::from_secs(1);

/// Time allowed for the cluster to converge after a fault is healed.
const CONVERGED_WITHIN: Duration = Duration::from_secs(5);
/// The limit when healing includes a join, which fetches the whole log. Tunnels must still be served within
/// `CONVERGED_WITHIN`.
const JOINED_WITHIN: Duration = Duration::from_secs(20);

/// Name prefix of the clients whose SAs change during a run, because they reconnect or rekey.
const TRANSIENT_PREFIX: &str = "visitor";
/// Name prefix of the client that stays connected and rekeys.
const REKEYER: &str = "visitor-rekeying";

/// The faults of a run, in order.
#[derive(Clone, Debug)]
pub struct Plan {
    pub nodes: usize,
    pub seed: u64,
    pub faults: Vec<Nemesis>,
    pub load: Load,
    /// Whether the last node is a witness.
    pub witness: bool,
    /// Whether service and convergence have deadlines. Without them, the result does not depend on the host's speed.
    pub timed: bool,
}

impl Plan {
    /// Draws `rounds` faults from `among` in an order set by the seed.
    pub fn from_seed(nodes: usize, seed: u64, rounds: usize, among: &[Nemesis]) -> Plan {
        let faults = shuffled(seed, rounds, among);
        Plan { nodes, seed, faults, load: Load::of_seed(seed), witness: false, timed: true }
    }

    /// Returns the plan without the faults that this machine cannot inject, noting each. Skips the run if none remain.
    fn supported(&self, env: &TestEnv) -> Result<Plan> {
        let mut faults = Vec::new();
        let mut why = Ok(());
        for &nemesis in &self.faults {
            match nemesis.require(self.nodes) {
                Ok(()) => faults.push(nemesis),
                Err(stop) => {
                    env.note(format_args!("SKIPPED {}: {stop}", nemesis.name()));
                    why = Err(stop);
                }
            }
        }
        if faults.is_empty() {
            why?;
        }
        Ok(Plan { faults, ..self.clone() })
    }
}

/// Draws `count` items from `among`. Each occurs once before any repeats.
fn shuffled<T: Copy>(seed: u64, count: usize, among: &[T]) -> Vec<T> {
    let (mut rng, mut drawn, mut left) = (SeededRng::new(seed), Vec::new(), Vec::new());
    while drawn.len() < count && !among.is_empty() {
        if left.is_empty() {
            left = among.to_vec();
        }
        drawn.push(left.swap_remove(rng.u32() as usize % left.len()));
    }
    drawn
}

/// The result of one round.
#[derive(Debug)]
struct Round {
    injection: Injection,
    /// Every tunnel carried traffic between this time and the fault.
    prepared_us: u64,
    /// When the fault was in place.
    injected_us: u64,
    healed_us: u64,
    /// The longest lease of an isolated node.
    lease_us: u64,
    /// The longest outage of any tunnel.
    outage: Duration,
    converged: Duration,
    /// A client exchange that was in progress when the fault was injected.
    during_exchange: Option<&'static str>,
    /// Outcomes of the exchanges that were interrupted at the victim.
    interrupted: Vec<Interrupted>,
    /// Frames dropped on cut paths.
    cut: u64,
}

/// Runs a plan. Also fails if the run did not exercise its faults.
pub fn run(env: &TestEnv, plan: &Plan) -> Result {
    let plan = &plan.supported(env)?;
    env.note(format_args!("seed {}, load {}", plan.seed, plan.load.name()));
    let ike = vec![IKE.to_owned(), TEST_CLIENT_IKE.to_owned()];
    let gateway = Gateway { ike, ..Gateway::default() };
    let own_clocks = plan.faults.iter().any(|nemesis| nemesis.skews_clocks());
    let (nodes, impairment_seed, build) = (plan.nodes, Some(plan.seed), plan.load.build());
    let second_path = plan.faults.contains(&Nemesis::PathLost);
    let shape = ClusterSpec {
        nodes,
        impairment_seed,
        own_clocks,
        build,
        second_path,
        witness: plan.witness,
        ..ClusterSpec::relaxed()
    };
    let settings = Settings { log_keys: true, ..Settings::default() };
    let mut fixture = ClusterFixture::loaded(env, shape, &gateway, &settings)?;
    let tunnels = Tunnels::connect(&fixture.client, TUNNELS)?;
    let mut visits = vec![unauthenticated::send_burst(&fixture.cluster)?];
    let extra = ExtraLoad::start(plan.load, &fixture, tunnels.addresses(), plan.seed)?;
    let reported = of_client(&fixture.client)?;
    let rekeying = Tunnels::named(&fixture.client, REKEYER, 1)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probe = |&from: &IpAddr| EchoProbe::start(&fixture.cluster.client, from, PROBE_INTERVAL);
    let probes: Vec<EchoProbe> = tunnels.addresses().iter().map(probe).collect::<Result<_>>()?;
    let under_rekeys: Vec<EchoProbe> = rekeying.addresses().iter().map(probe).collect::<Result<_>>()?;
    let tools: Vec<CliHandle> =
        fixture.cluster.edges().map(|edge| fixture.cluster.node(edge).cli_handle()).collect();
    let crossing = rekey_collision::start(&fixture.cluster, tools.clone())?;
    let (history, first) =
        (History::default(), load::active_revision(&tools[0]).context("no configuration")?);
    let toml = gateway.toml();
    let rounds = load::run_with_workload(&mut fixture, &toml, &tools, &history, |cluster, client| {
        all_rounds(cluster, client, plan, &probes, &history, &extra)
    })?;
    let collisions = crossing.end()?.concat();
    let extra = extra.end(&fixture)?;
    drop((probes, under_rekeys));
    for round in &rounds {
        env.note(format_args!("{round}"));
    }
    env.note(format_args!("{}", fixture.cluster.fabric.fault_counts()));
    env.note(extra);
    let last = final_reads(&tools)?;
    // The burst needs a balanced cluster, and a node that several faults have hit declines segments for minutes.
    fixture.cluster.wait_no_flapping()?;
    visits.push(unauthenticated::send_burst(&fixture.cluster)?);
    let ended = RunRecord { plan, rounds, history, collisions, visits, initial_sas: reported, first, last };
    ended.check(env, &fixture, check)
}

fn all_rounds(
    cluster: &mut Cluster,
    client: &Charon,
    plan: &Plan,
    probes: &[EchoProbe],
    history: &History,
    extra: &ExtraLoad,
) -> Result<Vec<Round>> {
    let mut rng = SeededRng::new(plan.seed);
    let mut rounds = Vec::new();
    for (number, &nemesis) in plan.faults.iter().enumerate() {
        let what = || format!("round {}, {}", number + 1, nemesis.name());
        let ended = round(cluster, client, nemesis, plan.timed, (probes, history, extra), &mut rng);
        rounds.push(ended.map_err(|stop| match stop {
            Stop::Failed(why) => Stop::Failed(format!("{}: {why}", what())),
            skipped => skipped,
        })?);
    }
    Ok(rounds)
}

fn round(
    cluster: &mut Cluster,
    client: &Charon,
    nemesis: Nemesis,
    timed: bool,
    (probes, history, extra): (&[EchoProbe], &History, &ExtraLoad),
    rng: &mut dyn Rng,
) -> Result<Round> {
    cluster.wait_no_flapping()?;
    cluster.wait_balanced()?;
    cluster.wait_no_moves()?;
    let prepared_us = now_us();
    wait_all_alive(probes, Instant::now(), TIMEOUT)?;
    let damage = cluster.fabric.fault_counts();
    let (roles, pending) = prepare_round(cluster, client, nemesis)?;
    let mut injection = Injection::start(nemesis, cluster, roles, rng)?;
    let injected_us = now_us();
    pending.iter().try_for_each(PendingExchanges::release)?;
    extra.set_move_node(cluster.present().first().map(|edge| cluster.node(*edge).cli_handle()));
    std::thread::sleep(FAULT_DURATION);
    if nemesis.leaves_majority() {
        wait_all_alive(probes, Instant::now() - SERVING_WINDOW, if timed { Duration::ZERO } else { TIMEOUT })
            .context("during the fault")?;
    }
    let cut = cluster.fabric.fault_counts().cut - damage.cut;
    extra.set_move_node(None);
    let lease_us = silence::longest_lease_us(cluster, &injection.isolated)?;
    let (healed, healed_us) = (Instant::now(), now_us());
    injection.end(cluster)?;
    wait_all_alive(probes, healed, TIMEOUT)?;
    let outage =
        probes.iter().map(|probe| probe.longest_silence(injection.started)).max().unwrap_or_default();
    let served = probes.iter().filter_map(|probe| probe.next_reply(healed)).max().unwrap_or_default();
    ensure!(
        !timed || served <= CONVERGED_WITHIN,
        "a tunnel took {} ms to recover after the fault was healed",
        served.as_millis()
    );
    cluster.wait_ready()?;
    let ready = healed.elapsed();
    cluster.wait_served()?;
    let converged = healed.elapsed();
    let during_exchange = history.exchanges().iter().find_map(|exchange| {
        (exchange.from_us < injection.started_us && injection.started_us < exchange.to_us)
            .then_some(exchange.what)
    });
    let limit = if nemesis.joins() { JOINED_WITHIN } else { CONVERGED_WITHIN };
    ensure!(
        !timed || converged <= limit,
        "convergence took {} ms after the fault was healed; all nodes were ready after {} ms",
        converged.as_millis(),
        ready.as_millis()
    );
    let interrupted = pending.map_or(Ok(Vec::new()), PendingExchanges::end)?;
    Ok(Round {
        injection,
        prepared_us,
        injected_us,
        healed_us,
        lease_us,
        outage,
        converged,
        during_exchange,
        interrupted,
        cut,
    })
}

/// Determines the roles and sets up pending exchanges at the victim. That takes seconds, so it retries if the roles
/// change.
fn prepare_round(
    cluster: &Cluster,
    client: &Charon,
    nemesis: Nemesis,
) -> Result<(Roles, Option<PendingExchanges>)> {
    let roles = || -> Result<Roles> {
        Ok(Roles { leader: cluster.leader()?, owner: cluster.owner_of(&client.only_sa("client0")?)? })
    };
    eventually(TIMEOUT, || {
        let before = roles()?;
        let pending =
            nemesis.victim(before).map(|victim| PendingExchanges::prepare(cluster, victim)).transpose()?;
        let now = roles()?;
        if now != before {
            if let Some(pending) = pending {
                pending.release()?;
                pending.end()?;
            }
            return Err(format!("{before:?} became {now:?}").into());
        }
        Ok((now, pending))
    })
}

/// Waits until every tunnel has carried several probes since `since`.
pub(crate) fn wait_all_alive(probes: &[EchoProbe], since: Instant, timeout: Duration) -> Result {
    for (number, probe) in probes.iter().enumerate() {
        probe.wait_for(since, ALIVE_REPLIES, timeout).context(format!("tunnel {number}"))?;
    }
    Ok(())
}

/// Waits until all nodes report the same revision, and returns it.
fn final_reads(tools: &[CliHandle]) -> Result<u64> {
    eventually(CONVERGED_WITHIN, || {
        let reported: Vec<_> = tools.iter().map(load::active_revision).collect();
        ensure!(
            reported.windows(2).all(|pair| pair[0] == pair[1]),
            "the nodes report revisions {reported:?}"
        );
        reported.first().copied().flatten().context("no node reports a revision")
    })
}

impl Round {
    /// Returns the interval from injection to convergence.
    fn during_us(&self) -> std::ops::Range<u64> {
        self.injection.started_us..self.healed_us + self.converged.as_micros() as u64
    }

    /// Returns whether `page` is from a node that was restored and rebooted, and may not have relearned its term yet.
    fn may_have_lost_term(&self, page: &MembersReport) -> bool {
        self.injection.nemesis == Nemesis::RestoredRebooted
            && self.injection.down.iter().any(|edge| edge.to_string() == page.node)
            && self.during_us().contains(&page.at_us)
    }

    /// Returns the nodes that restarted or rejoined in this round, whose state may have regressed until convergence.
    fn absences(&self) -> Vec<Absence> {
        let restarted = self.injection.nemesis.restarts() || self.injection.nemesis.joins();
        let absence = |edge: &Edge| Absence {
            node: edge.to_string(),
            from_us: self.during_us().start,
            to_us: self.during_us().end,
        };
        self.injection.down.iter().filter(|_| restarted).map(absence).collect()
    }
}

impl std::fmt::Display for Round {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Round { injection, outage, converged, during_exchange, interrupted, .. } = self;
        // Mark the leader: if it is hit, an election precedes the takeover.
        let name =
            |edge: &Edge| format!("{}{edge}", if *edge == injection.roles.leader { "leader " } else { "" });
        let names = |edges: &[Edge]| edges.iter().map(name).collect::<Vec<_>>().join(", ");
        let targets = match (injection.isolated.as_slice(), injection.down.as_slice()) {
            ([], []) => String::new(),
            (silent, []) => format!(" ({})", names(silent)),
            (_, down) => format!(" ({})", names(down)),
        };
        write!(
            f,
            "{}{targets}: longest outage {} ms, converged {} ms after healing",
            injection.nemesis.name(),
            outage.as_millis(),
            converged.as_millis()
        )?;
        during_exchange.map_or(Ok(()), |what| write!(f, "; during {what}"))?;
        let mut resumed = interrupted.iter().filter(|interrupted| interrupted.is_answered_by_successor());
        resumed.try_for_each(|interrupted| write!(f, "; {} resumed on another node", interrupted.exchange))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_deterministic_and_covers_every_fault() {
        let plan = |seed| Plan::from_seed(5, seed, 2 * Nemesis::ALL.len(), &Nemesis::ALL).faults;
        assert_eq!(plan(1), plan(1));
        assert_ne!(plan(1), plan(2));
        for half in plan(3).chunks(Nemesis::ALL.len()) {
            let mut half = half.to_vec();
            half.sort();
            assert_eq!(half, Nemesis::ALL);
        }
        assert!(Plan::from_seed(5, 1, 3, &[]).faults.is_empty());
    }
}
