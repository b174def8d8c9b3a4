//! The idle timeout of a connection: what counts as traffic, and what does not.

use ipsec::client::{Client, ClientCommand};
use ipsec::record::CloseReason;
use ipsec::types::Millis;

use crate::common::lab::{Lab, connected};

/// Several liveness checks fall into this time.
const IDLE_S: u64 = 100;
const EVENT_S: u64 = 70;

type Event = fn(&mut Lab, &mut Client);

/// Sets `idle` for an established SA, runs `event` at `EVENT_S`, and returns the second in which the SA is deleted.
fn closed_at(event: Event) -> Option<u64> {
    let (mut lab, mut client) = connected();
    set_idle(&mut lab, IDLE_S);
    (1..3 * IDLE_S).find(|&second| {
        lab.pass(&mut client, 1_000);
        if second == EVENT_S {
            event(&mut lab, &mut client);
        }
        lab.downs() == [CloseReason::Idle]
    })
}

fn set_idle(lab: &mut Lab, seconds: u64) {
    lab.gateway.connections[0].idle_ms = seconds * 1_000;
    lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
}

fn receive(lab: &mut Lab, _: &mut Client) {
    lab.last_inbound.insert(lab.only().children[0].spi_in, Millis(lab.now));
}

#[test]
fn liveness_checks_and_rekeys_are_not_traffic() {
    let events: [Event; 5] = [
        |_, _| {},
        |lab, client| lab.run(client, ClientCommand::RekeyIke),
        |lab, client| lab.run(client, ClientCommand::RekeyChild(lab.only().children[0].spi_out)),
        |lab, client| lab.run_ours(client, lab.ike_rekey()),
        |lab, client| lab.run_ours(client, lab.child_rekey()),
    ];
    assert_eq!(events.map(closed_at), [Some(IDLE_S); 5]);
}

#[test]
fn traffic_and_takeovers_restart_the_idle_time() {
    let events: [Event; 4] = [
        receive,
        |lab, _| lab.last_outbound = [(lab.only().children[0].spi_in, Millis(lab.now))].into(),
        |lab, client| {
            receive(lab, client);
            lab.run_ours(client, lab.child_rekey());
            lab.run(client, ClientCommand::RekeyIke);
        },
        |lab, _| lab.take_over(),
    ];
    assert_eq!(events.map(closed_at), [Some(EVENT_S + IDLE_S); 4]);
}

#[test]
fn new_limit_applies_to_established_sas() {
    assert_eq!(closed_at(|lab, _| set_idle(lab, 5)), Some(EVENT_S + 5));
    assert_eq!(closed_at(|lab, _| set_idle(lab, 0)), None);
}
