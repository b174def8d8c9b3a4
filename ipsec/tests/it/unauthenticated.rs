//! A sender without credentials gets a bounded share of work and of reply bytes (I13).

use crypto::kex::Group;
use ipsec::client::ClientCommand;
use ipsec::datagram::Datagram;
use ipsec::ike::screening::{InitScreening, screen_init};
use ipsec::ike::{DropReason, Event, ExchangeResult};
use ipsec::limits::{RESENDS, RESENDS_TO_UNPROVEN_MAX};
use ipsec::types::MessageId;
use ipsec::wire::{ExchangeType, Header, Ke, Message, Notify, NotifyType, Payload, Payloads};

use crate::common::crafted;
use crate::common::lab::{Lab, client_config, connected, policy};

const ELSEWHERE: [u8; 4] = [203, 0, 113, 9];

/// Returns how many of 100 copies are answered.
fn answered(lab: &mut Lab, datagram: &Datagram) -> u64 {
    (0..100).filter(|_| !lab.deliver(datagram).is_empty()).count() as u64
}

/// Returns the datagram with only its header, and with its last byte changed.
fn forgeries(datagram: &Datagram) -> [Datagram; 2] {
    let bare = Message::new(Header::peek(&datagram.octets).unwrap()).emit();
    let mut damaged = datagram.octets.clone();
    *damaged.last_mut().unwrap() ^= 1;
    [bare, damaged].map(|octets| Datagram { octets, ..datagram.clone() })
}

#[test]
fn only_a_real_retransmission_is_answered_and_replays_do_not_displace_it() {
    let mut lab = Lab::new();
    let (mut client, auth) = lab.complete_init(client_config("anna"));
    lab.settle(&mut client, auth.clone());
    lab.outside = Some(ELSEWHERE.into());
    forgeries(&auth[0]).iter().for_each(|forged| assert_eq!(answered(&mut lab, forged), 0));
    assert_eq!(answered(&mut lab, &auth[0]), RESENDS.burst);
    lab.outside = None;
    assert_eq!(answered(&mut lab, &auth[0]), RESENDS.burst);
}

#[test]
fn half_open_sa_repeats_little_to_an_unproven_address() {
    let mut lab = Lab::new();
    let (_, auth) = lab.complete_init(client_config("anna"));
    lab.gateway.secrets.clear();
    assert_eq!(lab.deliver(&auth[0]).len(), 1);
    forgeries(&auth[0]).iter().for_each(|forged| assert_eq!(answered(&mut lab, forged), 0));
    lab.outside = Some(ELSEWHERE.into());
    assert_eq!(answered(&mut lab, &auth[0]), u64::from(RESENDS_TO_UNPROVEN_MAX));
    lab.outside = None;
    assert!(answered(&mut lab, &auth[0]) > 0);
}

#[test]
fn failure_is_reported_with_the_proven_address() {
    let mut lab = Lab::new();
    let (_, auth) = lab.complete_init(client_config("anna"));
    lab.gateway.secrets.clear();
    lab.outside = Some(ELSEWHERE.into());
    lab.deliver(&auth[0]);
    let Some(Event::Refused { address, .. }) = lab.events.last() else { panic!("{:?}", lab.events) };
    assert_eq!(address.ip(), auth[0].local.ip());
}

#[test]
fn deleted_or_unknown_sa_answers_no_shorter_request() {
    let (mut lab, mut client) = connected();
    let delete = lab.client_command(&mut client, ClientCommand::Delete);
    lab.deliver(&delete[0]);
    let [bare, _] = forgeries(&delete[0]);
    assert_eq!(answered(&mut lab, &bare), 0);
    assert_eq!(lab.deliver(&delete[0]).len(), 1);
    lab.tombstones.clear();
    assert_eq!(answered(&mut lab, &bare), 0);
    assert_eq!(lab.deliver(&delete[0]).len(), 1);
}

#[test]
fn oversized_cookie2_is_not_echoed() {
    let (mut lab, client) = connected();
    let payloads = Payloads::default().with(Notify::new(NotifyType::COOKIE2, vec![7; 16_000]));
    let response = crafted::request(&mut lab, &client, ExchangeType::INFORMATIONAL, MessageId(2), payloads);
    assert!(response.has_notify(NotifyType::INVALID_SYNTAX) && response.len() == 1);
}

/// Returns a gateway that accepts MODP-4096, and a request with an invalid value of that group.
fn invalid_modp_request() -> (Lab, Datagram) {
    let (mut gateway, mut config) = (policy(), client_config("flood"));
    config.ike.truncate(1);
    config.ike[0].group = Group::Modp4096;
    gateway.connections[0].ike.push(config.ike[0]);
    let mut lab = Lab::with(gateway);
    let (_, first) = lab.client(config);
    let mut message = Message::parse(&first[0].octets).unwrap();
    let invalid = |payload: &Payload| match payload {
        Payload::Ke(_) => Ke::new(Group::Modp4096, vec![0; 512]).into(),
        other => other.clone(),
    };
    message.payloads = message.payloads.iter().map(invalid).collect();
    (lab, Datagram { octets: message.emit(), ..first[0].clone() })
}

/// Returns `request` with the cookie of `response` before its payloads.
fn with_cookie(request: &Datagram, response: &[u8]) -> Datagram {
    let mut message = Message::parse(&request.octets).unwrap();
    let cookie = Message::parse(response).unwrap().payloads;
    message.payloads = cookie.iter().chain(message.payloads.iter()).cloned().collect();
    Datagram { octets: message.emit(), ..request.clone() }
}

#[test]
fn costly_requests_start_cookies_and_then_use_up_only_their_own_share() {
    let (mut lab, request) = invalid_modp_request();
    lab.outside = Some(ELSEWHERE.into());
    let cookie = (0..100).flat_map(|_| lab.deliver(&request)).last().unwrap();
    assert_eq!((lab.half_open(), lab.drops.len(), lab.exchanges(ExchangeResult::Cookie)), (0, 47, 53));

    assert_eq!(answered(&mut lab, &with_cookie(&request, &cookie.octets)), 0);
    assert_eq!(lab.drops.iter().filter(|reason| **reason == DropReason::Quota).count(), 68);
    lab.outside = None;
    lab.connect(client_config("anna"));
}

#[test]
fn owner_accepts_the_cookie_and_the_relay_the_spi_of_another_node() {
    let mut lab = Lab::new();
    let (mut client, first) = lab.client(client_config("anna"));
    let screen = |lab: &mut Lab, request: &Datagram| {
        lab.engine(|_, ctx| {
            screen_init(request.local, &request.octets, &ctx.view.cookie_secrets(), ctx.gateway)
        })
    };
    let InitScreening::Challenge(octets) = screen(&mut lab, &first[0]) else { panic!("no cookie") };
    let second = lab.client_handle(&mut client, &[Datagram { octets, ..first[0].clone() }]);
    assert_eq!(screen(&mut lab, &second[0]), InitScreening::Proven);
    lab.settle(&mut client, second);
    let record = lab.only();
    assert!(lab.engine(|_, ctx| ctx.view.cookie_secrets().has_tagged(record.spi, record.path.peer.ip())));
    lab.gateway.connections.clear();
    assert_eq!(screen(&mut lab, &first[0]), InitScreening::Refused);
}
