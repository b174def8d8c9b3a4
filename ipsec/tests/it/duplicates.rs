//! Sites with more than one IKE SA: after a failover, for each child, or for each that the gateway deletes.

use std::net::IpAddr;

use crypto::rng::SeededRng;
use ipsec::client::{Client, Config, Dialect, PayloadSlot};
use ipsec::datagram::Datagram;
use ipsec::ike::Event;
use ipsec::policy::{Identity, Start, Unique};
use ipsec::record::{Phase, Side};
use ipsec::types::{Millis, Segment};
use ipsec::wire::PayloadType;

use crate::children::{add_child, child};
use crate::common::lab::{Lab, client_config, policy, selectors};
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

/// The seeds let either IKE SA have the higher SPI.
#[test]
fn peer_that_fails_over_right_after_our_call_keeps_its_new_sa() {
    for seed in 0..8 {
        let mut sites = Sites::new(Start::Always, Start::None).connect();
        sites.pass(2_000);
        sites.paris.records.clear();
        (sites.paris.rng, sites.paris.gateway.connections[0].start) =
            (SeededRng::new(100 + seed), Start::Always);
        sites.paris.take_over();
        sites.pass(0);
        let live = sites.paris.only().spis();
        sites.pass_in_steps(100_000);
        sites.assert_one();
        assert_eq!(
            (sites.lyon.only().spis(), sites.lyon.only().initiator),
            (live, Side::Peer),
            "seed {seed}"
        );
    }
}

/// Returns sites of which Lyon has just called. Lyon also accepts a child for 10.30.0.0/24.
fn after_our_call() -> Sites {
    let mut sites = Sites::initiating(|lyon, _| {
        add_child(lyon, "10.10.0.0/24", "10.30.0.0/24").start = Some(Start::None)
    })
    .connect();
    sites.pass(2_000);
    sites
}

fn site_at(address: IpAddr) -> Config {
    Config {
        local: (address, 500).into(),
        local_nat_t: (address, 4_500).into(),
        ask_ip4: false,
        ..client_config("site")
    }
}

/// Returns the configuration of a client that logs in to Lyon as Paris.
fn as_paris(sites: &Sites, network: &str, initial_contact: bool) -> Config {
    Config {
        local_id: Identity::parse("paris"),
        gateway_id: Some(Identity::parse("lyon")),
        local_ts: selectors(&[network]),
        initial_contact,
        ..site_at(sites.paris.gateway.addresses[0])
    }
}

#[test]
fn ike_sa_without_children_loses_whatever_its_spi() {
    for seed in 0..16 {
        let mut sites = after_our_call();
        let ours = sites.lyon.only().spi;
        sites.lyon.rng = SeededRng::new(100 + seed);
        let refused = as_paris(&sites, "10.40.0.0/24", false);
        let (_, auth) = sites.lyon.complete_init(refused);
        sites.lyon.deliver_all(&auth);
        assert_eq!(sites.lyon.records.len(), 2);
        sites.pass_in_steps(3_000);
        assert_eq!(sites.lyon.only().spi, ours, "seed {seed}");
    }
}

#[test]
fn login_for_another_child_ends_the_sa_that_we_just_opened_only_if_it_is_dead() {
    for (initial_contact, has_rebooted) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut sites = after_our_call();
        let ours = sites.lyon.only().spi;
        let config = as_paris(&sites, "10.30.0.0/24", initial_contact);
        sites.lyon.connect(config);
        sites.cut = has_rebooted;
        sites.pass_in_steps(8_000);
        assert_eq!(sites.lyon.records.contains_key(&ours), !has_rebooted);
    }
}

#[test]
fn login_from_another_address_replaces_a_dynamic_child() {
    let mut gateway = policy();
    gateway.dialect = ipsec::policy::Dialect::V2;
    gateway.connections[0].pools.clear();
    let mut lab = Lab::with(gateway);
    for address in ["198.51.100.7", "198.51.100.8"] {
        lab.sleep(1_000);
        let local_ts = selectors(&[&format!("{address}/32")]);
        lab.connect(Config { local_ts: local_ts.clone(), ..site_at(address.parse().unwrap()) });
        assert_eq!(lab.only().children[0].remote_ts, local_ts);
    }
}

/// Returns a gateway for a site with the networks 10.20.0.0/24 to 10.20.7.0/24.
fn for_eight_networks() -> Lab {
    let mut gateway = policy();
    let theirs = Vec::from_iter((0..8).map(|third| format!("10.20.{third}.0/24")));
    let children =
        vec![child(&gateway, "net", &["10.10.0.0/24"], &Vec::from_iter(theirs.iter().map(String::as_str)))];
    let connection = &mut gateway.connections[0];
    (connection.pools, connection.children, connection.dpd_ms) = (Vec::new(), children, 0);
    Lab::with(gateway)
}

/// Opens an IKE SA for one network, later than those of a site that reopens them would come.
fn open_later(lab: &mut Lab, network: &str, initial_contact: bool) -> Client {
    // The other IKE SAs carry traffic, and so need no check.
    let children = Vec::from_iter(lab.records.values().flat_map(|it| &it.children).map(|it| it.spi_in));
    lab.last_inbound.extend(children.into_iter().map(|child| (child, Millis(lab.now + 100_000))));
    lab.sleep(100_000);
    let (local_id, local_ts) = (Identity::parse("site@example.org"), selectors(&[network]));
    lab.connect(Config { local_id, local_ts, ask_ip4: false, initial_contact, ..client_config("site") })
}

fn networks(lab: &Lab) -> Vec<String> {
    let mut all = Vec::from_iter(
        lab.records.values().flat_map(|it| &it.children).map(|it| it.remote_ts[0].to_string()),
    );
    all.sort();
    all
}

#[test]
fn site_that_starts_two_ike_sas_with_initial_contact_keeps_both() {
    let mut lab = for_eight_networks();
    for network in ["10.20.0.0/24", "10.20.1.0/24"] {
        lab.sleep(20);
        let local_ts = selectors(&[network]);
        lab.connect(Config { local_ts, ask_ip4: false, initial_contact: true, ..client_config("site") });
    }
    assert_eq!(networks(&lab), ["10.20.0.0/24", "10.20.1.0/24"]);
}

#[test]
fn delayed_login_of_a_site_is_refused() {
    let mut lab = for_eight_networks();
    let config =
        || Config { local_ts: selectors(&["10.20.0.0/24"]), ask_ip4: false, ..client_config("site") };
    let (_, delayed) = lab.complete_init(config());
    lab.sleep(1_000);
    lab.connect(config());
    let newer = lab.only().spi;
    lab.deliver_all(&delayed);
    assert_eq!(lab.only().spi, newer);
}

#[test]
fn dead_ike_sa_of_a_site_ends_although_its_owner_changes() {
    let mut lab = for_eight_networks();
    open_later(&mut lab, "10.20.0.0/24", false);
    lab.last_inbound.clear();
    lab.sleep(1_000);
    let local_id = Identity::parse("site@example.org");
    lab.connect(Config {
        local_id,
        local_ts: selectors(&["10.20.1.0/24"]),
        ask_ip4: false,
        ..client_config("site")
    });
    lab.take_over();
    lab.sleep_seconds(8);
    assert_eq!(networks(&lab), ["10.20.1.0/24"]);
}

#[test]
fn site_keeps_one_ike_sa_for_each_configured_pair() {
    let mut lab = for_eight_networks();
    let mut expected = Vec::from_iter((0..8).map(|third| format!("10.20.{third}.0/24")));
    expected.iter().for_each(|network| drop(open_later(&mut lab, network, false)));
    assert_eq!(networks(&lab), expected);

    open_later(&mut lab, "10.30.0.0/24", false);
    assert_eq!(networks(&lab), expected, "a refused child replaces nothing");

    let auth = [PayloadType::IDi, PayloadType::AUTH].map(PayloadSlot::Own).to_vec();
    let dialect = Dialect { auth, ..Dialect::default() };
    lab.gateway.dialect = ipsec::policy::Dialect::V2;
    lab.attempt(Config { dialect, ask_ip4: false, ..client_config("site") });
    assert_eq!(networks(&lab), expected, "nor does a login without a child");

    for part in ["10.20.7.0/25", "10.20.7.128/25"] {
        open_later(&mut lab, part, false);
        expected[7] = part.to_owned();
        assert_eq!(networks(&lab), expected);
    }

    open_later(&mut lab, "10.20.3.0/24", true);
    assert_eq!(networks(&lab), ["10.20.3.0/24"]);
}
