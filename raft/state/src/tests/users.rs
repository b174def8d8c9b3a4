//! Tests of managed users, their fixed addresses, and the commands that close SAs without their owner.

use crypto::certificate::{CertificationPath, IssuerId, PathLink};
use crypto::mschapv2::PasswordHash;
use ipsec::policy::UserName;
use ipsec::record::{CloseReason, UsedSecret};

use super::backup::new_cluster;
use super::usage::gateway;
use super::*;
use crate::golden;

const FIXED: &str = "10.99.0.7";

fn upgraded() -> World {
    at_version(2)
}

pub(super) fn at_version(version: u32) -> World {
    let mut world = World::new();
    world.apply_ok(start_supporting(version, RUN_A, A, RUN_B));
    world.apply_ok(Command::SetClusterVersion(version));
    world.apply_ok(assign(Segment::all().map(|segment| (segment, Epoch(1))).collect(), A, RUN_B));
    world
}

fn name(text: &str) -> UserName {
    UserName::parse(text).unwrap()
}

fn change(user: &str, action: UserAction, evict: bool) -> Command {
    Command::ChangeUser(ChangeUser {
        name: name(user),
        action,
        settings: UserSettings::default(),
        evict,
        at: Millis(7),
    })
}

fn add_user(user: &str, addresses: &[&str]) -> Command {
    let addresses = addresses.iter().map(|text| ip(text)).collect();
    change(user, UserAction::Add { password: PasswordHash::of("first"), addresses }, false)
}

fn fix(user: &str, addresses: &[&str], evict: bool) -> Command {
    let addresses = Some(addresses.iter().map(|text| ip(text)).collect());
    change(user, UserAction::Update { password: None, addresses }, evict)
}

/// Returns the command with which the owner establishes the n-th IKE SA, for the user's present password.
fn login(world: &World, n: u32, user: &str, addresses: &[&str]) -> Command {
    let mut record = record(spi(SEG, n.into()), user, addresses);
    record.children = vec![a_child(child_spi(SEG, n))];
    record.secrets = vec![UsedSecret::of_user(world.state.users().get(&name(user)).unwrap())];
    world.sa(record.spi, vec![Step::Establish(Box::new(record))])
}

fn phase(world: &World, n: u64) -> Phase {
    world.state.record(spi(SEG, n)).unwrap().phase
}

fn terminate(selection: Selection) -> Command {
    Command::Terminate(Terminate { segments: [SEG].into(), selection, at: Millis(1_000) })
}

fn setting(user: &str, settings: UserSettings) -> ChangeUser {
    let action = UserAction::Update { password: None, addresses: None };
    ChangeUser { name: name(user), action, settings, evict: false, at: Millis(7) }
}

fn disable(user: &str, disabled: bool) -> ChangeUser {
    setting(user, UserSettings { disabled: Some(disabled), ..UserSettings::default() })
}

/// Records a certificate with the serial number `n`, and returns the command that establishes the n-th IKE SA with it.
fn certified_login(world: &mut World, n: u8, names: &[&str], is_gateway: bool) -> Command {
    let certificate = IssuedCertificate {
        issuer: [7; 32],
        serial: vec![n],
        name: names[0].into(),
        alternative_names: names[1..].iter().map(ToString::to_string).collect(),
        is_gateway,
        issued_at: 0,
        expires_at: 100,
        revoked_at: None,
    };
    world
        .apply_ok(Command::RecordCertificates(RecordCertificates { certificates: vec![certificate], at: 0 }));
    let mut record = record(spi(SEG, n.into()), "any identity", &[]);
    let links = vec![PathLink { issuer: IssuerId([7; 32]), serial: vec![n] }];
    record.certified = Some(CertificationPath { links, until: 100, profile: None });
    world.sa(record.spi, vec![Step::Establish(Box::new(record))])
}

/// Adds Anna, who has the first three of five IKE SAs: one by password and two by certificate.
fn with_devices(mut world: World) -> World {
    world.apply_ok(add_user("anna", &[]));
    world.apply_ok(login(&world, 1, "anna", &[]));
    for (n, names, is_gateway) in [
        (2, &["Anna"][..], false),
        (3, &["laptop", "anna"], false),
        (4, &["anna"], true),
        (5, &["annabel"], false),
    ] {
        let login = certified_login(&mut world, n, names, is_gateway);
        world.apply_ok(login);
    }
    world
}

fn revoked(world: &World) -> Vec<u8> {
    world.state.certificates().iter().filter(|it| it.revoked_at.is_some()).map(|it| it.serial[0]).collect()
}

#[test]
fn certificates_and_logins_belong_to_users_from_version_3() {
    for (world, closed, serials) in [(upgraded(), 1, vec![]), (at_version(3), 3, vec![2, 3])] {
        let mut world = with_devices(world);
        let last_login = world.state.users().get(&name("anna")).unwrap().last_login_at;
        assert_eq!(last_login.is_some(), world.state.has_user_settings());
        assert_eq!(through_snapshot(&world.state).records_of_user(&name("anna")).len() as u64, closed);
        assert_eq!(world.apply_ok(change("anna", UserAction::Remove, false)), Effect::Closed(closed));
        assert_eq!(revoked(&world), serials);
    }
    for command in [Command::ChangeUser(disable("anna", true)), Command::ChangeUsers(Vec::new())] {
        assert_eq!(upgraded().apply_err(command), Refusal::VersionTooLow { needs: 3, current: 2 });
    }
}

#[test]
fn disabling_closes_sas_and_refuses_earlier_decisions_until_it_is_undone() {
    let mut world = with_devices(at_version(3));
    let late = [login(&world, 6, "anna", &[]), certified_login(&mut world, 7, &["anna"], false)];
    assert_eq!(world.apply_ok(Command::ChangeUser(disable("anna", true))), Effect::Closed(3));
    assert_eq!(phase(&world, 3), Phase::Closing { why: CloseReason::UserDisabled });
    for login in late.clone() {
        assert_eq!(world.apply_err(login), Refusal::Record(ipsec::record::Refusal::Stale));
    }
    world.apply_ok(Command::ChangeUser(disable("anna", false)));
    assert_eq!(late.map(|login| world.apply_ok(login)), [Effect::Done, Effect::Done]);
    assert!(revoked(&world).is_empty());
}

#[test]
fn late_record_of_a_certificate_touches_its_tunnels() {
    let mut elsewhere = at_version(3);
    let login = certified_login(&mut elsewhere, 2, &["anna"], false);
    let mut world = at_version(3);
    world.apply_ok(login);
    let certificates = elsewhere.state.certificates().iter().cloned().collect();
    let outcome = world.apply(Command::RecordCertificates(RecordCertificates { certificates, at: 0 }));
    assert_eq!(outcome.touched, [Touched::Ike(spi(SEG, 2)), Touched::Certificates]);
}

#[test]
fn several_changes_apply_together_or_not_at_all() {
    let mut world = with_devices(at_version(3));
    let before = world.state.digest();
    let both = Command::ChangeUsers(vec![disable("anna", true), disable("bob", true)]);
    assert_eq!((world.apply_err(both), world.state.digest()), (Refusal::UnknownUser, before));
}

#[test]
fn golden_user_settings() {
    let mut world = with_devices(at_version(3));
    let (groups, expires_at) = (Some(vec!["staff".to_owned()]), Some(Some(Millis(9_000))));
    let settings = UserSettings { groups, disabled: Some(true), expires_at };
    let command = Command::ChangeUsers(vec![setting("anna", settings)]);
    golden::same("command-change-users.v3.bin", &command.encode());
    world.apply_ok(command);
    let anna = world.state.users().get(&name("anna")).unwrap();
    golden::same("snapshot-user.v3.bin", &crate::snapshot::encode_user(anna));
    let backup = Backup::decode(Backup::of(&world.state, Millis(9)).unwrap().encode().as_bytes()).unwrap();
    for users in [through_snapshot(&world.state).users(), &backup.users] {
        assert_eq!(users.get(&anna.name), Some(anna));
    }
}

#[test]
fn golden_users() {
    let action = UserAction::Add { password: PasswordHash::of("clientPass"), addresses: vec![ip(FIXED)] };
    let mut world = upgraded();
    for command in [change("anna", action, true), terminate(Selection::Peer(Identity::parse("anna")))] {
        golden::same(&format!("command-{}.v2.bin", command.kind()), &command.encode());
        world.apply_ok(command);
    }
    let record = world.state.snapshot().find(|record| record.windows(4).any(|it| it == b"anna"));
    golden::same("snapshot-user.v2.bin", &record.unwrap());
}

#[test]
fn commands_need_version_2() {
    for command in [add_user("anna", &[]), terminate(Selection::Connection("staff".into()))] {
        assert_eq!(World::new().apply_err(command), Refusal::VersionTooLow { needs: 2, current: 1 });
    }
}

#[test]
fn invalid_changes_are_refused() {
    let mut world = upgraded();
    let empty = world.state.digest();
    world.apply_ok(add_user("anna", &[FIXED, "fd00::7"]));
    assert_ne!(world.state.digest(), empty);
    for (command, refusal) in [
        (add_user("Anna", &[]), Refusal::UserExists),
        (add_user("bob", &[FIXED]), Refusal::AddressFixed { address: ip(FIXED) }),
        (add_user("bob", &["10.99.0.1", "10.99.0.2"]), Refusal::BadUser),
        (fix("bob", &[], false), Refusal::UnknownUser),
        (change("bob", UserAction::Remove, false), Refusal::UnknownUser),
    ] {
        assert_eq!(world.apply_err(command), refusal);
    }
    world.apply_ok(change("anna", UserAction::Remove, false));
    assert_eq!(world.state.digest(), empty);
}

#[test]
fn removal_closes_the_sas_of_the_user_and_refuses_earlier_decisions() {
    let mut world = upgraded();
    // This peer has the name from `[secrets]`, or from another method.
    world.establish(spi(SEG, 1), child_spi(SEG, 1), "anna", &[]);
    world.apply_ok(add_user("anna", &[]));
    world.apply_ok(login(&world, 2, "anna", &[FIXED]));
    let (late_login, late_change) =
        (login(&world, 3, "anna", &[]), world.sa(spi(SEG, 2), vec![Step::Await(None)]));

    let outcome = world.apply(change("anna", UserAction::Remove, false));
    assert_eq!(outcome.result, Ok(Effect::Closed(1)));
    assert!(outcome.touched.contains(&Touched::Ike(spi(SEG, 2))));
    assert_eq!(
        [phase(&world, 1), phase(&world, 2)],
        [Phase::Established, Phase::Closing { why: CloseReason::UserRemoved }]
    );
    assert!(world.state.find_child(child_spi(SEG, 2)).is_none());
    for late in [late_login, late_change] {
        assert_eq!(world.apply_err(late), Refusal::Record(ipsec::record::Refusal::Stale));
    }
}

#[test]
fn new_password_keeps_sas_and_refuses_logins_with_the_old_one() {
    let mut world = upgraded();
    world.apply_ok(add_user("anna", &[FIXED]));
    world.apply_ok(login(&world, 1, "anna", &[FIXED]));
    let late = login(&world, 2, "anna", &[]);
    let update = UserAction::Update { password: Some(PasswordHash::of("second")), addresses: None };
    assert_eq!(world.apply_ok(change("anna", update, false)), Effect::Closed(0));
    assert_eq!(world.apply_err(late), Refusal::Record(ipsec::record::Refusal::Stale));
    assert_eq!(world.state.records_of_user(&name("anna")), [spi(SEG, 1)]);
    assert!(world.state.users().is_fixed(ip(FIXED)));
}

#[test]
fn fixed_address_is_never_held_by_another_established_peer() {
    let mut world = upgraded();
    world.apply_ok(add_user("anna", &[]));
    world.apply_ok(add_user("bob", &[]));
    world.apply_ok(login(&world, 1, "bob", &[FIXED]));
    assert_eq!(world.apply_err(fix("anna", &[FIXED], false)), Refusal::AddressLeased { address: ip(FIXED) });
    assert_eq!(world.apply_ok(fix("anna", &[FIXED], true)), Effect::Closed(1));
    assert_eq!(phase(&world, 1), Phase::Closing { why: CloseReason::AddressFixed });

    world.apply_ok(world.sa(spi(SEG, 1), vec![Step::Remove { why: CloseReason::AddressFixed }]));
    let taken = Refusal::Record(ipsec::record::Refusal::AddressTaken);
    assert_eq!(world.apply_err(login(&world, 2, "bob", &[FIXED])), taken);
    world.apply_ok(login(&world, 3, "anna", &[FIXED]));
    assert_eq!(world.apply_ok(fix("anna", &[FIXED], false)), Effect::Closed(0), "its user holds it");
}

#[test]
fn pool_counts_follow_the_fixed_addresses() {
    let (mut world, mut counter) = (upgraded(), LeaseCounter::default());
    let mut step = |world: &mut World, command: Command, revision: u64| {
        world.apply_ok(command);
        counter.follow(&gateway(revision, &[("staff", &[("10.99.0.0", 24)])]), world.state.leases());
        counter.follow_fixed(world.state.users(), world.state.leases());
        (counter.pools()[0].fixed, counter.pools()[0].fixed_leased)
    };
    assert_eq!(step(&mut world, add_user("anna", &[FIXED]), 1), (1, 0));
    let connect = login(&world, 1, "anna", &[FIXED]);
    assert_eq!(step(&mut world, connect, 1), (1, 1));
    assert_eq!(step(&mut world, add_user("bob", &["10.98.0.1"]), 2), (1, 1));
    assert_eq!(step(&mut world, fix("anna", &["10.99.0.8"], false), 2), (1, 0));
    assert_eq!(step(&mut world, change("anna", UserAction::Remove, false), 2), (0, 0));
}

#[test]
fn users_survive_snapshot_backup_recovery_and_configuration() {
    let mut world = upgraded();
    world.apply_ok(add_user("jürgen", &[FIXED, "fd00::7"]));
    world.apply_ok(add_user("anna", &[]));
    world.apply_ok(login(&world, 1, "jürgen", &[FIXED]));
    let before = world.state.clone();
    world.apply_ok(configure(0, "version = 1"));
    let backup = Backup::decode(Backup::of(&world.state, Millis(9)).unwrap().encode().as_bytes()).unwrap();
    for state in [
        through_snapshot(&world.state),
        State::from_backup(&backup, &new_cluster(NodeId(1), "z")).unwrap(),
        world.state.successor(&new_cluster(A, "a"), world.index + 1, 5).unwrap(),
    ] {
        assert!(state.users().after(None).eq(before.users().after(None)));
        assert_eq!(state.users().owner_of(ip("fd00::7")).unwrap().name, name("jürgen"));
        assert_eq!(state.check(), Ok(()));
    }
}

#[test]
fn terminate_closes_the_selected_sas_of_one_segment() {
    let mut world = upgraded();
    for (segment, n, peer) in [(SEG, 1, "anna"), (SEG, 2, "anna"), (SEG, 3, "bob"), (Segment(8), 1, "anna")] {
        world.establish(spi(segment, n.into()), child_spi(segment, n), peer, &[]);
    }
    world.state.enter_era(5);
    world.twin.enter_era(5);
    for (selection, closed) in [
        (Selection::Connection("other".into()), 0),
        (Selection::Peer(Identity::parse("anna")), 2),
        (Selection::Connection("staff".into()), 1),
    ] {
        assert_eq!(world.apply_ok(terminate(selection)), Effect::Closed(closed));
    }
    assert_eq!(phase(&world, 3), Phase::Closing { why: CloseReason::Terminated });
    assert_eq!(world.state.sas().children_len(), 1);
    assert!(!world.state.stale().has_child(child_spi(SEG, 1)));
}

#[test]
fn session_ends_when_the_log_closes_its_sa() {
    let (mut world, sa) = (upgraded(), spi(SEG, 1));
    world.establish(sa, child_spi(SEG, 1), "anna", &[FIXED]);
    let outcome = world.apply(terminate(Selection::Peer(Identity::parse("anna"))));
    let carrier = world.state.carrier(world.state.record(sa).unwrap());
    assert_eq!(world.state.closures(&outcome.touched), [Transition::Ended(carrier, CloseReason::Terminated)]);
}

#[test]
fn removal_revokes_certificates_by_any_clock_from_version_5() {
    for (version, serials) in [(4, vec![]), (5, vec![2, 3])] {
        let mut world = with_devices(at_version(version));
        let change = setting("anna", UserSettings::default());
        world.apply_ok(Command::ChangeUser(ChangeUser {
            action: UserAction::Remove,
            at: Millis(9_000_000),
            ..change
        }));
        assert_eq!(revoked(&world), serials);
    }
}

#[test]
fn issuer_is_listed_until_its_last_sa_is_removed() {
    let mut world = with_devices(at_version(3));
    for n in 2..=5 {
        for state in [&world.state, &through_snapshot(&world.state)] {
            assert!(state.sas().issuers().eq([IssuerId([7; 32])]));
        }
        world.apply_ok(world.sa(spi(SEG, n), vec![Step::Remove { why: CloseReason::PeerDeleted }]));
    }
    assert_eq!(world.state.sas().issuers().count(), 0);
}
