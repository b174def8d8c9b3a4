//! Recovery with peers that deviate from strongSwan.

use ipsec::client::{ClientCommand, Config, Dialect};
use ipsec::limits::recovery::IKE_REFUSALS_MAX;

use super::*;

fn connected_with(dialect: Dialect) -> (Lab, Client) {
    let mut lab = Lab::new();
    let client = lab.connect(Config { dialect, ..client_config("anna") });
    (lab, client)
}

fn is_rekey(datagram: &Datagram) -> bool {
    Header::peek(&datagram.octets).unwrap().exchange == ExchangeType::CREATE_CHILD_SA
}

#[test]
fn refusals_of_a_busy_android_count_as_refusals() {
    let (mut lab, mut client) = connected_with(Dialect { refuses_while_busy: true, ..Dialect::default() });
    cold_start(&mut lab);
    lab.client_command(&mut client, ClientCommand::Liveness);
    run(&mut lab, Some(&mut client), 11_000);
    assert_eq!(lab.sent.iter().filter(|it| is_rekey(it)).count(), IKE_REFUSALS_MAX as usize);
    assert_eq!(client.ended(), Some(EndReason::GatewayDeleted), "it reconnects after a Delete");
}

#[test]
fn no_probe_displaces_the_rekey_at_libreswan() {
    let (mut lab, mut client) = connected_with(Dialect { skips_message_ids: true, ..Dialect::default() });
    cold_start(&mut lab);
    let probes = lab.sleep(0);
    let response = lab.client_handle(&mut client, &probes);
    lab.deliver(&response[0]);
    // The rekey arrives, and all responses are lost for a while.
    for _ in 0..150 {
        let sent = lab.sleep(100);
        lab.client_handle(&mut client, &sent);
    }
    run(&mut lab, Some(&mut client), 10_000);
    assert_recovered(&lab, &client);
    assert_eq!(client.ike_keys().count(), 1);
}

/// Windows deletes an idle Child SA, and creates one again when it has traffic.
#[test]
fn ike_sa_without_children_is_rekeyed() {
    let (mut lab, mut client) = connected();
    let child = client.children()[0].spi_in;
    lab.run(&mut client, ClientCommand::DeleteChild(child));
    cold_start(&mut lab);
    run(&mut lab, Some(&mut client), 1_000);
    lab.run(&mut client, ClientCommand::CreateChild);
    assert_recovered(&lab, &client);
    assert_eq!(lab.only().inner_addresses, client.addresses());
}

#[test]
fn child_from_the_lost_history_is_deleted_with_the_next_liveness_check() {
    let (mut lab, mut client) = connected();
    let child = client.children()[0].spi_in;
    lab.run(&mut client, ClientCommand::DeleteChild(child));
    let backup = back_up(&mut lab);
    lab.run(&mut client, ClientCommand::CreateChild);
    restore(&mut lab, &backup);
    run(&mut lab, Some(&mut client), 1_000);

    let (unknown, peer) = (client.children()[0].spi_out, lab.only().path.peer.ip());
    lab.engine(|endpoint, _| endpoint.unknown_child(unknown, peer));
    assert_eq!(lab.sleep(0), [], "the packet causes no request");
    for _ in 0..3 {
        lab.run(&mut client, ClientCommand::Liveness);
        run(&mut lab, Some(&mut client), DPD_MS / 3);
    }
    assert!(client.is_up() && client.children().is_empty());
}
