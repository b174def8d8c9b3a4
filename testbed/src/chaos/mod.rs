//! `cargo chaos`: a cluster under load, its network and its nodes fail by a seed, and everything that was said and sent is
//! judged.
//!
//! ```text
//!   five nodes on a rough fabric          what goes on all the time
//!     8 tunnels, a datagram each 10 ms      clients that connect, rekey, leave; two that stay, and rekey
//!                                           an administrator of each node; and one of the loads in `extra`
//!   round     at rest ─> strike ─> hold: in its last second the majority serves ─> heal ─> converged within 5 s
//!   end       I1 to I11 over every frame; who had no majority was silent; the revisions are those of one
//!             register (S19); blocks and rekeys (S5, S23); what is `beyond`; final reads are equal on all nodes
//! ```
//!
//! `nemesis` is what goes wrong, `load` what goes on, `caught` whom a fault meets in the middle of an exchange. A run that did
//! not exercise what it is for is rejected, not passed: see `exercised`.

mod checks;
mod exercised;
mod extra;
mod extra_checks;
mod interrupted;
mod load;
pub mod nemesis;
mod rekey_collision;
mod restored;
mod silence;
mod storm;
mod work;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crypto::rng::{Rng, SeededRng};

use crate::checkers::history::{Absence, Page};
use crate::ensure;
use crate::fixtures::cluster::{Bridge, Proof, of_client};
use crate::fixtures::single_node::{Gateway, IKE};
use crate::fixtures::tunnels::Tunnels;
use crate::net::charon::{Charon, Settings};
use crate::net::client::IKE as GUESTS_IKE;
use crate::net::world::capture::Extent;
use crate::net::world::cluster::{Cluster, Edge, Shape};
use crate::net::world::pontoon::Tool;
use crate::net::world::probe::Pulse;
use crate::net::world::{Bed, eventually, unauthenticated};
use crate::support::outcome::{Context, Result, Stop};

use crate::support::now_us;
use checks::Ended;
pub use checks::GRACE_US;
use extra::Extra;
pub use extra::Load;
use interrupted::{Caught, Poised};
use load::History;
pub use nemesis::Nemesis;
use nemesis::{Roles, Strike};

const TUNNELS: usize = 8;
const EVERY: Duration = Duration::from_millis(10);
const HOLD: Duration = Duration::from_secs(4);
const PATIENCE: Duration = Duration::from_secs(30);
const FLOWING: usize = 10;

/// In this last part of a fault the majority that it leaves must serve every tunnel again.
const SERVING: Duration = Duration::from_secs(1);

/// How soon after the end of a fault everything must be as it was.
const CONVERGED_WITHIN: Duration = Duration::from_secs(5);
/// Where that takes a join, which fetches the whole log, only the tunnels must be served so soon.
const JOINED_WITHIN: Duration = Duration::from_secs(20);

/// What the clients are called that come and go, or have other SAs in the end than at the beginning.
const VISITOR: &str = "visitor";
/// Who stays and rekeys.
const REKEYER: &str = "visitor-rekeying";

/// What is to go wrong, in order.
#[derive(Clone, Debug)]
pub struct Plan {
    pub nodes: usize,
    pub seed: u64,
    pub strikes: Vec<Nemesis>,
    pub load: Load,
}

impl Plan {
    /// So many rounds: each kind once before any comes again, in an order that the seed says.
    pub fn drawn(nodes: usize, seed: u64, rounds: usize, among: &[Nemesis]) -> Plan {
        let mut rng = SeededRng::new(seed);
        let mut strikes = Vec::new();
        let mut left: Vec<Nemesis> = Vec::new();
        while strikes.len() < rounds && !among.is_empty() {
            if left.is_empty() {
                left = among.to_vec();
            }
            strikes.push(left.swap_remove(rng.u32() as usize % left.len()));
        }
        Plan { nodes, seed, strikes, load: Load::of_seed(seed) }
    }

    /// What of it this machine can do. The rest is left out by name; a plan of which nothing is left is skipped.
    fn possible(&self, bed: &Bed) -> Result<Plan> {
        let mut strikes = Vec::new();
        let mut why = Ok(());
        for &nemesis in &self.strikes {
            match nemesis.require(self.nodes) {
                Ok(()) => strikes.push(nemesis),
                Err(stop) => {
                    bed.note(format_args!("SKIPPED {}: {stop}", nemesis.word()));
                    why = Err(stop);
                }
            }
        }
        if strikes.is_empty() {
            why?;
        }
        Ok(Plan { strikes, ..self.clone() })
    }
}

/// One round, as it went.
#[derive(Debug)]
struct Round {
    strike: Strike,
    healed_us: u64,
    /// The longest time without an answer, of any tunnel.
    silence: Duration,
    converged: Duration,
    /// An exchange of a client was under way when it struck.
    within: Option<&'static str>,
    /// What became of those who were in the hands of the victim.
    caught: Vec<Caught>,
    /// Frames that were cut off.
    cut: u64,
}

/// Runs a plan. An error also when it has not exercised what it is for.
pub fn run(bed: &Bed, plan: &Plan) -> Result {
    let plan = &plan.possible(bed)?;
    bed.note(format_args!("seed {}, load {}", plan.seed, plan.load.word()));
    let ike = vec![IKE.to_owned(), GUESTS_IKE.to_owned()];
    let gateway = Gateway { ike, ..Gateway::default() };
    let own_clocks = plan.strikes.iter().any(|nemesis| nemesis.turns_clocks());
    let (nodes, rough, build) = (plan.nodes, Some(plan.seed), plan.load.build());
    let shape = Shape { nodes, rough, own_clocks, build, ..Shape::unhurried() };
    let settings = Settings { log_keys: true, ..Settings::default() };
    let mut bridge = Bridge::loaded(bed, shape, &gateway, &settings)?;
    let tunnels = Tunnels::connect(&bridge.client, TUNNELS)?;
    let mut visits = vec![unauthenticated::visit(&bridge.cluster)?];
    let extra = Extra::begin(plan.load, &bridge, tunnels.addresses(), plan.seed)?;
    let told = of_client(&bridge.client)?;
    let rekeying = Tunnels::named(&bridge.client, REKEYER, 1)?;
    let proof = Proof::begin(&bridge, Extent::Heads)?;
    let pulse = |&from: &IpAddr| Pulse::start(&bridge.cluster.client, from, EVERY);
    let pulses: Vec<Pulse> = tunnels.addresses().iter().map(pulse).collect::<Result<_>>()?;
    let under_rekeys: Vec<Pulse> = rekeying.addresses().iter().map(pulse).collect::<Result<_>>()?;
    let tools: Vec<Tool> = bridge.cluster.edges().map(|edge| bridge.cluster.node(edge).tool()).collect();
    let crossing = rekey_collision::begin(&bridge.cluster, tools.clone())?;
    let (history, first) = (History::default(), load::in_force(&tools[0]).context("no configuration")?);
    let toml = gateway.toml();
    let rounds = load::during(&mut bridge, &toml, &tools, &history, |cluster, client| {
        all_rounds(cluster, client, plan, &pulses, &history, &extra)
    })?;
    let crossings = crossing.end()?.concat();
    let extra = extra.end(&bridge)?;
    drop((pulses, under_rekeys));
    for round in &rounds {
        bed.note(format_args!("{round}"));
    }
    bed.note(format_args!("{}", bridge.cluster.fabric.damage()));
    bed.note(extra);
    let last = final_reads(&tools)?;
    visits.push(unauthenticated::visit(&bridge.cluster)?);
    let ended = Ended { plan, rounds, history, crossings, visits, told, first, last };
    ended.judge(bed, &bridge, proof)
}

fn all_rounds(
    cluster: &mut Cluster,
    client: &Charon,
    plan: &Plan,
    pulses: &[Pulse],
    history: &History,
    extra: &Extra,
) -> Result<Vec<Round>> {
    let mut rng = SeededRng::new(plan.seed);
    let mut rounds = Vec::new();
    for (number, &nemesis) in plan.strikes.iter().enumerate() {
        let what = || format!("round {}, {}", number + 1, nemesis.word());
        let ended = round(cluster, client, nemesis, (pulses, history, extra), &mut rng);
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
    (pulses, history, extra): (&[Pulse], &History, &Extra),
    rng: &mut dyn Rng,
) -> Result<Round> {
    cluster.wait_balanced()?;
    cluster.wait_still()?;
    all_flow(pulses, Instant::now(), PATIENCE)?;
    let damage = cluster.fabric.damage();
    let (roles, poised) = poise(cluster, client, nemesis)?;
    let mut strike = Strike::begin(nemesis, cluster, roles, rng)?;
    poised.iter().try_for_each(Poised::release)?;
    extra.moves_by(cluster.present().first().map(|edge| cluster.node(*edge).tool()));
    std::thread::sleep(HOLD);
    if nemesis.leaves_majority() {
        all_flow(pulses, Instant::now() - SERVING, Duration::ZERO).context("while the fault lasts")?;
    }
    let cut = cluster.fabric.damage().cut - damage.cut;
    extra.moves_by(None);
    let (healed, healed_us) = (Instant::now(), now_us());
    strike.end(cluster)?;
    all_flow(pulses, healed, PATIENCE)?;
    let silence = pulses.iter().map(|pulse| pulse.longest_silence(strike.begun)).max().unwrap_or_default();
    let served = pulses.iter().filter_map(|pulse| pulse.next_answer(healed)).max().unwrap_or_default();
    ensure!(
        served <= CONVERGED_WITHIN,
        "a tunnel was served only {} ms after it was healed",
        served.as_millis()
    );
    cluster.wait_ready()?;
    cluster.wait_served()?;
    let converged = healed.elapsed();
    let within = history.exchanges().iter().find_map(|exchange| {
        (exchange.from_us < strike.begun_us && strike.begun_us < exchange.to_us).then_some(exchange.what)
    });
    let limit = if nemesis.joins() { JOINED_WITHIN } else { CONVERGED_WITHIN };
    ensure!(converged <= limit, "converged only {} ms after it was healed", converged.as_millis());
    let caught = poised.map_or(Ok(Vec::new()), Poised::end)?;
    Ok(Round { strike, healed_us, silence, converged, within, caught, cut })
}

/// Who is who, and guests in the hands of the victim. They take seconds to get there: who leads may have changed by then.
fn poise(cluster: &Cluster, client: &Charon, nemesis: Nemesis) -> Result<(Roles, Option<Poised>)> {
    let roles = || -> Result<Roles> {
        Ok(Roles { leader: cluster.leader()?, owner: cluster.owner_of(&client.only("client0")?)? })
    };
    eventually(PATIENCE, || {
        let before = roles()?;
        let poised = nemesis.victim(before).map(|victim| Poised::before(cluster, victim)).transpose()?;
        let now = roles()?;
        if now != before {
            if let Some(poised) = poised {
                poised.release()?;
                poised.end()?;
            }
            return Err(format!("{before:?} became {now:?}").into());
        }
        Ok((now, poised))
    })
}

fn all_flow(pulses: &[Pulse], since: Instant, patience: Duration) -> Result {
    for (number, pulse) in pulses.iter().enumerate() {
        pulse.wait_for(since, FLOWING, patience).context(format!("tunnel {number}"))?;
    }
    Ok(())
}

/// All nodes tell the same revision in the end, which is given.
fn final_reads(tools: &[Tool]) -> Result<u64> {
    eventually(CONVERGED_WITHIN, || {
        let told: Vec<_> = tools.iter().map(load::in_force).collect();
        ensure!(told.windows(2).all(|pair| pair[0] == pair[1]), "the nodes tell of revisions {told:?}");
        told.first().copied().flatten().context("no node tells a revision")
    })
}

impl Round {
    /// From the fault until all was well again.
    fn during_us(&self) -> std::ops::Range<u64> {
        self.strike.begun_us..self.healed_us + self.converged.as_micros() as u64
    }

    /// Whether `page` is from a node that was restored and rebooted, and may not have learned its term again yet.
    fn has_forgotten(&self, page: &Page) -> bool {
        self.strike.nemesis == Nemesis::RestoredRebooted
            && self.strike.struck.iter().any(|edge| edge.to_string() == page.by)
            && self.during_us().contains(&page.at_us)
    }

    /// Who began anew in it, and so may have known less than before until all was well.
    fn absences(&self) -> Vec<Absence> {
        let began_anew = self.strike.nemesis.restarts() || self.strike.nemesis.joins();
        let absence = |edge: &Edge| Absence {
            node: edge.to_string(),
            from_us: self.during_us().start,
            to_us: self.during_us().end,
        };
        self.strike.struck.iter().filter(|_| began_anew).map(absence).collect()
    }
}

impl std::fmt::Display for Round {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Round { strike, silence, converged, within, caught, .. } = self;
        // Where the leader is hit, an election comes before the takeover.
        let name =
            |edge: &Edge| format!("{}{edge}", if *edge == strike.roles.leader { "leader " } else { "" });
        let names = |edges: &[Edge]| edges.iter().map(name).collect::<Vec<_>>().join(", ");
        let whom = match (strike.silent.as_slice(), strike.struck.as_slice()) {
            ([], []) => String::new(),
            (silent, []) => format!(" ({})", names(silent)),
            (_, struck) => format!(" ({})", names(struck)),
        };
        write!(
            f,
            "{}{whom}: {} ms without an answer at most, converged {} ms after the end",
            strike.nemesis.word(),
            silence.as_millis(),
            converged.as_millis()
        )?;
        within.map_or(Ok(()), |what| write!(f, "; within {what}"))?;
        let mut went_on = caught.iter().filter(|caught| caught.by_takeover());
        went_on.try_for_each(|caught| write!(f, "; {} went on elsewhere", caught.within))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_says_what_goes_wrong_and_every_kind_comes() {
        let plan = |seed| Plan::drawn(5, seed, 2 * Nemesis::ALL.len(), &Nemesis::ALL).strikes;
        assert_eq!(plan(1), plan(1));
        assert_ne!(plan(1), plan(2));
        for half in plan(3).chunks(Nemesis::ALL.len()) {
            let mut half = half.to_vec();
            half.sort();
            assert_eq!(half, Nemesis::ALL);
        }
        assert!(Plan::drawn(5, 1, 3, &[]).strikes.is_empty());
    }
}
