//! The pace of liveness checks when changes share log entries.

use std::assert_matches;
use std::collections::BTreeMap;

use ipsec::client::{Client, ClientCommand};
use ipsec::ike::{Action, Cause, DropReason, Event, LogLoad};
use ipsec::limits::{LIVENESS_BATCHED_SPACING_MS, LIVENESS_BURST, LIVENESS_TICK_MS};
use ipsec::policy::{DpdIdle, Unique};
use ipsec::types::Millis;
use ipsec::wire::Header;

use crate::common::lab::{Lab, client_config, connected};

const CLIENTS: u64 = 80;
const DPD_MS: u64 = 30_000;

fn idle_clients() -> (Lab, Vec<Client>) {
    let mut lab = Lab::new();
    lab.gateway.pools[0].addresses[0].prefix = 16;
    (lab.log_load, lab.now) = (LogLoad::Batched, 10 * DPD_MS);
    let clients = (0..CLIENTS).map(|at| lab.connect(client_config(&format!("user{at}")))).collect();
    (lab, clients)
}

/// Answers checks for `millis`. Returns the longest time without a check on any SA, and the most checks at once.
fn answer(lab: &mut Lab, clients: &mut [Client], millis: u64) -> (u64, u64) {
    let mut checked_at: BTreeMap<_, _> = lab.records.keys().map(|&spi| (spi, lab.now)).collect();
    let (mut longest, mut most) = (0, 0);
    for _ in 0..millis / LIVENESS_TICK_MS {
        let checks = lab.sleep(LIVENESS_TICK_MS);
        longest = longest.max(lab.now - checked_at.values().min().unwrap());
        most = most.max(checks.len() as u64);
        checked_at.extend(checks.iter().map(|it| (Header::peek(&it.octets).unwrap().sender_spi(), lab.now)));
        let responses: Vec<_> = clients.iter_mut().flat_map(|it| lab.client_handle(it, &checks)).collect();
        lab.deliver_all(&responses);
    }
    (longest, most)
}

#[test]
fn checks_are_spread_and_on_time_after_a_takeover() {
    let (mut lab, mut clients) = idle_clients();
    lab.take_over();
    assert_eq!(answer(&mut lab, &mut clients, 2 * DPD_MS), (DPD_MS, 1));
}

#[test]
fn checks_that_are_due_together_wait_only_once() {
    let (mut lab, mut clients) = idle_clients();
    let first_round_ms = DPD_MS + CLIENTS * LIVENESS_BATCHED_SPACING_MS;
    let (longest, most) = answer(&mut lab, &mut clients, first_round_ms);
    assert!(longest < first_round_ms && most <= LIVENESS_BURST + 1, "{longest} ms, {most} at once");
    assert_eq!(answer(&mut lab, &mut clients, 2 * DPD_MS).0, DPD_MS);
}

#[test]
fn new_interval_applies_to_established_sas() {
    for old_ms in [0, 20 * DPD_MS] {
        let mut lab = Lab::new();
        lab.gateway.connections[0].dpd_ms = old_ms;
        let mut clients = [lab.connect(client_config("alice"))];
        assert_eq!(answer(&mut lab, &mut clients, DPD_MS / 2).1, 0);
        lab.gateway.connections[0].dpd_ms = DPD_MS;
        lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
        assert_eq!(answer(&mut lab, &mut clients, DPD_MS).1, 1, "from {old_ms} ms");
    }
}

const RARELY: DpdIdle = DpdIdle { ms: 10 * DPD_MS, is_for_nat_clients: true };

/// Returns the checks and the keepalives in `intervals` of `dpd`.
fn checks_and_keepalives(lab: &mut Lab, clients: &mut [Client], intervals: u64) -> (u64, usize) {
    let checks = (0..intervals).map(|_| answer(lab, clients, DPD_MS).1).sum();
    (checks, std::mem::take(&mut lab.keepalives).len())
}

#[test]
fn idle_peer_gets_keepalives_instead_of_most_checks() {
    let for_all = DpdIdle { is_for_nat_clients: false, ..RARELY };
    for (what, dpd_idle, has_nat, is_nearly_full, expected) in [
        ("behind a NAT", RARELY, true, false, (2, 28)),
        ("no NAT", RARELY, false, false, (20, 0)),
        ("no NAT, configured", for_all, false, false, (2, 0)),
        ("never", DpdIdle { ms: u64::MAX, ..for_all }, true, false, (0, 29)),
        ("a nearly full pool", RARELY, true, true, (20, 0)),
        ("only dpd", DpdIdle::default(), true, false, (20, 0)),
    ] {
        let mut lab = Lab::new();
        lab.gateway.connections[0].dpd_idle = dpd_idle;
        lab.cluster.has_few_free_addresses = is_nearly_full;
        let config = ipsec::client::Config { encapsulate: has_nat, ..client_config("alice") };
        let mut clients = [lab.connect(config)];
        assert_eq!(checks_and_keepalives(&mut lab, &mut clients, 20), expected, "{what}");
    }
}

#[test]
fn peer_behind_a_nat_gets_a_keepalive_from_each_new_owner() {
    let mut lab = Lab::new();
    lab.gateway.connections[0].dpd_idle = RARELY;
    let mut clients = [lab.connect(client_config("alice"))];
    for _ in 0..3 {
        lab.take_over();
        answer(&mut lab, &mut clients, DPD_MS - 5_000);
        assert_eq!(std::mem::take(&mut lab.keepalives).len(), 1);
    }
}

#[test]
fn brief_congestion_hardly_delays_the_check_of_an_idle_peer() {
    let mut lab = Lab::new();
    lab.gateway.connections[0].dpd_idle = RARELY;
    let mut clients = [lab.connect(client_config("alice"))];
    assert_eq!(answer(&mut lab, &mut clients, RARELY.ms - 1_000).1, 0);
    lab.log_load = LogLoad::Congested;
    assert_eq!(answer(&mut lab, &mut clients, 2_000).1, 0);
    lab.log_load = LogLoad::Batched;
    assert_eq!(answer(&mut lab, &mut clients, 4_000).1, 1);
}

#[test]
fn request_behind_an_uncommitted_check_is_queued() {
    let (mut lab, mut client) = connected();
    let check = lab.client_command(&mut client, ClientCommand::Liveness)[0].reversed();
    let Action::Commit(decision) = lab.engine(|endpoint, ctx| endpoint.handle(&check, ctx)) else { panic!() };
    // The engine decrypts a queued request only later, so the header is enough. This is the last byte of the message ID.
    let mut next = check.clone();
    next.octets[23] += 1;
    assert_matches!(lab.engine(|endpoint, ctx| endpoint.handle(&next, ctx)), Action::Wait);
    next.octets[23] += 1;
    assert_matches!(
        lab.engine(|endpoint, ctx| endpoint.handle(&next, ctx)),
        Action::Drop(DropReason::Window)
    );
    assert_eq!(lab.commit(decision).unwrap().len(), 1);
}

#[test]
fn unanswered_packet_ends_the_idle_interval() {
    let mut lab = Lab::new();
    lab.gateway.connections[0].dpd_idle = RARELY;
    let mut clients = [lab.connect(client_config("alice"))];
    assert_eq!(checks_and_keepalives(&mut lab, &mut clients, 2), (0, 2));
    let child = lab.only().children[0].spi_in;
    lab.last_outbound.insert(child, Millis(lab.now));
    assert_eq!(checks_and_keepalives(&mut lab, &mut clients, 1), (1, 0));
    assert_eq!(checks_and_keepalives(&mut lab, &mut clients, 2), (0, 3));
}

#[test]
fn refused_check_is_no_sign_of_life() {
    let mut lab = Lab::new();
    lab.gateway.connections[0].dpd_idle = RARELY;
    let mut clients = [lab.connect(client_config("alice"))];
    let (spi, child) = (lab.only().spi, lab.only().children[0].spi_in);
    lab.last_outbound.insert(child, Millis(lab.now));
    lab.hold = true;
    lab.sleep(DPD_MS + 1_000);
    assert!(lab.held.pop().is_some());
    lab.hold = false;
    lab.engine(|endpoint, ctx| endpoint.refused(spi, ctx));
    assert_eq!(checks_and_keepalives(&mut lab, &mut clients, 1).0, 1);
}

/// Returns one of several devices of a user, each at its own address.
fn device(number: u8) -> ipsec::client::Config {
    let mut config = client_config("alice");
    config.local.set_ip([198, 51, 100, number].into());
    config.local_nat_t.set_ip(config.local.ip());
    config
}

#[test]
fn tunnel_limit_closes_the_dead_tunnel_and_not_the_idle_one() {
    #[derive(Debug, PartialEq)]
    enum Handover {
        Never,
        BeforeLogin,
        DuringWait,
    }
    // Whether the first device is the dead one, the time between the second login and the third, and when the owner changes.
    let cases = [
        (false, DPD_MS + 5_000, Handover::Never),
        (false, 3_000, Handover::Never),
        (true, 3_000, Handover::Never),
        (false, 3_000, Handover::BeforeLogin),
        (false, DPD_MS + 5_000, Handover::BeforeLogin),
        (false, DPD_MS + 5_000, Handover::DuringWait),
    ];
    let variants = [(false, RARELY), (true, RARELY), (true, DpdIdle::default())];
    for (&(is_first_dead, pause_ms, ref handover), (has_sent, dpd_idle)) in
        cases.iter().flat_map(|case| variants.map(|variant| (case, variant)))
    {
        let mut lab = Lab::new();
        let connection = &mut lab.gateway.connections[0];
        (connection.dpd_idle, connection.unique, connection.max_tunnels) = (dpd_idle, Unique::Never, 2);
        let mut first = [lab.connect(device(1))];
        let first_spi = lab.only().spi;
        // Each device sends one packet after its login. A planned handover transfers that time.
        let send = |lab: &mut Lab| {
            for record in lab.records.values().filter(|_| has_sent) {
                lab.last_inbound.entry(record.children[0].spi_in).or_insert(Millis(lab.now));
            }
        };
        send(&mut lab);
        answer(&mut lab, &mut first, 5 * DPD_MS + 5_000);
        let second = [lab.connect(device(2))];
        send(&mut lab);
        let mut alive = if is_first_dead { second } else { first };
        answer(&mut lab, &mut alive, pause_ms);
        if *handover == Handover::BeforeLogin {
            lab.take_over();
        }
        lab.connect(device(3));
        if *handover == Handover::DuringWait {
            answer(&mut lab, &mut alive, 500);
            lab.take_over();
        }
        answer(&mut lab, &mut alive, 3_000);
        let established = lab.records.values().filter(|it| it.phase == ipsec::record::Phase::Established);
        let established = Vec::from_iter(established.map(|it| it.spi));
        assert_eq!(
            (established.len(), established.contains(&first_spi)),
            (2, !is_first_dead),
            "{pause_ms} ms, {handover:?}, {has_sent}, {dpd_idle:?}"
        );
    }
}

#[test]
fn tunnel_limit_spares_a_peer_that_has_missed_an_earlier_check() {
    let mut lab = Lab::new();
    let connection = &mut lab.gateway.connections[0];
    (connection.unique, connection.max_tunnels) = (Unique::Never, 2);
    let mut quiet = [lab.connect(device(1))];
    let quiet_spi = lab.only().spi;
    lab.sleep(1_000);
    lab.connect(device(2));
    // Neither receives its check or the first retransmissions.
    answer(&mut lab, &mut [], DPD_MS + 16_000);
    let (_, login) = lab.complete_init(device(3));
    lab.deliver_all(&login);
    answer(&mut lab, &mut quiet, 3_000);
    let established = crate::login_limits::established(&lab);
    assert_eq!((established.len(), established.contains(&quiet_spi)), (2, true));
}

#[test]
fn tunnel_limit_spares_a_peer_whose_new_owner_has_not_seen_its_answer() {
    let mut lab = Lab::new();
    let connection = &mut lab.gateway.connections[0];
    (connection.unique, connection.max_tunnels) = (Unique::Never, 2);
    let mut quiet = [lab.connect(device(1))];
    let quiet_spi = lab.only().spi;
    lab.sleep(5_000);
    lab.connect(device(2));
    lab.sleep(5_000);
    let (_, login) = lab.complete_init(device(3));
    lab.deliver_all(&login);
    answer(&mut lab, &mut quiet, 1_000);
    lab.unheard.push(quiet_spi);
    answer(&mut lab, &mut quiet, 2_000);
    let established = crate::login_limits::established(&lab);
    assert_eq!((established.len(), established.contains(&quiet_spi)), (2, true));
}

#[test]
fn tunnel_limit_does_not_take_a_lost_check_for_an_answered_one() {
    let mut lab = Lab::new();
    let connection = &mut lab.gateway.connections[0];
    (connection.unique, connection.max_tunnels, connection.pools) = (Unique::Never, 2, Vec::new());
    let mut quiet = [lab.connect(device(1))];
    let mut dead = ipsec::record::IkeRecord::clone(&lab.only());
    // The lab delivers no notice to another segment.
    (dead.spi.0, dead.established_at) = (dead.spi.0 | 1 << 56, dead.established_at.after(5_000));
    dead.children[0].spi_in.0 |= 1 << 24;
    lab.sleep(10_000);
    let dead_spi = dead.spi;
    lab.records.insert(dead_spi, dead.into());
    let (_, login) = lab.complete_init(device(3));
    lab.deliver_all(&login);
    answer(&mut lab, &mut quiet, 1_000);
    lab.hold = true;
    lab.sleep(2_000);
    let closing = ipsec::record::Step::Supersede { spi: dead_spi, silently: false };
    assert_eq!(lab.held[0].change.steps[1..], [closing]);
}

#[test]
fn logins_in_a_row_do_not_all_wait_for_a_check() {
    let mut lab = Lab::new();
    let connection = &mut lab.gateway.connections[0];
    (connection.dpd_idle, connection.unique, connection.max_tunnels) = (RARELY, Unique::Never, 2);
    for number in 1..=10 {
        lab.connect(device(number));
        lab.sleep(if number == 1 { 2 * DPD_MS } else { 0 });
    }
    let established = lab.records.values().filter(|it| it.phase == ipsec::record::Phase::Established);
    assert_matches!(established.count(), 2..=3);
}

#[test]
fn brief_congestion_delays_a_check_by_less_than_a_second() {
    let mut lab = Lab::new();
    lab.log_load = LogLoad::Congested;
    let mut clients = [lab.connect(client_config("alice"))];
    assert_eq!(answer(&mut lab, &mut clients, DPD_MS + LIVENESS_TICK_MS).1, 0);
    lab.log_load = LogLoad::Batched;
    assert_eq!(answer(&mut lab, &mut clients, 800).1, 1);
}

#[test]
fn checks_wait_while_the_log_is_congested() {
    let (mut lab, mut clients) = idle_clients();
    lab.log_load = LogLoad::Congested;
    assert_eq!(answer(&mut lab, &mut clients, DPD_MS).1, 0);
    lab.log_load = LogLoad::Batched;
    assert_eq!(answer(&mut lab, &mut clients, 2 * DPD_MS).0, DPD_MS);
}

#[test]
fn keepalives_replace_the_checks_that_congestion_postpones() {
    let mut lab = Lab::new();
    lab.log_load = LogLoad::Congested;
    let mut clients = [lab.connect(client_config("alice"))];
    checks_and_keepalives(&mut lab, &mut clients, 2);
    for _ in 0..5 {
        assert_matches!(checks_and_keepalives(&mut lab, &mut clients, 1), (0, 1..=2));
    }
}

#[test]
fn answered_check_ends_nothing_while_the_log_is_unavailable() {
    let (mut lab, mut client) = crate::common::lab::connected();
    let (spi, mut sent) = (lab.only().spi, lab.sleep(DPD_MS));
    lab.hold = true;
    for _ in 0..900 {
        lab.continue_with(&mut client, &sent);
        if lab.held.pop().is_some() {
            lab.engine(|endpoint, ctx| endpoint.log_unavailable(spi, ctx));
        }
        sent = lab.sleep(1_000);
    }
    lab.hold = false;
    lab.pass(&mut client, 2_000);
    assert_eq!((lab.downs(), &lab.only().outstanding), (vec![], &None));
}

#[test]
fn tunnel_that_only_receives_is_reported_once() {
    for (rounds, sends, expected) in [("rrrrrrr", false, 1), ("rrrrrrr", true, 0), ("r..r..r", false, 0)] {
        let (mut lab, mut client) = connected();
        let child = lab.only().children[0].spi_in;
        for round in rounds.chars().flat_map(|it| [it; 4]) {
            if round == 'r' {
                lab.last_inbound.insert(child, Millis(lab.now));
                lab.last_outbound.extend(sends.then_some((child, Millis(lab.now - 1))));
            }
            lab.pass(&mut client, DPD_MS / 4);
        }
        let is_report = |it: &&Event| matches!(it, Event::Abandoned { diagnosis, .. } if diagnosis.cause == Cause::NoReply);
        assert_eq!(lab.events.iter().filter(is_report).count(), expected, "{rounds} {sends}");
    }
}

#[test]
fn tunnel_that_only_sends_is_reported_once() {
    for (rounds, receives, expected) in [("sssssss", false, 1), ("sssssss", true, 0), ("ss.ss.s", false, 0)] {
        let (mut lab, mut client) = connected();
        let child = lab.only().children[0].spi_in;
        for round in rounds.chars() {
            if round == 's' {
                lab.last_outbound.insert(child, Millis(lab.now + DPD_MS));
                lab.last_inbound.extend(receives.then_some((child, Millis(lab.now + 1))));
            }
            lab.pass(&mut client, DPD_MS + 1_000);
        }
        let is_report =
            |it: &&Event| matches!(it, Event::Abandoned { diagnosis, .. } if diagnosis.cause == Cause::NoEsp);
        assert_eq!(lab.events.iter().filter(is_report).count(), expected, "{rounds} {receives}");
    }
}
