//! A site that opens a new IKE SA for each that the gateway deletes.

use crypto::rng::SeededRng;
use ipsec::datagram::Datagram;
use ipsec::ike::Event;
use ipsec::policy::{Start, Unique};
use ipsec::record::Phase;
use ipsec::types::Segment;

use crate::common::lab::Lab;
use crate::start::{NAME, Sites};

const STEP_MS: u64 = 100;

#[test]
fn reopening_peer_settles_within_four_ike_sas() {
    for seed in 0..6 {
        for first_ms in [0, 300, 2_000, 15_000, 70_000] {
            for reopen_ms in [0, 3_000, 12_000, 45_000] {
                let (created, remaining) = run(seed, first_ms, reopen_ms);
                assert!(
                    created <= 4 && remaining == 2,
                    "{seed}, {first_ms}, {reopen_ms}: {created}, {remaining}"
                );
            }
        }
    }
}

/// The peer initiates `first_ms` after the gateway, and `reopen_ms` after each Delete. Each of its IKE SAs has an engine
/// of its own. Returns the number of IKE SAs that came up, and of those that remain after a takeover.
fn run(seed: u64, first_ms: u64, reopen_ms: u64) -> (usize, usize) {
    let mut sites = Sites::initiating(|_, paris| paris.connections[0].unique = Unique::Never);
    let (lyon, mut policy) = (&mut sites.lyon, sites.paris.gateway.clone());
    let segment = Segment::of_connection(NAME);
    let mut peers = vec![Lab::of(policy.clone(), segment, 2)];
    (lyon.rng, policy.connections[0].start) = (SeededRng::new(10 + seed), Start::Always);
    let (mut starts, mut to_lyon) = (vec![first_ms], Vec::<Datagram>::new());
    for now in (0..300_000).step_by(STEP_MS as usize) {
        let due = starts.extract_if(.., |at| *at <= now);
        peers.extend(due.map(|at| Lab::of(policy.clone(), segment, 100 + at + seed)));
        if now == 250_000 {
            lyon.take_over();
        }
        let sent = [lyon.deliver_all(&std::mem::take(&mut to_lyon)), lyon.sleep(STEP_MS)].concat();
        for peer in &mut peers {
            let responds = peer.gateway.connections[0].start == Start::None;
            let is_for_peer = |it: &&Datagram| responds || !ipsec::ike::is_initial_request(&it.octets);
            let arrived: Vec<_> = sent.iter().filter(is_for_peer).map(Datagram::reversed).collect();
            to_lyon.extend(
                [peer.sleep(STEP_MS), peer.deliver_all(&arrived)].concat().iter().map(Datagram::reversed),
            );
        }
        starts.extend(peers.extract_if(.., |peer| !peer.downs().is_empty()).map(|_| now + reopen_ms));
    }
    let created = lyon.events.iter().filter(|it| matches!(it, Event::Up { .. })).count();
    (created, lyon.records.values().filter(|it| it.phase == Phase::Established).count())
}
