//! The message ID window: identical retransmissions, IDs outside the window, and replies held until commit.

use ipsec::client::ClientCommand;
use ipsec::ike::DropReason;
use ipsec::limits;
use ipsec::record::Refusal;

use crate::common::lab::connected;

//= test IK-15
//= test IK-83
//= test IK-87
#[test]
fn a_lost_reply_is_repeated_octet_for_octet() {
    let (mut lab, mut client) = connected();
    let request = lab.client_command(&mut client, ClientCommand::Liveness);
    let (first, second) = (lab.deliver(&request[0]), lab.deliver(&request[0]));
    assert_eq!(first.len(), 1);
    assert_eq!(first, second);
    lab.client_handle(&mut client, &first);
    lab.assert_in_sync(&client);
}

//= test IK-17
#[test]
fn ids_outside_the_window_are_dropped() {
    let (mut lab, mut client) = connected();
    let old = lab.client_command(&mut client, ClientCommand::Liveness);
    lab.settle(&mut client, old.clone());
    lab.run(&mut client, ClientCommand::Liveness);
    let before = lab.only();
    assert!(lab.deliver(&old[0]).is_empty());
    assert_eq!(lab.drops, [DropReason::Window]);
    let mut ahead = old[0].clone();
    ahead.octets[23] = 200;
    assert!(lab.deliver(&ahead).is_empty());
    assert_eq!(lab.only(), before);
}

/// I3: no reply is sent before its commit, and a rejected one is never sent.
#[test]
fn response_is_sent_only_after_commit() {
    let (mut lab, mut client) = connected();
    lab.hold = true;
    let request = lab.client_command(&mut client, ClientCommand::Liveness);
    assert!(lab.deliver(&request[0]).is_empty());
    assert!(lab.deliver(&request[0]).is_empty(), "busy");
    let decision = lab.held.pop().unwrap();
    lab.hold = false;
    let reply = lab.commit(decision).unwrap();
    lab.settle(&mut client, vec![]);
    lab.client_handle(&mut client, &reply);
    lab.assert_in_sync(&client);
}

/// A peer may send a response and a request at the same time. The second is queued until the first is committed.
#[test]
fn messages_are_queued_during_commit() {
    let (mut lab, mut client) = connected();
    let ours = lab.command(lab.child_rekey());
    let answer = lab.client_handle(&mut client, &ours);
    let request = lab.client_command(&mut client, ClientCommand::Liveness);
    lab.hold = true;
    lab.deliver(&request[0]);
    for _ in 0..=limits::WAITING_PER_IKE_SA {
        assert!(lab.deliver(&answer[0]).is_empty());
    }
    assert_eq!(lab.drops, [DropReason::Busy], "the queue holds two messages");
    let decision = lab.held.pop().unwrap();
    lab.hold = false;
    let mut sent = lab.commit(decision).unwrap();
    sent.extend(lab.sleep(0));
    assert_eq!(lab.only().children.len(), 2, "rekeyed, and the old one not deleted yet");
    lab.continue_with(&mut client, &sent);
    lab.assert_in_sync(&client);
}

#[test]
fn request_can_be_retried_after_rejected_commit() {
    let (mut lab, mut client) = connected();
    lab.hold = true;
    let request = lab.client_command(&mut client, ClientCommand::Liveness);
    lab.deliver(&request[0]);
    let mut decision = lab.held.pop().unwrap();
    decision.change.revision = ipsec::types::Revision(77);
    assert_eq!(lab.commit(decision).unwrap_err(), Refusal::Stale);
    lab.hold = false;
    lab.settle(&mut client, request);
    lab.assert_in_sync(&client);
}

//= test IK-89
#[test]
fn replies_to_unknown_spis_are_rate_limited() {
    let (mut lab, mut client) = connected();
    let mut stray = lab.client_command(&mut client, ClientCommand::Liveness)[0].clone();
    stray.octets[15] ^= 0xff;
    let answered = (0..20).filter(|_| !lab.deliver(&stray).is_empty()).count();
    assert_eq!(answered, ipsec::limits::STRAY_REPLIES_PER_SECOND as usize);
    assert_eq!(lab.records.len(), 1);
}

//= test IK-96
#[test]
fn a_damaged_message_does_not_move_the_window() {
    let (mut lab, mut client) = connected();
    let request = lab.client_command(&mut client, ClientCommand::Liveness);
    let before = lab.only();
    for at in [28, 40, request[0].octets.len() - 1] {
        let mut damaged = request[0].clone();
        damaged.octets[at] ^= 0x55;
        assert!(lab.deliver(&damaged).is_empty(), "octet {at}");
    }
    assert_eq!(lab.only(), before);
    lab.settle(&mut client, request);
}
