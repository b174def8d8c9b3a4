//! IKE SA and Child SA rekeys by both sides: on command, by lifetime, in collision and in conflict.

use std::collections::BTreeSet;

use crypto::kex::Group;
use ipsec::client::{Client, ClientCommand};
use ipsec::datagram::Datagram;
use ipsec::ike::SaCommand;
use ipsec::limits::LEFTOVER_MS;
use ipsec::types::{Millis, Segment};

use crate::common::lab::{Lab, client_config, connected, policy};

//= test IK-69
//= test IK-71
//= test IK-73
//= test IK-80
#[test]
fn either_side_rekeys_ike_and_child_sas() {
    let (mut lab, mut client) = connected();
    for round in 0..20 {
        let (ike, child) = (lab.only().spi, lab.only().children[0].spi_in);
        let (ours, of_ike) = (round % 4 >= 2, round % 2 == 1);
        let started = rekey(&mut lab, &mut client, ours, of_ike);
        lab.settle(&mut client, started);
        lab.assert_in_sync(&client);
        let record = lab.only();
        assert_eq!(record.children.len(), 1, "round {round}");
        assert_eq!(record.inner_addresses, client.addresses(), "IK-63: the lease is inherited");
        match round % 2 {
            0 => assert!(record.spi == ike && record.children[0].spi_in != child, "round {round}"),
            _ => assert!(record.spi != ike && record.children[0].spi_in == child, "round {round}"),
        }
    }
}

//= test IK-70
#[test]
fn child_rekey_uses_configured_pfs_group() {
    let mut gateway = policy();
    gateway.connections[0].children[0].esp[0].group = Some(Group::Curve25519);
    let mut lab = Lab::with(gateway.clone());
    let mut config = client_config("anna");
    config.esp = gateway.connections[0].children[0].esp.clone();
    let mut client = lab.connect(config);
    assert_eq!(lab.only().children[0].suite.group, None, "IKE_AUTH carries no key exchange");
    lab.run_ours(&mut client, lab.child_rekey());
    assert_eq!(lab.only().children[0].suite.group, Some(Group::Curve25519));
    lab.assert_in_sync(&client);
}

/// Starts a rekey by the gateway (`ours`) or the client. Returns the client's first datagrams.
pub fn rekey(lab: &mut Lab, client: &mut Client, ours: bool, ike: bool) -> Vec<Datagram> {
    if ours {
        let sent = lab.command(lab.rekey(ike));
        return lab.client_handle(client, &sent);
    }
    let child = client.children()[0].spi_in;
    lab.client_command(client, if ike { ClientCommand::RekeyIke } else { ClientCommand::RekeyChild(child) })
}

/// Runs two simultaneous requests to completion. `ours_first` delivers the gateway's request first.
pub fn collide(
    lab: &mut Lab,
    client: &mut Client,
    ours: Vec<Datagram>,
    theirs: Vec<Datagram>,
    ours_first: bool,
) {
    let mut to_gateway = Vec::new();
    let mut to_client = Vec::new();
    if ours_first {
        to_gateway.extend(theirs);
        to_gateway.extend(lab.client_handle(client, &ours));
    } else {
        to_client.extend(lab.deliver_all(&theirs));
        to_client.extend(ours);
        to_gateway.extend(lab.client_handle(client, &to_client));
    }
    lab.settle(client, to_gateway);
    // Retransmit the messages that a busy side dropped.
    for _ in 0..3 {
        lab.now += 2_000;
        let again = client.timeout(ipsec::types::Millis(lab.now), &mut lab.rng).datagrams;
        let ours = lab.sleep(0);
        let answers = lab.client_handle(client, &ours);
        lab.settle(client, again);
        lab.settle(client, answers);
    }
}

//= test IK-74
//= test IK-75
#[test]
fn rekey_collision_leaves_one_sa() {
    for (ike, seed) in (0..8).flat_map(|seed| [(false, seed), (true, seed)]) {
        let (mut lab, mut client) = connected();
        lab.rng = crypto::rng::SeededRng::new(seed);
        let ours = lab.command(lab.rekey(ike));
        let theirs = rekey(&mut lab, &mut client, false, ike);
        collide(&mut lab, &mut client, ours, theirs, seed % 2 == 0);
        lab.assert_in_sync(&client);
        assert_eq!(lab.only().children.len(), 1, "ike {ike}, seed {seed}");
    }
}

//= test IK-76
//= test IK-77
#[test]
fn conflicting_rekey_is_refused_temporarily() {
    let (mut lab, mut client) = connected();
    let record = lab.only();
    // We rekey the Child SA while the peer rekeys the IKE SA. The peer gets TEMPORARY_FAILURE.
    let ours = lab.command(lab.child_rekey());
    let theirs = lab.client_command(&mut client, ClientCommand::RekeyIke);
    let refused = lab.deliver(&theirs[0]);
    assert_eq!(lab.only().spi, record.spi);
    let mut answers = lab.client_handle(&mut client, &refused);
    answers.extend(lab.client_handle(&mut client, &ours));
    lab.settle(&mut client, answers);
    lab.assert_in_sync(&client);
    assert_ne!(lab.only().children[0].spi_in, record.children[0].spi_in);
}

//= test IK-72
//= test IK-81
#[test]
fn lifetimes_trigger_rekeys() {
    let mut gateway = policy();
    gateway.connections[0].rekey_ms = 3_600_000;
    gateway.connections[0].children[0].rekey_after_ms = 600_000;
    gateway.connections[0].dpd_ms = 0;
    let mut lab = Lab::with(gateway);
    let mut client = lab.connect(client_config("anna"));
    let (ike, child) = (lab.only().spi, lab.only().children[0].spi_in);
    let mut children = vec![child];
    for _ in 0..80 {
        lab.pass(&mut client, 60_000);
        children.push(lab.only().children[0].spi_in);
    }
    children.dedup();
    assert!((8..=10).contains(&children.len()), "80 minutes, a child lives 10 to 10.5: {}", children.len());
    assert_ne!(lab.only().spi, ike);
    assert_eq!(lab.only().suite.group, Group::Curve25519, "the rekey keeps the negotiated group");
    lab.assert_in_sync(&client);
}

/// Returns a tunnel that is two hours old when both rekey intervals change to one hour. The engine is not notified.
fn with_shortened_intervals(old_hours: u64, seed: u64) -> (Lab, Client) {
    const HOUR_MS: u64 = 3_600_000;
    let every = |hours: u64| {
        let mut gateway = policy();
        gateway.connections[0].rekey_ms = hours * HOUR_MS;
        gateway.connections[0].children[0].rekey_after_ms = hours * HOUR_MS;
        gateway.connections[0].dpd_ms = 0;
        gateway
    };
    let mut lab = Lab::of(every(old_hours), Segment(0), seed);
    let mut client = lab.connect(client_config("anna"));
    lab.pass(&mut client, 2 * HOUR_MS);
    lab.gateway = every(1);
    lab.cluster.configured_at = Some(lab.engine(|_, ctx| ctx.utc));
    (lab, client)
}

#[test]
fn shorter_interval_spreads_overdue_rekeys_and_ends_nothing() {
    for (old_hours, takeover) in [(4, false), (4, true), (0, false)] {
        let (mut ike_waits, mut child_waits) = (BTreeSet::new(), BTreeSet::new());
        for seed in 0..8 {
            let (mut lab, mut client) = with_shortened_intervals(old_hours, seed);
            let old = lab.only();
            if takeover {
                lab.take_over();
            } else {
                lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
            }
            (0..37).for_each(|_| lab.pass(&mut client, 10_000));
            lab.assert_in_sync(&client);
            let new = lab.only();
            assert_ne!(new.spi, old.spi);
            assert_ne!(new.children[0].spi_in, old.children[0].spi_in);
            ike_waits.insert(new.established_at.since(old.established_at));
            child_waits.insert(new.children[0].established_at.since(old.established_at));
        }
        assert!(ike_waits.len() > 3 && child_waits.len() > 3, "{ike_waits:?} {child_waits:?}");
    }
}

#[test]
fn rollback_undoes_a_shorter_interval() {
    for old_hours in [0, 4] {
        let (mut lab, mut client) = with_shortened_intervals(old_hours, 0);
        let old = lab.only();
        lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
        assert!(lab.sleep(0).is_empty());
        lab.gateway.connections[0].rekey_ms = old_hours * 3_600_000;
        lab.gateway.connections[0].children[0].rekey_after_ms = old_hours * 3_600_000;
        lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
        assert!(lab.sleep(0).is_empty());
        lab.pass(&mut client, 3_600_000);
        assert_eq!((lab.only().spi, lab.only().children[0].spi_in), (old.spi, old.children[0].spi_in));
        (0..62).for_each(|_| lab.pass(&mut client, 60_000));
        assert_eq!(lab.only().spi == old.spi, old_hours == 0);
    }
}

#[test]
fn rollback_undoes_a_longer_interval() {
    let mut gateway = policy();
    gateway.connections[0].children[0].rekey_after_ms = 3_600_000;
    let mut lab = Lab::of(gateway, Segment(0), 0);
    lab.connect(client_config("anna"));
    let spi = lab.only().spi;
    let later = Millis(lab.now + 2 * 3_600_000);
    for (hours, expired) in [(1_000, 0), (1, 1)] {
        lab.gateway.connections[0].children[0].rekey_after_ms = hours * 3_600_000;
        lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
        assert!(lab.sleep(0).is_empty());
        assert_eq!(lab.engine(|endpoint, _| endpoint.expired_children(spi, later)).len(), expired);
    }
}

#[test]
fn takeover_after_unrelated_change_rekeys_within_the_interval() {
    for seed in 0..8 {
        let mut gateway = policy();
        gateway.connections[0].rekey_ms = 3_600_000;
        gateway.connections[0].children[0].rekey_after_ms = 0;
        gateway.connections[0].dpd_ms = 0;
        let mut lab = Lab::of(gateway, Segment(0), seed);
        let mut client = lab.connect(client_config("anna"));
        let old = lab.only().spi;
        lab.now += 3_540_000;
        lab.cluster.configured_at = Some(lab.engine(|_, ctx| ctx.utc));
        lab.take_over();
        (0..6).for_each(|_| lab.pass(&mut client, 10_000));
        assert_ne!(lab.only().spi, old, "seed {seed}");
    }
}

#[test]
fn shorter_interval_gives_a_child_one_grace_period() {
    let (mut lab, mut client) = with_shortened_intervals(4, 0);
    let end = lab.now + 720_000;
    lab.now += 60_000;
    let rekey = lab.client_command(&mut client, ClientCommand::RekeyIke);
    lab.deliver_all(&rekey);
    let spi = lab.only().spi;
    for (at, expired) in [(end - 1, 0), (end, 1)] {
        assert_eq!(lab.engine(|endpoint, _| endpoint.expired_children(spi, Millis(at))).len(), expired);
    }
}

#[test]
fn shorter_interval_that_the_old_owner_ignored_ends_no_ike_sa() {
    let (mut lab, mut client) = with_shortened_intervals(4, 0);
    lab.gateway.connections[0].children[0].rekey_after_ms = 0;
    let old = lab.only().spi;
    lab.now += 3_600_000;
    lab.take_over();
    lab.pass(&mut client, 360_000);
    assert_ne!(lab.only().spi, old);
}

/// The peer answers our rekey and then deletes the old Child SA. Its Delete overtakes its response.
#[test]
fn rekey_of_deleted_child_leaves_no_child() {
    let (mut lab, mut client) = connected();
    let record = lab.only();
    let ours = lab.command(lab.child_rekey());
    let late_answer = lab.client_handle(&mut client, &ours);
    let old = client.children()[0].spi_in;
    lab.run(&mut client, ClientCommand::DeleteChild(old));
    assert!(lab.only().children.is_empty());
    lab.settle(&mut client, late_answer);
    assert!(
        lab.only().children.is_empty() && client.children().is_empty(),
        "the new Child SA is deleted too"
    );
    assert_eq!(lab.only().spi, record.spi, "the IKE SA stays");
}

/// A terminate or Child SA rekey command arrives while our IKE SA rekey is outstanding.
#[test]
fn command_during_rekey_applies_to_new_ike_sa() {
    for peer_rekeys in [false, true] {
        let (mut lab, mut client) = connected();
        let old = lab.only();
        let request = lab.command(SaCommand::RekeyIke(old.spi));
        assert!(
            lab.command(SaCommand::RekeyChild(old.spi, old.children[0].spi_in)).is_empty(),
            "one at a time"
        );
        let crossing =
            if peer_rekeys { lab.client_command(&mut client, ClientCommand::RekeyIke) } else { Vec::new() };
        collide(&mut lab, &mut client, request, crossing, true);
        assert_ne!(lab.only().spi, old.spi);
        assert_ne!(lab.only().children[0].spi_in, old.children[0].spi_in, "crossed: {peer_rekeys}");

        let old = lab.only().spi;
        let request = lab.command(SaCommand::RekeyIke(old));
        assert!(lab.command(SaCommand::Terminate(old)).is_empty());
        let crossing =
            if peer_rekeys { lab.client_command(&mut client, ClientCommand::RekeyIke) } else { Vec::new() };
        collide(&mut lab, &mut client, request, crossing, true);
        // The Deletes leave in the order of the SPIs, and the client answers none after that of its live IKE SA.
        assert!(client.children().is_empty(), "crossed: {peer_rekeys}");
        assert!(
            lab.records.values().all(|it| it.spi == old && it.children.is_empty()),
            "crossed: {peer_rekeys}"
        );
        lab.sleep_seconds(300);
        assert!(lab.records.is_empty(), "crossed: {peer_rekeys}; {:?}", lab.records);
    }
}

/// A command that names a replaced IKE SA applies to its successor.
#[test]
fn command_for_replaced_sa_reaches_successor() {
    let (mut lab, mut client) = connected();
    let old = lab.only();
    let rekey = lab.client_command(&mut client, ClientCommand::RekeyIke);
    let answers = lab.deliver(&rekey[0]);
    let delete = lab.client_handle(&mut client, &answers);
    assert_ne!(lab.only().spi, old.spi);
    let ours = lab.command(SaCommand::Terminate(old.spi));
    let answers = lab.client_handle(&mut client, &ours);
    lab.settle(&mut client, delete);
    lab.settle(&mut client, answers);
    assert!(lab.records.is_empty(), "{:?}", lab.records);
}

#[test]
fn rekey_whose_responses_are_lost_completes_at_the_last_retransmission_of_strongswan() {
    for is_child in [false, true] {
        let mut lab = Lab::new();
        lab.gateway.connections[0].dpd_ms = 0;
        let mut client = lab.connect(client_config("alice"));
        let child = client.children()[0].spi_in;
        let command = if is_child { ClientCommand::RekeyChild(child) } else { ClientCommand::RekeyIke };
        let rekey = lab.client_command(&mut client, command);
        lab.deliver_all(&rekey);
        assert_eq!(lab.sleep_seconds(90).len(), 0, "a Delete would end the only SA that the peer has");
        lab.settle(&mut client, rekey);
        assert_eq!((lab.only().children.len(), client.children().len()), (1, 1));
    }
}

/// `Lab::sleep` fails if a deadline stays due.
#[test]
fn replaced_sa_waits_for_its_delete_without_liveness_checks() {
    let mut gateway = policy();
    gateway.connections[0].dpd_ms = 5_000;
    let mut lab = Lab::with(gateway);
    let mut client = lab.connect(client_config("alice"));
    let old = lab.only().spi;
    let rekey = lab.client_command(&mut client, ClientCommand::RekeyIke);
    lab.deliver(&rekey[0]);
    lab.sleep(LEFTOVER_MS - 1);
    assert!(lab.records[&old].outstanding.is_none());
    lab.sleep(1);
    assert!(lab.records[&old].outstanding.is_some(), "the gateway sends the Delete itself");
}
