//! Runs the checks in rounds, decides whether this node is evacuated, and reports that.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ipsec::types::Incarnation;
use node_io::clock::{Clock, SystemClock};
use node_observe::{HealthCode, Observe};
use raft::Cluster;
use raft::state::{Draining, Member, NodeId, State};
use tokio::sync::watch;

use super::Network;
use super::cluster_links::ClusterLinks;
use super::compare::Results;
use super::memory::Memory;
use super::side::Side;
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::failover::hold_down::{HoldDown, Loss};
use crate::failover::judgement::Symptoms;
use crate::failover::liveness::PeerState;
use crate::failover::monitor::PeerMonitor;
use crate::failover::placement::{self, LeaderView};
use crate::failover::takeover::serves;
use crate::proto::{CheckKind, CheckOutcome, CheckReport, CheckResult};

const SIDES: [&str; 2] = ["outside", "inside"];

/// The length of a round, unless the lease is longer.
const ROUND_MIN: Duration = Duration::from_millis(200);
/// A reply that takes longer has waited in a queue.
const PROMPT: Duration = Duration::from_millis(10);
/// Rounds after which this node's results are too old to report.
const STALE_ROUNDS: u32 = 3;
/// Rounds between requests for the addresses of a node that has not reported them, or for the results that a side needs.
const ADDRESS_ROUNDS: u64 = 5;
/// Rounds for which the alarm outlasts the last failure, so that intermittent loss raises it once.
const ALARM_ROUNDS: u64 = 10;
/// Rounds for which a node waits for one with a lower ID that is also worse than the others.
const TURN_ROUNDS: u64 = 5;
/// The time without the fault after which a node that is needed ends its hold-down.
const NEEDED_AFTER_MS: u64 = 1_000;

/// The handles that the checks use.
#[derive(Debug)]
pub struct CheckContext {
    pub cluster: Cluster,
    pub rpc: Rpc,
    pub monitor: PeerMonitor,
    pub observe: Observe,
    pub data_dir: PathBuf,
    pub lease_ms: u64,
    /// Set while this node cannot carry traffic, as without a carrier.
    pub impaired: watch::Receiver<bool>,
    /// Set while this node should own no segments.
    pub evacuated: watch::Sender<bool>,
}

/// Restores `evacuated` from the previous process at once, and returns the task.
pub fn start(ctx: CheckContext, network: Box<dyn Network>) -> impl Future<Output = ()> + Send {
    let (memory, mut hold) = (Memory::read(&ctx.data_dir), HoldDown::default());
    if memory.evacuated {
        hold.fail(SystemClock.now(), SystemClock.now(), Loss::Evacuated);
    }
    ctx.evacuated.send_replace(memory.evacuated);
    let interval = ROUND_MIN.max(Duration::from_millis(ctx.lease_ms));
    let (report, latest) = watch::channel((Instant::now(), CheckReport::default()));
    let current = move || {
        let (at, report) = latest.borrow().clone();
        if at.elapsed() < STALE_ROUNDS * interval { report } else { CheckReport::default() }
    };
    let (own, impaired) = (current.clone(), ctx.impaired.clone());
    ctx.rpc.register(method::CHECKS, move |_, (): ()| std::future::ready(current()));
    // The gateway for which a witness asks cannot see whether this node could replace it.
    ctx.rpc.register(method::CHECKS_OF, move |_, _: u64| {
        std::future::ready(if *impaired.borrow() { CheckReport::default() } else { own() })
    });
    let has_run =
        ctx.cluster.state().members().get(ctx.cluster.node()).is_some_and(|it| it.incarnation.0 != 0);
    let has_just_joined = !has_run && memory == Memory::default();
    let (stored, changes) = watch::channel(memory.clone());
    let writer = store(changes, ctx.data_dir.clone());
    let (sides, addresses) = Default::default();
    let mut checks = Checks {
        ctx,
        network,
        interval,
        sides,
        memory,
        has_just_joined,
        hold,
        links: ClusterLinks::new(interval),
        addresses,
        report,
        round: 0,
        alarm_until: 0,
        waited: 0,
    };
    let rounds = async move {
        loop {
            let start = Instant::now();
            checks.round().await;
            if *stored.borrow() != checks.memory {
                stored.send_replace(checks.memory.clone());
            }
            // Rates are compared between rounds, so these keep their length. Replies need time even after a pause.
            tokio::time::sleep(interval.saturating_sub(start.elapsed()).max(interval / 2)).await;
        }
    };
    async move {
        let _: (!, ()) = tokio::join!(rounds, writer);
    }
}

/// Writes each change, apart from the rounds, which a slow disk must not delay.
async fn store(mut changes: watch::Receiver<Memory>, data_dir: PathBuf) {
    while changes.changed().await.is_ok() {
        let (memory, data_dir) = (changes.borrow_and_update().clone(), data_dir.clone());
        if let Ok(Err(error)) = raft::blocking::run_blocking(move || memory.write(&data_dir)).await {
            tracing::warn!(%error, "cannot store which network checks have succeeded");
        }
    }
}

struct Checks {
    ctx: CheckContext,
    network: Box<dyn Network>,
    interval: Duration,
    sides: [Side; 2],
    memory: Memory,
    /// Whether this is the member's first process. One that has served without replies on a side keeps doing so.
    has_just_joined: bool,
    hold: HoldDown,
    links: ClusterLinks,
    /// The other gateways' addresses on each side, and the process that reported them.
    addresses: BTreeMap<NodeId, (Incarnation, [Option<IpAddr>; 2])>,
    report: watch::Sender<(Instant, CheckReport)>,
    round: u64,
    alarm_until: u64,
    /// Consecutive rounds in which this node was worse than the others.
    waited: u64,
}

impl Checks {
    fn is_held(&self) -> bool {
        self.hold.is_held(SystemClock.now())
    }

    fn fail(&mut self) {
        let now = SystemClock.now();
        self.hold.fail(now, now, Loss::Evacuated);
    }

    async fn round(&mut self) {
        self.round += 1;
        let judgement = self.ctx.monitor.judgement();
        let round_trips = self.ctx.monitor.take_shortest_round_trips();
        let (state, me) = (self.ctx.cluster.state(), self.ctx.cluster.node());
        let is_witness = |node| state.members().is_witness(node);
        let traffic = || self.network.cluster_traffic();
        self.ctx.monitor.set_congested(self.links.round(
            &judgement.losses,
            is_witness,
            &round_trips,
            traffic,
        ));
        let is_alive = |member: &&Member| self.ctx.monitor.state(member.id) == Some(PeerState::Alive);
        let others: Vec<&Member> = state.members().gateways().filter(is_alive).collect();
        self.addresses.retain(|node, (incarnation, _)| state.members().is_running(*node, *incarnation));
        let own = self.check(&others);
        if self.sides.iter().any(|side| side.probes.is_measuring()) {
            tokio::time::sleep(PROMPT).await;
            self.sides.iter_mut().for_each(|side| side.probes.read_prompt_replies());
        }
        let mut problems: Vec<String> =
            own.iter().filter_map(|result| describe(result, &state, &*self.network)).collect();
        let must_compare = !problems.is_empty() || self.is_held();
        let is_unproven = self.sides.iter().any(Side::needs_comparison);
        let is_address_round = self.round.is_multiple_of(ADDRESS_ROUNDS);
        let is_due = |node| is_address_round && (is_unproven || !self.addresses.contains_key(node));
        let distant = if must_compare { self.behind_witness(&state) } else { Vec::new() };
        let direct = others.iter().filter(|it| distant.iter().all(|(node, _)| node.id != it.id));
        let direct = direct.filter(|it| must_compare || is_due(&it.id)).map(|it| (*it, None));
        let asked: Vec<_> = direct.chain(distant.iter().map(|(node, via)| (*node, Some(*via)))).collect();
        let mut results = self.gather(&asked).await;
        let must_prove = self.has_just_joined || self.is_held();
        for (at, side) in (0..).zip(&mut self.sides).filter(|_| is_unproven) {
            let has_passed = |it: &&CheckResult| it.side == at && it.outcome().has_passed();
            // Later members may share a wrong network, and must not outvote the node that was there first.
            if must_prove {
                let of_earlier = results.0.range(..me).flat_map(|(_, all)| all);
                side.expect_replies(side.never_reached(of_earlier.filter(has_passed)));
            }
            // They are enough for a warning.
            if is_address_round {
                side.suspect(side.never_reached(results.0.values().flatten().filter(has_passed)));
            }
        }
        results.0.insert(me, own);
        let can_compare = self.ctx.cluster.is_started() && !self.ctx.monitor.is_isolated();
        if must_compare && can_compare {
            let distant = distant.iter().map(|(node, _)| node.id).filter(|node| results.0.contains_key(node));
            self.decide(&results, &others, distant.collect());
        } else if self.is_held() {
            self.fail();
        }
        if problems.is_empty() {
            problems.extend(self.sides.iter().zip(SIDES).filter_map(describe_unreached));
        }
        self.publish(problems);
    }

    fn check(&mut self, others: &[&Member]) -> Vec<CheckResult> {
        let (mut report, is_held) = (CheckReport::default(), self.is_held());
        // Later gateways, and evacuated ones, may share a wrong network with this node.
        let reference = others.iter().filter(|it| !it.cut_off).map(|it| it.id).min();
        for (at, (side, proven)) in self.sides.iter_mut().zip(&mut self.memory.sides).enumerate() {
            let nodes = others.iter().filter_map(|it| Some((it.id, self.addresses.get(&it.id)?.1[at]?)));
            report.results.extend(side.probe(&*self.network, at, nodes, reference, proven));
            report.results.extend(side.check_routes(at, proven, is_held));
            report.addresses.push(side.own_address().map(|ip| ip.to_string()).unwrap_or_default());
        }
        self.report.send_replace((Instant::now(), report.clone()));
        report.results
    }

    /// Returns the gateways that could serve but have no link to this node, each with a witness that may reach both. Returns
    /// none while this node has a replacement in reach.
    fn behind_witness<'s>(&self, state: &'s State) -> Vec<(&'s Member, NodeId)> {
        let CheckContext { cluster, monitor, .. } = &self.ctx;
        let peers = monitor.judgement().peers.clone();
        let is_linked = |node: NodeId| {
            monitor.state(node) == Some(PeerState::Alive)
                && peers.get(&node).is_none_or(|it| !it.any(Symptoms::LINK))
        };
        let mut witnesses =
            state.members().iter().filter(|it| it.witness && method::CHECKS_OF.is_known_to(it));
        let witness = witnesses.find(|it| is_linked(it.id)).filter(|_| self.replacements().is_empty());
        let others =
            state.members().gateways().filter(|it| it.id != cluster.node() && it.draining == Draining::No);
        others.filter(|it| !is_linked(it.id)).filter_map(|it| Some((it, witness?.id))).collect()
    }

    /// Asks each member for its results, directly or by way of a witness.
    async fn gather(&mut self, members: &[(&Member, Option<NodeId>)]) -> Results {
        let (rpc, timeout) = (&self.ctx.rpc, self.interval);
        let calls = members.iter().map(|&(member, witness)| async move {
            match witness {
                Some(witness) => rpc.call(witness, method::CHECKS_OF, &member.id.0, timeout).await,
                None => rpc.call(member.id, method::CHECKS, &(), timeout).await,
            }
        });
        let calls: Vec<_> = calls.collect();
        let (reports, mut results) = (join_all(calls).await, Results::default());
        for ((member, _), report) in members.iter().zip(reports) {
            let report = report.unwrap_or_default();
            let addresses = [0, 1].map(|side| report.addresses.get(side)?.parse().ok());
            if addresses != [None; 2] {
                self.addresses.insert(member.id, (member.incarnation, addresses));
                results.0.insert(member.id, report.results);
            }
        }
        results
    }

    /// Evacuates this node if it is worse than the others, another can serve, and no other is being evacuated. The
    /// `distant` gateways can serve once this node no longer leads.
    fn decide(&mut self, results: &Results, others: &[&Member], distant: Vec<NodeId>) {
        let (state, me) = (self.ctx.cluster.state(), self.ctx.cluster.node());
        let is_needed = self.replacements().iter().chain(&distant).all(|node| results.is_worse(*node));
        self.waited = if results.is_worse(me) { self.waited + 1 } else { 0 };
        let goes_first = |other: &Member| match other.cut_off {
            true => serves(&state, other.id),
            false => other.id < me && results.is_worse(other.id) && self.waited <= TURN_ROUNDS,
        };
        let has_fault = match self.is_held() {
            true => results.is_still_failing(me),
            false => self.waited > 0 && !is_needed && !others.iter().any(|other| goes_first(other)),
        };
        if has_fault {
            self.fail();
        } else if is_needed {
            self.hold.shorten(NEEDED_AFTER_MS, SystemClock.now());
        }
    }

    /// Returns the other nodes that accept segments.
    fn replacements(&self) -> Vec<NodeId> {
        let CheckContext { cluster, monitor, .. } = &self.ctx;
        let view = LeaderView { voters: &cluster.status().voters, liveness: &monitor.liveness(cluster) };
        placement::targets(&cluster.state(), view)
            .into_iter()
            .filter(|node| *node != cluster.node())
            .collect()
    }

    fn publish(&mut self, problems: Vec<String>) {
        let (observe, is_held) = (&self.ctx.observe, self.is_held());
        if !problems.is_empty() {
            observe.raise(HealthCode::CheckFailed, node_api::text::findings(&problems));
            self.alarm_until = self.round + ALARM_ROUNDS;
        } else if self.round == self.alarm_until {
            observe.clear(HealthCode::CheckFailed);
        }
        self.memory.evacuated = is_held;
        self.ctx.evacuated.send_if_modified(|flag| std::mem::replace(flag, is_held) != is_held);
        // A node that serves for lack of a replacement must stay ready.
        let must_serve =
            || self.replacements().is_empty() && serves(&self.ctx.cluster.state(), self.ctx.cluster.node());
        observe.check(HealthCode::Evacuated, is_held && !must_serve(), || {
            let left = self.hold.left_ms(SystemClock.now()).div_ceil(1_000);
            match problems.is_empty() {
                true => format!("this node failed network checks, and takes segments again in {left} s"),
                false => format!(
                    "this node fails network checks, and takes no segments until {left} s after they pass"
                ),
            }
        });
    }
}

fn describe_unreached((side, name): (&Side, &str)) -> Option<String> {
    let addresses = Vec::from_iter(side.unreached()?.iter().map(IpAddr::to_string)).join(", ");
    Some(format!(
        "{name}: no reply has ever arrived, although other gateways reach {addresses}: \
         this port or theirs is miswired (check the VLAN, and drain the miswired node), or this node's pings are filtered"
    ))
}

/// Describes a problem. A node that is cut off explains the failed checks towards it, and raises its own alarm.
fn describe(result: &CheckResult, state: &State, network: &dyn Network) -> Option<String> {
    let address = result.is_problem().then_some(&result.target)?;
    let side = SIDES.get(result.side as usize)?;
    let target = match result.kind() {
        CheckKind::Node => {
            format!("{} ({address})", state.members().get(NodeId(result.node)).filter(|it| !it.cut_off)?.name)
        }
        CheckKind::NextHop => format!("the next hop {address}"),
        CheckKind::Monitor => format!("the monitored address {address}"),
        CheckKind::Route => {
            let fix = network.link(result.side as usize).advertisements_fix.filter(|_| address == "::/0");
            let cause = fix
                .map(|fix| format!(": with IPv6 forwarding, router advertisements need `sysctl -w {fix}`"));
            return Some(format!("{side}: the route to {address} is gone{}", cause.unwrap_or_default()));
        }
    };
    Some(match result.outcome() {
        CheckOutcome::LargeLost => format!("{side}: full-sized probes to {target} are lost"),
        CheckOutcome::Lossy => format!("{side}: many probes to {target} are lost"),
        CheckOutcome::Congested => format!("{side}: probes to {target} are lost on a saturated link"),
        _ => format!("{side}: {target} does not respond"),
    })
}
