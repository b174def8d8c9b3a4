//! The checks that run after a chaos run has ended and settled.

use testbed_checkers::history::Absence;
use testbed_checkers::i11_unauthenticated::{self, Burst};
use testbed_checkers::rekeys::{self, Rekey};
use testbed_checkers::view::{Sa, View};
use testbed_checkers::{i4_survives, i5_stays_deleted, revisions, skips};
use testbed_net::fixtures::cluster::{grants, views};
use testbed_support::now_us;

use super::load::History;
use super::{Plan, REKEYER, Round, TRANSIENT_PREFIX, exercised, extra_checks, rekey_collision, silence};
use crate::prelude::*;

/// How long an owner may keep using a replaced Child SA. A partitioned owner continues until its lease expires.
pub const GRACE_US: u64 = 1_000_000;

/// Packets per SPI that a deposed owner may send late when processes are suspended: that SPI's share of one batch, at
/// 100 packets per second per tunnel.
pub(super) const LATE_MAX: u64 = 4;

/// Duplicate deliveries allowed per fault. The network can deliver a packet to a failing owner, and a copy to the next
/// owner before that has learned of the first.
pub(super) const DUPLICATES_MAX: u64 = 4;

/// Everything recorded during a run.
pub struct RunRecord<'a> {
    pub plan: &'a Plan,
    pub rounds: Vec<Round>,
    pub history: History,
    /// Rekeys that both sides initiated simultaneously.
    pub collisions: Vec<Rekey>,
    pub visits: Vec<Burst>,
    /// The client's SAs at the start, which must still exist at the end.
    pub initial_sas: Vec<Sa>,
    /// The configuration revisions at the start and at the end.
    pub first: u64,
    pub last: u64,
}

impl RunRecord<'_> {
    /// Runs all checks. Also fails if the run did not exercise its faults.
    pub fn check(&self, env: &TestEnv, fixture: &ClusterFixture, check: InvariantCheck) -> Result {
        let RunRecord { plan, rounds, history, collisions, visits, initial_sas: reported, first, last } =
            self;
        i11_unauthenticated::check(visits).must_hold("I11")?;
        let views = views(fixture)?;
        check_sas_survived(reported, &views)?;
        // A run without deadlines shares the host with others, which suspends processes too.
        let suspends = !plan.timed || plan.faults.iter().any(|nemesis| nemesis.stops_processes());
        let late_max = if suspends { LATE_MAX } else { 0 };
        let seen = check.finish(env, fixture, Allowed { late_max, new_sas: true })?;
        silence::check(env, &fixture.cluster, &seen, rounds)?;
        skips::check(&grants(&fixture.cluster)?, &seen.outside, SERVICE.into()).must_hold("skips")?;
        let rekeys = [history.rekeys(), collisions.clone(), left_at_nodes(&views)].concat();
        rekeys::check(&seen.outside, SERVICE.into(), &rekeys, GRACE_US, late_max).must_hold("rekeys")?;
        let (attempts, exchanges) = (history.attempts(), history.exchanges());
        revisions::check(&attempts, &history.reads(), *first, *last).must_hold("revisions")?;
        i5_stays_deleted::check(&seen.outside, SERVICE.into(), &history.deleted(), &views).must_hold("I5")?;
        check_at_most_once(env, fixture, &seen, rounds)?;
        let absences: Vec<Absence> = rounds.iter().flat_map(Round::absences).collect();
        let mut pages = history.pages();
        pages.retain(|page| !rounds.iter().any(|round| round.may_have_lost_term(page)));
        extra_checks::check(env, fixture, &seen, &pages, &absences)?;
        env.note(format_args!(
            "{} of {} exchanges of transient clients; {} rekeys under traffic, {} collisions; {} \
             configuration attempts; {} unauthenticated packets",
            exchanges.iter().filter(|exchange| exchange.done).count(),
            exchanges.len(),
            history.rekeys().len(),
            collisions.len(),
            attempts.len(),
            visits.iter().map(|visit| visit.packets).sum::<u64>()
        ));
        let (load, collisions) = (plan.load, collisions.len());
        let run = exercised::Run { load, rounds, exchanges: &exchanges, attempts: &attempts, collisions };
        exercised::check(&run, &fixture.cluster)
    }
}

/// Checks I7 for the datagrams of all tunnels.
pub(super) fn check_at_most_once(
    env: &TestEnv,
    fixture: &ClusterFixture,
    seen: &CapturedTraffic,
    rounds: &[Round],
) -> Result {
    let checker = seen.deliveries(fixture)?;
    env.note(format_args!("{} datagrams were delivered twice", checker.duplicates()));
    checker.finish(DUPLICATES_MAX * rounds.len() as u64).must_hold("I7")
}

/// Checks I4: the client and every node report the same SAs for the initial tunnels.
fn check_sas_survived(reported: &[Sa], views: &[View]) -> Result {
    let ours = |view: &View| {
        let sas = view.sas.iter().filter(|sa| !sa.peer.starts_with(TRANSIENT_PREFIX)).cloned();
        View::new(&view.source, sas.collect())
    };
    i4_survives::check(reported, &views.iter().map(ours).collect::<Vec<_>>()).must_hold("I4")
}

/// Returns the Child SAs that each node finally reports for the clients that only rekeyed.
fn left_at_nodes(views: &[View]) -> Vec<Rekey> {
    let of_view = |view: &View| {
        let sas =
            view.sas.iter().filter(|sa| sa.peer.starts_with(REKEYER) || sa.peer == rekey_collision::NAME);
        let reported = sas.map(|sa| Rekey {
            client: format!("{} of {}", view.source, sa.peer),
            gone: Vec::new(),
            left: sa.children.clone(),
            at_us: now_us(),
        });
        reported.collect::<Vec<_>>()
    };
    views.iter().flat_map(of_view).collect()
}
