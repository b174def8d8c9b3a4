//! What is judged when a run has ended, and was quiet for a moment.

use super::load::History;
use super::{Plan, REKEYER, Round, VISITOR, exercised, extra_checks, rekey_collision, silence};
use crate::checkers::history::Absence;
use crate::checkers::i11_unauthenticated::Visit;
use crate::checkers::s23_rekeys::Rekey;
use crate::checkers::view::{Sa, View};
use crate::checkers::{
    i4_survives, i5_stays_deleted, i7_once, i11_unauthenticated, revisions, s5_skips, s23_rekeys,
};
use crate::fixtures::cluster::{Allowed, Bridge, Proof, Seen, grants, views};
use crate::net::world::{Bed, SERVICE, echo};
use crate::support::now_us;
use crate::support::outcome::Result;

/// How long an owner may go on with a child that was replaced: it may be cut off, and then has its lease.
pub const GRACE_US: u64 = 1_000_000;

/// Packets of one SPI that a deposed owner may send late where processes are held up: what one batch holds of it, where the
/// whole tunnel has a hundred a second.
const LATE_MAX: u64 = 4;

/// Packets that may come in once more for each fault: a network that repeats them can show one to an owner that fails, and to
/// the next one before that has heard of it.
const AGAIN_MAX: u64 = 4;

/// All that was written down.
pub struct Ended<'a> {
    pub plan: &'a Plan,
    pub rounds: Vec<Round>,
    pub history: History,
    /// Rekeys that both sides had begun.
    pub crossings: Vec<Rekey>,
    pub visits: Vec<Visit>,
    /// What the client had in the beginning, and must have in the end.
    pub told: Vec<Sa>,
    /// The revisions of the configuration in the beginning and in the end.
    pub first: u64,
    pub last: u64,
}

impl Ended<'_> {
    /// An error also when it has not exercised what it is for.
    pub fn judge(&self, bed: &Bed, bridge: &Bridge, proof: Proof) -> Result {
        let Ended { plan, rounds, history, crossings, visits, told, first, last } = self;
        i11_unauthenticated::check(visits).must_hold("I11")?;
        let views = views(bridge)?;
        survived(told, &views)?;
        let held_up = plan.strikes.iter().any(|nemesis| nemesis.stops_processes());
        let late_max = if held_up { LATE_MAX } else { 0 };
        let seen = proof.end(bed, bridge, Allowed { late_max, new_sas: true })?;
        silence::check(bed, &bridge.cluster, &seen, rounds)?;
        s5_skips::check(&grants(&bridge.cluster)?, &seen.outside, SERVICE.into()).must_hold("S5")?;
        let rekeys = [history.rekeys(), crossings.clone(), left_at_nodes(&views)].concat();
        s23_rekeys::check(&seen.outside, SERVICE.into(), &rekeys, GRACE_US, late_max).must_hold("S23")?;
        let (attempts, exchanges) = (history.attempts(), history.exchanges());
        revisions::check(&attempts, &history.reads(), *first, *last).must_hold("S19")?;
        i5_stays_deleted::check(&seen.outside, SERVICE.into(), &history.deleted(), &views).must_hold("I5")?;
        once(bed, bridge, &seen, rounds)?;
        let absences: Vec<Absence> = rounds.iter().flat_map(Round::absences).collect();
        let mut pages = history.pages();
        pages.retain(|page| !rounds.iter().any(|round| round.has_forgotten(page)));
        extra_checks::judge(bed, bridge, &seen, &pages, &absences)?;
        bed.note(format_args!(
            "{} of {} exchanges of clients that came and went; {} rekeys under traffic, {} that crossed; {} attempts of \
             administrators; {} packets of strangers",
            exchanges.iter().filter(|exchange| exchange.done).count(),
            exchanges.len(),
            history.rekeys().len(),
            crossings.len(),
            attempts.len(),
            visits.iter().map(|visit| visit.packets).sum::<u64>()
        ));
        let (load, crossings) = (plan.load, crossings.len());
        let run = exercised::Run { load, rounds, exchanges: &exchanges, attempts: &attempts, crossings };
        exercised::check(&run, &bridge.cluster)
    }
}

/// I7 for the datagrams of all tunnels.
fn once(bed: &Bed, bridge: &Bridge, seen: &Seen, rounds: &[Round]) -> Result {
    let mut checker = i7_once::Checker::default();
    seen.for_each_inside(bridge, |frame| checker.see(frame, echo::PORT))?;
    bed.note(format_args!("{} datagrams came in again", checker.again()));
    checker.finish(AGAIN_MAX * rounds.len() as u64).must_hold("I7")
}

/// I4 for the tunnels that were there from the beginning: the same SAs, by the word of the client and of every node.
fn survived(told: &[Sa], views: &[View]) -> Result {
    let ours = |view: &View| {
        let sas = view.sas.iter().filter(|sa| !sa.peer.starts_with(VISITOR)).cloned();
        View::new(&view.whose, sas.collect())
    };
    i4_survives::check(told, &views.iter().map(ours).collect::<Vec<_>>()).must_hold("I4")
}

/// What each node says in the end of the clients that only rekeyed.
fn left_at_nodes(views: &[View]) -> Vec<Rekey> {
    let of_view = |view: &View| {
        let sas =
            view.sas.iter().filter(|sa| sa.peer.starts_with(REKEYER) || sa.peer == rekey_collision::NAME);
        let told = sas.map(|sa| Rekey {
            whose: format!("{} of {}", view.whose, sa.peer),
            gone: Vec::new(),
            left: sa.children.clone(),
            at_us: now_us(),
        });
        told.collect::<Vec<_>>()
    };
    views.iter().flat_map(of_view).collect()
}
