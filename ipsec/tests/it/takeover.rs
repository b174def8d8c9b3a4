//! A new owner of the segment continues from the committed records, at any point in an exchange.

use ipsec::client;
use ipsec::ike::SaCommand;
use ipsec::limits;
use ipsec::record::Refusal;
use ipsec::types::EspSeq;

use crate::common::lab::{Lab, client_config, connected};

#[test]
fn next_owner_continues_immediately() {
    let (mut lab, mut client) = connected();
    lab.take_over();
    for _ in 0..3 {
        lab.run(&mut client, client::ClientCommand::Liveness);
        lab.run(&mut client, client::ClientCommand::RekeyIke);
        lab.assert_in_sync(&client);
        lab.take_over();
    }
}

/// CL-6: a reply that was committed but lost with the owner.
#[test]
fn next_owner_retransmits_committed_reply() {
    let (mut lab, mut client) = connected();
    let request = lab.client_command(&mut client, client::ClientCommand::Liveness);
    let reply = lab.deliver(&request[0]);
    lab.take_over();
    assert_eq!(lab.deliver(&request[0]), reply);
    lab.client_handle(&mut client, &reply);
    lab.assert_in_sync(&client);
}

/// The reply outlives the record and its keys. Otherwise the peer would retransmit until it times out.
#[test]
fn next_owner_retransmits_reply_to_final_delete() {
    let (mut lab, mut client) = connected();
    let request = lab.client_command(&mut client, client::ClientCommand::Delete);
    let reply = lab.deliver(&request[0]);
    assert!(lab.records.is_empty() && reply.len() == 1);
    lab.take_over();
    assert_eq!(lab.deliver(&request[0]), reply);
    lab.sleep(limits::TOMBSTONE_MS);
    assert_ne!(lab.deliver(&request[0]), reply, "the tombstone has expired");
}

/// CL-22: processed, but not committed.
#[test]
fn next_owner_reprocesses_uncommitted_request() {
    let (mut lab, mut client) = connected();
    lab.hold = true;
    let request = lab.client_command(&mut client, client::ClientCommand::RekeyIke);
    assert!(lab.deliver(&request[0]).is_empty());
    let late = lab.held.pop().unwrap();
    lab.take_over();
    lab.hold = false;
    assert_eq!(lab.apply(&late.change), Err(Refusal::Deposed), "a change from the old epoch is rejected");
    lab.settle(&mut client, request);
    lab.assert_in_sync(&client);
}

/// CL-7: our request, its ID and its secrets are committed before it is sent.
#[test]
fn next_owner_retransmits_outstanding_request() {
    for rekey_ike in [true, false] {
        let (mut lab, mut client) = connected();
        let lost = lab.command(lab.rekey(rekey_ike));
        lab.take_over();
        let again = lab.sleep(1_000);
        assert_eq!(again, lost, "the same octets");
        lab.continue_with(&mut client, &again);
        lab.assert_in_sync(&client);
    }
}

#[test]
fn client_reconnects_after_half_open_sa_is_lost() {
    let mut lab = Lab::new();
    let (_, auth) = lab.complete_init(client_config("anna"));
    lab.take_over();
    lab.deliver(&auth[0]);
    assert!(lab.records.is_empty());
    lab.connect(client_config("anna"));
}

/// A planned move exports half-open SAs, and a standby has copies of them. The client notices neither.
#[test]
fn next_owner_completes_transferred_half_open_sa() {
    for planned in [true, false] {
        let mut lab = Lab::new();
        let (mut client, first) = lab.client(client_config("anna"));
        let reply = lab.deliver(&first[0]);
        lab.take_over_with(
            |engine, ctx| if planned { Some(engine.export(ctx)) } else { engine.export_changed(ctx) },
        );
        assert_eq!(lab.deliver(&first[0]), reply, "the same answer to the same IKE_SA_INIT");
        lab.continue_with(&mut client, &reply);
        lab.assert_in_sync(&client);
    }
}

#[test]
fn failed_half_open_sa_fails_identically_after_takeover() {
    let mut lab = Lab::new();
    let mut config = client_config("anna");
    config.psk = crypto::Secret::from(b"not the shared secret".to_vec());
    let (_, auth) = lab.complete_init(config);
    let refusal = lab.deliver(&auth[0]);
    lab.take_over_with(|engine, ctx| Some(engine.export(ctx)));
    assert_eq!(lab.deliver(&auth[0]), refusal);
    assert!(lab.records.is_empty());
}

#[test]
fn import_skips_established_sa() {
    let mut lab = Lab::new();
    let (mut client, first) = lab.client(client_config("anna"));
    let reply = lab.deliver(&first[0]);
    let mirrored = lab.export_changed();
    assert!(lab.export_changed().is_none(), "exported only once");
    lab.continue_with(&mut client, &reply);
    lab.take_over_with(|_, _| mirrored);
    assert_eq!(lab.half_open(), 0);
    lab.run(&mut client, client::ClientCommand::Liveness);
    lab.assert_in_sync(&client);
}

/// The imported half-open SA has since been established and deleted. The client's Delete is answered as before, and a
/// replay of its IKE_AUTH creates nothing.
#[test]
fn import_does_not_revive_deleted_sa() {
    for by_us in [false, true] {
        let mut lab = Lab::new();
        let (mut client, first) = lab.client(client_config("anna"));
        let reply = lab.deliver(&first[0]);
        let mirrored = lab.export_changed();
        let auth = lab.client_handle(&mut client, &reply);
        lab.settle(&mut client, auth.clone());
        let spi = lab.only().spi;
        let last = if by_us {
            lab.run_ours(&mut client, SaCommand::Terminate(spi));
            None
        } else {
            let request = lab.client_command(&mut client, client::ClientCommand::Delete);
            let reply = lab.deliver(&request[0]);
            Some((request, reply))
        };
        assert!(lab.records.is_empty());
        lab.take_over_with(|_, _| mirrored);
        if let Some((request, reply)) = last {
            assert_eq!(lab.deliver(&request[0]), reply);
        }
        lab.deliver(&auth[0]);
        assert!(lab.records.is_empty(), "the deleted SA was revived");
    }
}

#[test]
fn malformed_handover_is_rejected() {
    let mut lab = Lab::new();
    for octets in [&b"\xff\xff"[..], &[0x0a, 2, 0x08, 1], &[0x0a, 9, 0x09, 1, 0, 0, 0, 0, 0, 0, 0]] {
        let octets = crypto::Secret::from_slice(octets);
        assert!(lab.engine(|engine, ctx| engine.import(&octets, 0, ctx)).is_err(), "{octets:?}");
    }
}

#[test]
fn new_child_gets_sequence_block_of_current_epoch() {
    let mut lab = Lab::new();
    lab.connect(client_config("anna"));
    let child = lab.only().children[0].clone();
    assert_eq!((child.block.epoch, child.block.first), (lab.guard.epoch, EspSeq(1)));
}
