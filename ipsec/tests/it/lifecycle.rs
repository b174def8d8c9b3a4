//! Deletes by either side and by both at once, dead peers, NAT rebinding, and removal of a connection.

use ipsec::client::{self, EndReason};
use ipsec::ike::{Action, Event, SaCommand};
use ipsec::limits::HALF_OPEN_MS;
use ipsec::record::{CloseReason, Path, Phase, Purpose};
use ipsec::types::Millis;
use ipsec::wire::{ExchangeType, Notify, NotifyType, Payloads};

use crate::common::crafted;
use crate::common::lab::{Lab, client_config, connected, policy};

//= test IK-84
//= test IK-86
#[test]
fn peer_deletes_child_and_ike_sa() {
    let (mut lab, mut client) = connected();
    let child = client.children()[0].spi_in;
    lab.run(&mut client, client::ClientCommand::DeleteChild(child));
    assert!(lab.only().children.is_empty() && client.children().is_empty());

    let sent = lab.client_command(&mut client, client::ClientCommand::Delete);
    let reply = lab.deliver(&sent[0]);
    assert!(lab.records.is_empty());
    assert_eq!(lab.deliver(&sent[0]), reply, "the reply is retransmitted even after the SA is deleted");
    lab.client_handle(&mut client, &reply);
    assert_eq!(client.ended(), Some(EndReason::WeDeleted));
}

//= test IK-84
//= test IK-86
#[test]
fn gateway_deletes_child_and_ike_sa() {
    let (mut lab, mut client) = connected();
    let (ike, child) = (lab.only().spi, lab.only().children[0].spi_in);
    lab.run_ours(&mut client, SaCommand::TerminateChild(ike, child));
    assert!(lab.only().children.is_empty() && client.children().is_empty());

    lab.run_ours(&mut client, SaCommand::Terminate(ike));
    assert!(lab.records.is_empty());
    assert_eq!(client.ended(), Some(EndReason::GatewayDeleted));
    assert!(lab.events.iter().any(|event| matches!(event, Event::Down { why: CloseReason::Terminated, .. })));
}

/// After a change of leader, the caller learns only that the log has settled.
#[test]
fn login_whose_entry_was_lost_succeeds_on_retransmission_or_expires() {
    for retransmits in [true, false] {
        let mut lab = Lab::new();
        let (mut client, auth) = lab.complete_init(client_config("anna"));
        let Action::Commit(lost) = lab.engine(|endpoint, ctx| endpoint.handle(&auth[0], ctx)) else {
            panic!("expected a decision")
        };
        lab.engine(|endpoint, ctx| endpoint.committed(lost.change.spi, ctx));
        match retransmits {
            true => lab.settle(&mut client, auth),
            false => drop(lab.sleep(HALF_OPEN_MS)),
        }
        assert_eq!((client.is_up(), lab.half_open()), (retransmits, 0));
    }
}

//= test IK-76
#[test]
fn simultaneous_deletes_complete() {
    let (mut lab, mut client) = connected();
    let (ike, child) = (lab.only().spi, lab.only().children[0].spi_in);
    let ours = lab.command(SaCommand::TerminateChild(ike, child));
    let theirs_spi = client.children()[0].spi_in;
    let theirs = lab.client_command(&mut client, client::ClientCommand::DeleteChild(theirs_spi));
    let mut answers = lab.client_handle(&mut client, &ours);
    answers.extend(theirs);
    lab.settle(&mut client, answers);
    assert!(lab.only().children.is_empty() && client.children().is_empty());
    assert!(lab.only().outstanding.is_none());
}

//= test IK-14
//= test IK-18
//= test IK-87
#[test]
fn unanswered_liveness_check_removes_sa() {
    let (mut lab, client) = connected();
    assert!(lab.sleep(29_000).is_empty());
    let sent = lab.sleep(2_000);
    assert_eq!(sent.len(), 1);
    assert!(lab.only().outstanding.is_some(), "committed before it is sent");
    let copies = lab.sleep_seconds(200);
    assert!(copies.iter().all(|copy| copy.octets == sent[0].octets), "the same octets each time");
    assert_eq!(copies.len(), ipsec::limits::RETRANSMIT_TRIES as usize + 1);
    assert!(lab.records.is_empty());
    assert!(lab.events.iter().any(|event| matches!(event, Event::Down { why: CloseReason::PeerSilent, .. })));
    drop(client);
}

#[test]
fn peer_that_returns_during_the_last_wait_keeps_its_sa() {
    let (mut lab, mut client) = connected();
    lab.sleep_seconds(30 + 50);
    for _ in 0..40 {
        let sent = lab.sleep(1_000);
        lab.continue_with(&mut client, &sent);
    }
    assert!(lab.only().outstanding.is_none());
}

//= test IK-87
#[test]
fn inbound_traffic_suppresses_liveness_checks() {
    let (mut lab, _client) = connected();
    let child = lab.only().children[0].spi_in;
    for _ in 0..10 {
        lab.last_inbound.insert(child, Millis(lab.now));
        assert!(lab.sleep(29_000).is_empty());
    }
    assert!(!lab.sleep(31_000).is_empty());
}

#[test]
fn only_the_response_to_a_check_on_the_known_path_may_wait() {
    use client::ClientCommand::{CreateChild, Delete, Liveness};
    for (command, port_offset, expected) in
        [(Liveness, 0, true), (Liveness, 1, false), (CreateChild, 0, false), (Delete, 0, false)]
    {
        let (mut lab, mut client) = connected();
        let mut request = lab.client_command(&mut client, command)[0].reversed();
        request.peer.set_port(request.peer.port() + port_offset);
        let action = lab.engine(|endpoint, ctx| endpoint.handle(&request, ctx));
        let Action::Commit(decision) = action else { panic!("{action:?}") };
        assert_eq!(decision.may_wait, expected, "{command:?}, {port_offset}");
    }
}

#[test]
fn removed_connection_closes_its_sas() {
    let (mut lab, mut client) = connected();
    lab.gateway.connections.clear();
    lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    lab.pass(&mut client, 0);
    assert!(lab.records.is_empty());
    assert_eq!(client.ended(), Some(EndReason::GatewayDeleted));
}

//= test IK-99
#[test]
fn a_new_nat_mapping_is_followed_and_replicated() {
    let (mut lab, mut client) = connected();
    let mut sent = lab.client_command(&mut client, client::ClientCommand::Liveness);
    sent[0].local.set_port(61_000);
    let reply = lab.deliver(&sent[0]);
    assert_eq!(reply[0].local.port(), 61_000, "the reply goes to the new port");
    assert_eq!(lab.only().path.peer.port(), 61_000);
}

/// The datapath reports a new mapping only once, possibly while a change is being committed.
//= test CL-35
#[test]
fn nat_rebinding_during_commit_is_replicated_afterwards() {
    let (mut lab, mut client) = connected();
    let (spi, path) = (lab.only().spi, lab.only().path);
    let request = lab.client_command(&mut client, client::ClientCommand::Liveness);
    lab.hold = true;
    lab.deliver(&request[0]);
    let moved = Path { peer: std::net::SocketAddr::new(path.peer.ip(), 61_000), ..path };
    assert!(lab.engine(|endpoint, ctx| endpoint.peer_moved(spi, (moved.local, moved.peer), ctx)).is_none());
    let decision = lab.held.pop().unwrap();
    lab.hold = false;
    lab.commit(decision).unwrap();
    lab.sleep(0);
    assert_eq!(lab.only().path, moved);
}

/// An outstanding request blocks the Delete, but the tunnel is closed anyway.
#[test]
fn terminate_closes_sa_with_request_outstanding() {
    let (mut lab, mut client) = connected();
    let old = lab.only();
    let sent = lab.command(SaCommand::RekeyIke(old.spi));
    assert!(lab.command(SaCommand::Terminate(old.spi)).is_empty(), "the window of our requests is one");
    let closing = lab.records[&old.spi].clone();
    assert_eq!((closing.phase, closing.children.len()), (Phase::Closing { why: CloseReason::Terminated }, 0));
    // The peer finally responds, and gets the Delete.
    lab.continue_with(&mut client, &sent);
    assert_eq!(client.ended(), Some(EndReason::GatewayDeleted));
    lab.sleep_seconds(120);
    assert!(lab.records.is_empty(), "{:?}", lab.records);
}

/// If a command's change is rejected, for example without a leader, the command is retried later.
#[test]
fn command_is_retried_after_rejected_commit() {
    let (mut lab, mut client) = connected();
    for command in [SaCommand::RekeyChild, SaCommand::TerminateChild] {
        let record = lab.only();
        let child = record.children[0].spi_in;
        lab.submit(command(record.spi, child));
        let decided = lab.engine(|endpoint, ctx| endpoint.timeout(ctx));
        std::assert_matches!(decided, Some(Action::Commit(_)));
        lab.engine(|endpoint, ctx| endpoint.refused(record.spi, ctx));
        lab.pass(&mut client, 10_000);
        assert!(lab.only().child(child).is_none(), "{:?} was lost", command(record.spi, child));
    }
}

#[test]
fn child_that_expired_in_an_outage_is_replaced() {
    let mut sites = crate::start::Sites::initiating(|_, paris| {
        paris.connections[0].children[0].rekey_after_ms = 10_000;
    })
    .connect();
    let before = sites.paris.only();
    let (old, now) = (before.children[0].spi_in, sites.paris.now);
    for (after_ms, expired) in [(10_999, vec![]), (11_000, vec![old])] {
        assert_eq!(
            sites.paris.engine(|it, _| it.expired_children(before.spi, Millis(now + after_ms))),
            expired
        );
    }
    sites.lyon.gateway.connections[0].start = ipsec::policy::Start::None;
    sites.paris.now += 20_000;
    sites.paris.take_over();
    sites.pass(0);
    sites.assert_one();
    assert!(sites.paris.only().spi == before.spi && sites.paris.only().child(old).is_none());
}

//= test IK-78
#[test]
fn child_that_the_peer_has_lost_is_replaced() {
    let mut sites = crate::start::Sites::initiating(|_, _| {}).connect();
    sites.lyon.gateway.connections[0].start = ipsec::policy::Start::None;
    sites.lyon.records.values_mut().for_each(|record| std::sync::Arc::make_mut(record).children.clear());
    sites.lyon.take_over();
    let before = sites.paris.only();
    sites.paris.submit(sites.paris.child_rekey());
    sites.pass(0);
    sites.assert_one();
    let after = sites.paris.only();
    assert_eq!((after.spi, after.children.len()), (before.spi, 1));
    assert_ne!(after.children[0].spi_in, before.children[0].spi_in);
    let is_lost = |it: &ipsec::ike::Event| {
        matches!(it, ipsec::ike::Event::ChildDown { why: CloseReason::PeerDeleted, .. })
    };
    assert!(sites.paris.events.iter().any(is_lost));
}

#[test]
fn child_that_the_peer_has_replaced_itself_is_only_removed() {
    let mut sites = crate::start::Sites::initiating(|_, _| {}).connect();
    let rekey = sites.paris.child_rekey();
    sites.lyon.records.values_mut().for_each(|record| std::sync::Arc::make_mut(record).children.clear());
    sites.lyon.take_over();
    sites.pass(10_000);
    let replacement = sites.lyon.only().children[0].spi_out;
    sites.paris.submit(rekey);
    sites.pass(0);
    assert_eq!(Vec::from_iter(sites.paris.only().children.iter().map(|it| it.spi_in)), [replacement]);
}

#[test]
fn successor_of_an_expired_child_is_requested_again_with_a_key_exchange() {
    for is_rekey_outstanding in [false, true] {
        let mut gateway = policy();
        gateway.connections[0].pools.clear();
        gateway.connections[0].children[0].rekey_after_ms = 10_000;
        let mut lab = Lab::with(gateway);
        let client = lab.connect(client_config("site"));
        if is_rekey_outstanding {
            lab.sleep_seconds(12);
        } else {
            lab.now += 20_000;
            lab.take_over();
            lab.sleep(0);
        }
        assert!(!lab.only().children[0].phase.receives());
        let first = lab.only().outstanding.clone().unwrap();
        let refusal = Payloads::default().with(Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN));
        let response = crafted::seal(
            &mut lab,
            &client,
            ExchangeType::CREATE_CHILD_SA,
            (true, first.message_id),
            refusal,
        );
        lab.deliver(&response);
        lab.sleep(0);
        let has_key = |it: &Purpose| matches!(it, Purpose::RekeyChild(request) if request.private.is_some());
        let second = lab.only().outstanding.clone().unwrap();
        assert_eq!([&first.purpose, &second.purpose].map(has_key), [false, true]);
    }
}

#[test]
fn client_that_refuses_a_new_child_is_disconnected() {
    let (mut lab, mut client) = connected();
    lab.gateway.connections[0].children[0].rekey_after_ms = 10_000;
    lab.now += 20_000;
    lab.take_over();
    lab.pass(&mut client, 0);
    assert_eq!((lab.downs(), client.ended()), (vec![CloseReason::Expired], Some(EndReason::GatewayDeleted)));
}

#[test]
fn delete_that_crosses_the_replacement_leaves_no_empty_ike_sa() {
    let mut sites = crate::start::Sites::initiating(|_, paris| {
        paris.connections[0].children[0].rekey_after_ms = 10_000;
    })
    .connect();
    sites.lyon.gateway.connections[0].start = ipsec::policy::Start::None;
    let record = sites.lyon.only();
    let mut to_paris = sites.lyon.command(SaCommand::TerminateChild(record.spi, record.children[0].spi_in));
    sites.paris.now += 20_000;
    sites.paris.take_over();
    for _ in 0..4 {
        let reversed =
            |all: &[ipsec::datagram::Datagram]| all.iter().map(|it| it.reversed()).collect::<Vec<_>>();
        let to_lyon = [sites.paris.sleep(0), sites.paris.deliver_all(&reversed(&to_paris))].concat();
        to_paris = sites.lyon.deliver_all(&reversed(&to_lyon));
    }
    assert_eq!(sites.paris.downs(), [CloseReason::Expired]);
}
