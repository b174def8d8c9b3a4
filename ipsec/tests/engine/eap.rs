//! A user name and a password: who gets in, what those learn who do not, and an owner that dies at any step.

use crypto::mschapv2::PasswordHash;
use ipsec::client::{Certificates, Client, Config, End, Order};
use ipsec::datagram::Datagram;
use ipsec::ike::{Event, ExchangeResult};
use ipsec::policy::{Auth, Gateway, IdPattern, Identity, User};
use ipsec::types::MessageId;
use ipsec::wire::mschapv2::Response;
use ipsec::wire::{self, AuthMethod, Eap, EapCode, EapType, ExchangeType, NotifyType, Payloads};

use crate::authority::Key;
use crate::certificates::{Corp, start};
use crate::lab::{Lab, client_config};
use crate::liar;

pub const ANNA: &str = "anna@example.org";
pub const PASSWORD: &str = "correct horse";
/// IKE_SA_INIT, and IKE_AUTH five times.
const REQUESTS: usize = 6;

/// Passwords for Anna, and for somebody whom no connection lets in.
pub fn policy(corp: &Corp) -> Gateway {
    let mut gateway = corp.policy(|connection| connection.remote_auth = Auth::Eap);
    let ids = [ANNA, "eva@elsewhere.org"].map(|id| IdPattern(id.into())).to_vec();
    gateway.users = vec![User { name: "staff".into(), ids, password: PasswordHash::of(PASSWORD) }];
    gateway
}

/// A client that tells its address in IDi, as Windows does, and its first request.
pub fn log_in(lab: &mut Lab, corp: &Corp, name: &str, password: &str) -> (Client, Vec<Datagram>) {
    let config = Config { local_id: Identity::parse(crate::lab::CLIENT), ..client_config("anna") };
    let certificates = Certificates { own: None, ..corp.anna(Key::P256) };
    let (mut client, first) = start(lab, config, certificates);
    client.log_in_as(ipsec::client::User { name: name.into(), password: PasswordHash::of(password) });
    (client, first)
}

pub fn send(lab: &mut Lab, request: &[Datagram]) -> Vec<Datagram> {
    request.iter().flat_map(|datagram| lab.deliver(datagram)).collect()
}

//= test EX-8
//= test IK-48
#[test]
fn a_password_lets_in_and_nothing_is_committed_before() {
    let corp = Corp::new(Key::Rsa);
    let mut lab = Lab::with(policy(&corp));
    let (mut client, mut request) = log_in(&mut lab, &corp, "CORP\\Anna@example.org", PASSWORD);
    for step in 1..=REQUESTS {
        assert!(lab.records.is_empty() && !client.is_up(), "before request {step}");
        let reply = send(&mut lab, &request);
        request = lab.answer(&mut client, &reply);
    }
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.events);
    lab.assert_in_step(&client);
    assert_eq!(lab.only().peer_id, Identity::parse(ANNA), "the user, in whatever way it is written");
    let asked = lab.ask(&mut client, Order::Liveness);
    lab.settle(&mut client, asked);
    let asked = lab.ask(&mut client, Order::RekeyIke);
    lab.settle(&mut client, asked);
    lab.assert_in_step(&client);
}

/// The administrator is told what it was, once. The peer sees the same course, to the octet.
//= test IK-51
#[test]
fn whoever_is_refused_learns_nothing() {
    // Its signatures have one length.
    let corp = Corp::new(Key::Ed25519);
    let mut courses = Vec::new();
    for (name, password, reason) in [
        (ANNA, "battery staple", "wrong password"),
        ("nobody@example.org", PASSWORD, "no password for this user"),
        ("", "", "no password for this user"),
        ("eva@elsewhere.org", PASSWORD, "no connection for this user"),
    ] {
        let mut lab = Lab::with(policy(&corp));
        let (mut client, first) = log_in(&mut lab, &corp, name, password);
        lab.settle(&mut client, first);
        assert_eq!(client.ended(), Some(End::Refused(NotifyType::AUTHENTICATION_FAILED)), "{name}");
        assert!(lab.records.is_empty(), "{name}");
        let refused = lab.events.iter().filter_map(|event| match event {
            Event::Refused { reason, .. } => Some(*reason),
            _ => None,
        });
        assert_eq!(refused.collect::<Vec<_>>(), [reason]);
        courses.push(lab.sent.iter().map(|datagram| datagram.octets.len()).collect::<Vec<_>>());
    }
    assert!(courses.iter().all(|course| *course == courses[0]), "{courses:?}");
}

/// Where nobody logs in by password, a client without AUTH hears what everybody hears; and who shows a key is no user.
//= test IK-51
#[test]
fn another_method_than_configured() {
    let corp = Corp::new(Key::P256);
    for gateway in [corp.policy(|_| {}), corp.policy(|connection| connection.local_auth = Auth::Psk)] {
        let mut lab = Lab::with(gateway);
        let (mut client, first) = log_in(&mut lab, &corp, ANNA, PASSWORD);
        lab.settle(&mut client, first);
        assert_eq!(client.ended(), Some(End::Refused(NotifyType::AUTHENTICATION_FAILED)));
    }
    // A password is never asked for by a gateway that shows no certificate: whoever knows the key could read it.
    let mut by_key = policy(&corp);
    by_key.connections[0].local_auth = Auth::Psk;
    let mut lab = Lab::with(by_key);
    let (mut client, first) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    lab.settle(&mut client, first);
    assert_eq!(client.ended(), Some(End::Refused(NotifyType::AUTHENTICATION_FAILED)));

    let mut lab = Lab::with(policy(&corp));
    let certificates = Certificates { own: None, ..corp.anna(Key::P256) };
    let (mut client, first) = start(&mut lab, client_config("anna"), certificates);
    lab.settle(&mut client, first);
    assert_eq!(client.ended(), Some(End::Refused(NotifyType::AUTHENTICATION_FAILED)));
}

/// It says so, once, and keeps its password.
//= test IK-53
#[test]
fn a_client_turns_a_strange_gateway_down() {
    let (corp, stranger) = (Corp::new(Key::P256), Corp::new(Key::P256));
    let mut lab = Lab::with(policy(&stranger));
    let (mut client, first) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    lab.settle(&mut client, first);
    assert_eq!(client.ended(), Some(End::NotAuthentic), "{:?}", lab.drops);
    assert!(lab.records.is_empty());
}

//= test IK-15
#[test]
fn every_request_that_comes_again_gets_the_same_octets() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(policy(&corp));
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    let mut before: Option<Vec<Datagram>> = None;
    for step in 1..=REQUESTS {
        let reply = send(&mut lab, &request);
        assert!(!reply.is_empty(), "request {step}: {:?}", lab.drops);
        assert_eq!(send(&mut lab, &request), reply, "request {step}");
        if let Some(before) = before.filter(|_| step > 2) {
            assert!(send(&mut lab, &before).is_empty(), "the one before request {step} is history");
        }
        before = Some(std::mem::replace(&mut request, lab.answer(&mut client, &reply)));
    }
    lab.assert_in_step(&client);
}

/// The standby has heard of every step, in whatever order: the client notices nothing.
#[test]
fn the_owner_dies_at_any_step() {
    let corp = Corp::new(Key::P256);
    for (last, heard, reversed) in (1..REQUESTS).flat_map(|last| [(last, true, true), (last, false, false)]) {
        let mut lab = Lab::with(policy(&corp));
        let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
        let mut mirrored = Vec::new();
        for step in 1..=last {
            let reply = send(&mut lab, &request);
            mirrored.extend(lab.engine(|engine, ctx| engine.take_fresh(ctx)));
            if step < last || heard {
                request = lab.answer(&mut client, &reply);
                continue;
            }
            take_over(&mut lab, &mirrored);
            assert_eq!(send(&mut lab, &request), reply, "request {step} again, to the next owner");
        }
        if reversed {
            mirrored.reverse();
        }
        take_over(&mut lab, &mirrored);
        lab.settle(&mut client, request);
        assert!(client.is_up(), "after {last}: {:?} {:?}", client.ended(), lab.drops);
        lab.assert_in_step(&client);
        let begun = Event::Exchange { exchange: ExchangeType::IKE_SA_INIT, result: ExchangeResult::Done };
        assert_eq!(lab.events.iter().filter(|event| **event == begun).count(), 1, "the client began once");
    }
}

/// The last answer was lost, and the standby has not heard of it: the next owner gives one of its own, which fits.
#[test]
fn a_step_that_the_standby_has_not_heard_of() {
    let corp = Corp::new(Key::P256);
    for last in 2..=REQUESTS {
        let mut lab = Lab::with(policy(&corp));
        let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
        let mut mirrored = Vec::new();
        for _ in 1..last {
            let reply = send(&mut lab, &request);
            mirrored.extend(lab.engine(|engine, ctx| engine.take_fresh(ctx)));
            request = lab.answer(&mut client, &reply);
        }
        let sent = lab.sent.len();
        lab.hold = true;
        send(&mut lab, &request);
        // Replies before the end of IKE_AUTH may differ between owners (DESIGN, I3).
        lab.sent.truncate(sent);
        take_over(&mut lab, &mirrored);
        lab.hold = false;
        lab.settle(&mut client, request);
        assert!(client.is_up(), "after {last}: {:?} {:?}", client.ended(), lab.drops);
        lab.assert_in_step(&client);
    }
}

pub fn take_over(lab: &mut Lab, mirrored: &[crypto::Secret]) {
    lab.take_over();
    for left in mirrored {
        lab.engine(|engine, ctx| engine.import(left, 0, ctx)).expect("what one engine writes another reads");
    }
}

/// Each request meets another owner, who has only what was mirrored. Gives the fragments of the longest one.
pub fn settle_by_many(lab: &mut Lab, client: &mut Client, mut request: Vec<Datagram>) -> usize {
    let (mut mirrored, mut most) = (Vec::new(), 0);
    while !request.is_empty() {
        most = most.max(request.len());
        let reply = send(lab, &request);
        mirrored.extend(lab.engine(|engine, ctx| engine.take_fresh(ctx)));
        take_over(lab, &mirrored);
        request = lab.answer(client, &reply);
    }
    most
}

/// A request of IKE_AUTH under the client's keys, as it would never send it; what the gateway says.
fn forge(lab: &mut Lab, client: &Client, message_id: usize, payloads: Payloads) -> Payloads {
    liar::ask(lab, client, ExchangeType::IKE_AUTH, MessageId(message_id as u32), payloads)
}

/// Whoever leaves a step out, or answers what was not asked, has lost this attempt; the right password helps no more.
//= test IK-50
#[test]
fn no_step_can_be_left_out() {
    let corp = Corp::new(Key::P256);
    let eap = |identifier, method, content: &[u8]| {
        Payloads::default().with(Eap::new(EapCode::RESPONSE, identifier, method, content))
    };
    let [success, failure] = [Response::Success, Response::Failure].map(|response| response.emit());
    let auth = || Payloads::default().with(wire::Auth { method: AuthMethod::SHARED_KEY, data: vec![0; 32] });
    for (what, message_id, said) in [
        ("nothing", 2, Payloads::default()),
        ("AUTH before EAP", 2, auth()),
        ("success before a challenge", 2, eap(1, EapType::MSCHAPV2, &success)),
        ("another identifier", 2, eap(2, EapType::IDENTITY, ANNA.as_bytes())),
        ("Nak", 2, eap(1, EapType::NAK, &[13])),
        ("AUTH for an answer", 3, auth()),
        ("success for an answer", 3, eap(2, EapType::MSCHAPV2, &success)),
        ("an answer cut short", 3, eap(2, EapType::MSCHAPV2, &[2, 2, 0, 9, 49, 0])),
        ("Nak of what it could do", 3, eap(2, EapType::NAK, &[13])),
        ("our proof is not believed", 4, eap(3, EapType::MSCHAPV2, &failure)),
        ("AUTH too early", 4, auth()),
        ("AUTH with another key", 5, auth()),
        ("no AUTH", 5, Payloads::default()),
    ] {
        let mut lab = Lab::with(policy(&corp));
        let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
        for _ in 0..message_id {
            let reply = send(&mut lab, &request);
            request = lab.answer(&mut client, &reply);
        }
        let told = forge(&mut lab, &client, message_id, said);
        assert!(told.has_notify(NotifyType::AUTHENTICATION_FAILED), "{what}: {told:?}");
        let in_eap = message_id < 5;
        assert_eq!(told.eap().is_some_and(|eap| eap.code == EapCode::FAILURE), in_eap, "{what}: {told:?}");
        lab.settle(&mut client, request);
        assert!(!client.is_up() && lab.records.is_empty(), "{what}");
    }
}

/// The judgement stands, whatever the peer makes of it.
#[test]
fn a_wrong_password_is_not_talked_away() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(policy(&corp));
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, "battery staple");
    for _ in 0..4 {
        let reply = send(&mut lab, &request);
        request = lab.answer(&mut client, &reply);
    }
    let success = Eap::new(EapCode::RESPONSE, 3, EapType::MSCHAPV2, &Response::Success.emit());
    let told = forge(&mut lab, &client, 4, Payloads::default().with(success));
    assert_eq!(told.eap().map(|eap| eap.code), Some(EapCode::FAILURE));
    assert!(lab.records.is_empty());
}

/// A configuration that comes in between is the one that counts.
#[test]
fn a_connection_that_goes_meanwhile() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(policy(&corp));
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    for _ in 0..3 {
        let reply = send(&mut lab, &request);
        request = lab.answer(&mut client, &reply);
    }
    lab.gateway.connections.clear();
    lab.settle(&mut client, request);
    assert_eq!(client.ended(), Some(End::Refused(NotifyType::AUTHENTICATION_FAILED)));
}
