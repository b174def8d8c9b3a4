//! Additional key exchanges before IKE_AUTH and in rekeys by either side, with owner failure at every step.

use crypto::kex::Group;
use ipsec::client::{self, Client, Dialect, PayloadSlot};
use ipsec::datagram::Datagram;
use ipsec::ike::{Event, ExchangeResult, SaCommand};
use ipsec::limits;
use ipsec::policy::{AdditionalKe, EspProposal, Gateway, IkeProposal};
use ipsec::types::{MessageId, Millis};
use ipsec::wire::{ExchangeType, Message, Notify, NotifyType, PayloadType, Payloads};

use crate::ca::Key;
use crate::certificates::{Corp, try_connect};
use crate::common::crafted;
use crate::common::lab::{Lab, client_config, policy};
use crate::eap::{ANNA, PASSWORD, finish_at_next_owner, log_in_with, mirror_steps};
use crate::rekey::{collide, rekey};
use crate::start::Sites;

/// Returns three exchanges: some that fit into one packet, one that does not, and a gap in their numbers.
fn three() -> AdditionalKe {
    AdditionalKe::first(Group::MlKem768)
        .with(2, Group::Ecp384)
        .and_then(|two| two.with(5, Group::MlKem1024))
        .unwrap()
}

fn seven() -> AdditionalKe {
    let groups = [
        Group::MlKem512,
        Group::Ecp256,
        Group::MlKem1024,
        Group::Modp2048,
        Group::MlKem768,
        Group::Ecp384,
        Group::Modp3072,
    ];
    (1..).zip(groups).fold(AdditionalKe::NONE, |all, (number, group)| all.with(number, group).unwrap())
}

/// Returns a policy that requires these additional key exchanges for IKE SAs and Child SAs.
pub fn policy_requiring(additional: AdditionalKe) -> Gateway {
    with_additional(policy(), additional)
}

pub fn with_additional(mut gateway: Gateway, additional: AdditionalKe) -> Gateway {
    let connection = &mut gateway.connections[0];
    connection.ike = vec![IkeProposal { additional, ..connection.ike[0] }];
    let group = Some(Group::Curve25519);
    connection.children[0].esp = vec![EspProposal { group, additional, ..connection.children[0].esp[0] }];
    gateway
}

/// Returns a client configuration with the proposals of this gateway.
fn proposing(gateway: &Gateway) -> client::Config {
    let connection = &gateway.connections[0];
    client::Config {
        ike: connection.ike.clone(),
        esp: connection.children[0].esp.clone(),
        ..client_config("anna")
    }
}

fn connected(additional: AdditionalKe) -> (Lab, Client) {
    let gateway = policy_requiring(additional);
    let mut lab = Lab::with(gateway.clone());
    let client = lab.connect(proposing(&gateway));
    (lab, client)
}

pub fn done(lab: &Lab, exchange: ExchangeType) -> usize {
    let event = Event::Exchange { exchange, result: ExchangeResult::Done };
    lab.events.iter().filter(|received| **received == event).count()
}

//= test EX-9
//= test KE-4
//= test KE-5
#[test]
fn up_to_seven_exchanges_precede_ike_auth() {
    for additional in [
        AdditionalKe::first(Group::MlKem512),
        AdditionalKe::first(Group::MlKem768),
        AdditionalKe::first(Group::MlKem1024),
        three(),
        seven(),
    ] {
        let (mut lab, mut client) = connected(additional);
        let (record, count) = (lab.only(), additional.groups().count());
        assert_eq!(record.suite.additional, additional);
        assert_eq!(record.expected, MessageId(count as u32 + 2), "each exchange uses one message ID");
        assert_eq!(done(&lab, ExchangeType::IKE_INTERMEDIATE), count);
        assert!(record.children[0].suite.additional.is_none(), "the first Child SA has no key exchange");
        lab.assert_in_sync(&client);
        lab.run(&mut client, client::ClientCommand::Liveness);
    }
}

/// AUTH also covers the intermediate exchanges with certificates and with EAP.
//= test KE-5
#[test]
fn additional_ke_works_with_certificate_and_password() {
    let corp = Corp::new(Key::P256);
    let gateway = with_additional(corp.policy(|_| {}), three());
    let mut lab = Lab::with(gateway.clone());
    let client = try_connect(&mut lab, proposing(&gateway), corp.anna(Key::Rsa));
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.events);
    lab.assert_in_sync(&client);

    let gateway = with_additional(crate::eap::policy(&corp), three());
    let mut lab = Lab::with(gateway.clone());
    let (mut client, first) = log_in_with(&mut lab, &corp, proposing(&gateway), (ANNA, PASSWORD));
    lab.settle(&mut client, first);
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.events);
    lab.assert_in_sync(&client);
}

/// A peer that proposes none, or does not support IKE_INTERMEDIATE, connects without them.
//= test KE-1
#[test]
fn peer_without_additional_ke_connects_normally() {
    let mut gateway = policy();
    let plain = gateway.connections[0].ike[0];
    let both = vec![IkeProposal { additional: three(), ..plain }, plain];
    gateway.connections[0].ike = both.clone();
    let mut lab = Lab::with(gateway.clone());
    let (mut client, first) = lab.client(client::Config { ike: vec![plain], ..client_config("anna") });
    let reply = lab.deliver(&first[0]);
    let payloads = Message::parse(&reply[0].octets).unwrap().payloads;
    assert!(!payloads.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED), "{payloads:?}");
    lab.continue_with(&mut client, &reply);
    assert!(lab.only().suite.additional.is_none());

    let own = [PayloadType::SA, PayloadType::KE, PayloadType::NONCE].map(PayloadSlot::Own);
    let dialect = Dialect { init: own.to_vec(), ..Dialect::default() };
    let mut lab = Lab::with(gateway.clone());
    lab.connect(client::Config { ike: both.clone(), dialect, ..client_config("anna") });
    assert!(lab.only().suite.additional.is_none(), "proposed, and IKE_INTERMEDIATE not announced");
    let mut lab = Lab::with(gateway);
    lab.connect(client::Config { ike: both, ..client_config("anna") });
    assert_eq!(lab.only().suite.additional, three(), "announced");
}

/// The standby has received every step, in any order, so the client notices nothing.
#[test]
fn intermediate_survives_takeover_at_every_step() {
    let gateway = policy_requiring(three());
    for (last, delivered, reversed) in (1..=4).flat_map(|last| [(last, true, true), (last, false, false)]) {
        let mut lab = Lab::with(gateway.clone());
        let (mut client, mut request) = lab.client(proposing(&gateway));
        let mut mirrored = mirror_steps(&mut lab, &mut client, &mut request, last, delivered);
        if reversed {
            mirrored.reverse();
        }
        finish_at_next_owner(&mut lab, &mut client, request, &mirrored, last);
    }
}

/// The last response was lost and never reached the standby. The next owner builds its own valid response.
#[test]
fn intermediate_survives_step_unknown_to_standby() {
    let gateway = policy_requiring(three());
    for last in 2..=4 {
        let mut lab = Lab::with(gateway.clone());
        let (mut client, mut request) = lab.client(proposing(&gateway));
        let mirrored = mirror_steps(&mut lab, &mut client, &mut request, last - 1, true);
        lab.deliver_all(&request);
        finish_at_next_owner(&mut lab, &mut client, request, &mirrored, last);
    }
}

/// If a negotiated key exchange is skipped, no IKE SA is established and nothing is committed.
#[test]
fn skipped_key_exchange_fails_attempt() {
    let gateway = policy_requiring(AdditionalKe::first(Group::MlKem768));
    let mut lab = Lab::with(gateway.clone());
    let (mut client, first) = lab.client(proposing(&gateway));
    let due = lab.step(&mut client, &first);
    let early =
        crafted::seal(&mut lab, &client, ExchangeType::IKE_AUTH, (false, MessageId(1)), Payloads::default());
    assert!(lab.deliver(&early).is_empty(), "IKE_AUTH before the key exchange");
    let received = crafted::request(
        &mut lab,
        &client,
        ExchangeType::IKE_INTERMEDIATE,
        MessageId(1),
        Payloads::default(),
    );
    assert!(received.has_notify(NotifyType::INVALID_SYNTAX));
    lab.settle(&mut client, due);
    assert!(!client.is_up() && lab.records.is_empty());
}

/// Advances the time so that lost messages are retransmitted.
fn catch_up(lab: &mut Lab, client: &mut Client) {
    for _ in 0..4 {
        lab.now += 2_000;
        let mut again = client.timeout(Millis(lab.now), &mut lab.rng).datagrams;
        let ours = lab.sleep(0);
        again.extend(lab.client_handle(client, &ours));
        lab.settle(client, again);
    }
}

//= test EX-10
//= test KE-6
#[test]
fn either_side_rekeys_ike_and_child_sas() {
    for additional in [AdditionalKe::first(Group::MlKem768), three(), seven()] {
        let (mut lab, mut client) = connected(additional);
        for (ours, ike) in [(false, false), (false, true), (true, false), (true, true), (false, false)] {
            let (spi, child) = (lab.only().spi, lab.only().children[0].spi_in);
            let before = done(&lab, ExchangeType::IKE_FOLLOWUP_KE);
            let started = rekey(&mut lab, &mut client, ours, ike);
            lab.settle(&mut client, started);
            lab.assert_in_sync(&client);
            let record = lab.only();
            assert_eq!((record.spi != spi, record.children[0].spi_in != child), (ike, !ike), "{ours} {ike}");
            let count = additional.groups().count();
            assert_eq!(done(&lab, ExchangeType::IKE_FOLLOWUP_KE) - before, count, "{ours} {ike}");
            assert_eq!(record.suite.additional, additional);
            assert_eq!(record.inner_addresses, client.addresses());
            assert!(record.follow_up.is_none());
        }
        assert_eq!(lab.only().children[0].suite.additional, additional);
    }
}

/// The owner fails after each message that it receives, with its response delivered or lost. Every step is committed.
//= test KE-6
#[test]
fn follow_up_survives_takeover_at_every_step() {
    let additional = AdditionalKe::first(Group::MlKem512).with(2, Group::Ecp256).unwrap();
    for (ours, ike, delivered) in (0..8).map(|bits| (bits & 1 > 0, bits & 2 > 0, bits & 4 > 0)) {
        let mut dies_at = 1;
        loop {
            let (mut lab, mut client) = connected(additional);
            let (spi, child) = (lab.only().spi, lab.only().children[0].spi_in);
            let mut to_gateway = rekey(&mut lab, &mut client, ours, ike);
            let mut arrived = 0;
            while !to_gateway.is_empty() {
                let mut to_client = Vec::new();
                for datagram in &to_gateway {
                    arrived += 1;
                    let mut payloads = lab.deliver(datagram);
                    if arrived == dies_at {
                        lab.take_over();
                        if !delivered {
                            let again =
                                [lab.deliver(datagram), lab.sleep(limits::RETRANSMIT_FIRST_MS)].concat();
                            assert_eq!(again, payloads, "the same octets");
                            payloads = again;
                        }
                    }
                    to_client.extend(payloads);
                }
                to_client.extend(lab.sleep(0));
                to_gateway = lab.client_handle(&mut client, &to_client);
            }
            catch_up(&mut lab, &mut client);
            lab.assert_in_sync(&client);
            let now = (lab.only().spi != spi, lab.only().children[0].spi_in != child);
            assert_eq!(
                now,
                (ike, !ike),
                "ours {ours}, ike {ike}, delivered {delivered}, takeover at {dies_at}"
            );
            if arrived < dies_at {
                assert!(dies_at > 3, "a request and two key exchanges");
                break;
            }
            dies_at += 1;
        }
    }
}

//= test KE-8
#[test]
fn rekey_collision_leaves_one_sa() {
    let additional = AdditionalKe::first(Group::MlKem512);
    for (ike, seed) in (0..24).map(|seed| (seed % 2 == 0, seed / 2)) {
        let (mut lab, mut client) = connected(additional);
        lab.rng = crypto::rng::SeededRng::new(seed);
        let record = lab.only();
        let ours = lab.command(lab.rekey(ike));
        let theirs = rekey(&mut lab, &mut client, false, ike);
        collide(&mut lab, &mut client, ours, theirs, seed % 2 == 0);
        catch_up(&mut lab, &mut client);
        lab.assert_in_sync(&client);
        let now = lab.only();
        assert_eq!(now.children.len(), 1, "ike {ike}, seed {seed}");
        assert!(now.spi != record.spi || now.children[0].spi_in != record.children[0].spi_in, "{ike} {seed}");
    }
}

/// The client continues too late, gets STATE_NOT_FOUND, and starts again.
//= test KE-7
#[test]
fn abandoned_follow_up_state_expires() {
    for ike in [false, true] {
        let (mut lab, mut client) = connected(three());
        let sent = rekey(&mut lab, &mut client, false, ike);
        let agreed = lab.deliver_all(&sent);
        let late = lab.client_handle(&mut client, &agreed);
        assert!(lab.only().follow_up.is_some());
        // The gateway starts no rekey in the meantime.
        let record = lab.only();
        assert!(lab.command(SaCommand::RekeyIke(record.spi)).is_empty());
        lab.sleep(limits::FOLLOW_UP_MS - 1);
        assert!(lab.only().follow_up.is_some());
        lab.sleep(1);
        let record = lab.only();
        assert!(record.follow_up.is_none(), "its keys are gone");

        let refused = lab.deliver_all(&late);
        let received = crafted::open(&client, &refused[0]);
        assert!(received.has_notify(NotifyType::STATE_NOT_FOUND), "{received:?}");
        lab.continue_with(&mut client, &refused);
        catch_up(&mut lab, &mut client);
        lab.assert_in_sync(&client);
        let retry = rekey(&mut lab, &mut client, false, ike);
        lab.settle(&mut client, retry);
        lab.assert_in_sync(&client);
    }
}

/// The peer answers our follow-up with STATE_NOT_FOUND, so we retry later. Its own conflicting request is refused
/// temporarily.
//= test KE-7
//= test KE-8
#[test]
fn state_not_found_retries_rekey() {
    for ike in [false, true] {
        let two = AdditionalKe::first(Group::MlKem512).with(2, Group::Ecp256).unwrap();
        let (mut lab, mut client) = connected(two);
        let record = lab.only();
        let agreed = rekey(&mut lab, &mut client, true, ike);
        let exchange = lab.deliver_all(&agreed);
        lab.client_handle(&mut client, &exchange);
        let sent = lab.only().outstanding.clone().unwrap();
        assert_eq!(
            Message::parse(&exchange[0].octets).unwrap().header.exchange,
            ExchangeType::IKE_FOLLOWUP_KE
        );

        let theirs = lab.client_command(&mut client, client::ClientCommand::RekeyIke);
        let refused = lab.deliver(&theirs[0]);
        assert!(crafted::open(&client, &refused[0]).has_notify(NotifyType::TEMPORARY_FAILURE));
        lab.client_handle(&mut client, &refused);

        let forgotten = Payloads::default().with(Notify::bare(NotifyType::STATE_NOT_FOUND));
        let place = (true, sent.message_id);
        let answer = crafted::seal(&mut lab, &client, ExchangeType::IKE_FOLLOWUP_KE, place, forgotten);
        assert!(lab.deliver(&answer).is_empty());
        assert_eq!(lab.only().spi, record.spi, "nothing has changed");
        lab.pass(&mut client, limits::TEMPORARY_FAILURE_WAIT_MS);
        lab.assert_in_sync(&client);
        let now = (lab.only().spi != record.spi, lab.only().children[0].spi_in != record.children[0].spi_in);
        assert_eq!(now, (ike, !ike));
    }
}

/// Two pontoon gateways, one of which initiates. Before IKE_AUTH, a new owner starts again.
//= test KE-1
//= test KE-4
//= test KE-6
#[test]
fn initiator_performs_additional_key_exchanges() {
    let both = |lyon: &mut Gateway, paris: &mut Gateway| {
        (*lyon, *paris) = (with_additional(lyon.clone(), three()), with_additional(paris.clone(), three()));
    };
    let mut sites = Sites::initiating(both).connect();
    assert_eq!(sites.lyon.only().suite.additional, three());
    for exchange in [ExchangeType::IKE_SA_INIT, ExchangeType::IKE_INTERMEDIATE, ExchangeType::IKE_AUTH] {
        let expected = if exchange == ExchangeType::IKE_INTERMEDIATE { 3 } else { 1 };
        assert_eq!(done(&sites.lyon, exchange), expected, "{exchange}");
    }
    for at_paris in [false, true] {
        for ike in [false, true] {
            let lab = if at_paris { &mut sites.paris } else { &mut sites.lyon };
            lab.submit(lab.rekey(ike));
            sites.pass(0);
            sites.assert_one();
            assert_eq!(sites.lyon.only().children[0].suite.additional, three());
        }
    }

    // A takeover after each response that Lyon receives.
    for dies_at in 1..=4 {
        let mut sites = Sites::initiating(both);
        let mut to_paris = sites.lyon.sleep(0);
        for _ in 0..dies_at {
            let answers: Vec<Datagram> =
                to_paris.iter().flat_map(|datagram| sites.paris.deliver(&datagram.reversed())).collect();
            to_paris = answers.iter().flat_map(|datagram| sites.lyon.deliver(&datagram.reversed())).collect();
        }
        sites.lyon.take_over();
        sites.pass_in_steps(15_000);
        sites.assert_one();
    }

    // A peer without additional key exchanges, and then a lost request.
    let sites = Sites::initiating(|lyon, _| {
        let plain = lyon.connections[0].ike[0];
        lyon.connections[0].ike.insert(0, IkeProposal { additional: three(), ..plain });
    })
    .connect();
    assert!(sites.lyon.only().suite.additional.is_none());
    let mut sites = Sites::initiating(both);
    let first = sites.lyon.sleep(0);
    let answer = sites.paris.deliver(&first[0].reversed());
    let lost = sites.lyon.deliver(&answer[0].reversed());
    assert_eq!(sites.lyon.sleep(limits::RETRANSMIT_FIRST_MS), lost, "the same octets");
    sites.pass_in_steps(15_000);
    sites.assert_one();
}
