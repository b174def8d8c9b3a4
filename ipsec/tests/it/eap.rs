//! EAP-MSCHAPv2: admission, information disclosed on refusal, and owner failure at every step.

use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use ipsec::client::{Certificates, Client, ClientCommand, Config, EndReason};
use ipsec::datagram::Datagram;
use ipsec::policy::{Auth, Gateway, IdPattern, Identity, Matching, Selector, User};
use ipsec::types::MessageId;
use ipsec::wire::mschapv2::Response;
use ipsec::wire::{self, AuthMethod, Eap, EapCode, EapType, ExchangeType, NotifyType, Payloads};

use crate::ca::Key;
use crate::certificates::{Corp, start, try_connect};
use crate::common::crafted;
use crate::common::lab::{AUTH_FAILED, Lab, client_config};

pub const ANNA: &str = "anna@example.org";
pub const PASSWORD: &str = "correct horse";
/// IKE_SA_INIT and five IKE_AUTH requests.
const REQUESTS: usize = 6;

/// Returns a policy with passwords for Anna and for a user that no connection admits.
pub fn policy(corp: &Corp) -> Gateway {
    let mut gateway = corp.policy(|connection| connection.remote_auth = Auth::Eap);
    let ids = [ANNA, "eva@elsewhere.org"].map(|id| IdPattern(id.into())).to_vec();
    gateway.users = vec![User { name: "staff".into(), ids, password: PasswordHash::of(PASSWORD) }];
    gateway
}

/// Starts a client that sends its address in IDi, as Windows does. Returns it with its first request.
pub fn log_in(lab: &mut Lab, corp: &Corp, name: &str, password: &str) -> (Client, Vec<Datagram>) {
    let config = Config { local_id: Identity::parse(crate::common::lab::CLIENT), ..client_config("anna") };
    log_in_with(lab, corp, config, (name, password))
}

/// Like `log_in`, with any client configuration.
pub fn log_in_with(
    lab: &mut Lab,
    corp: &Corp,
    config: Config,
    (name, password): (&str, &str),
) -> (Client, Vec<Datagram>) {
    let (mut client, first) = start(lab, config, Certificates { own: None, ..corp.anna(Key::P256) });
    client.log_in_as(ipsec::client::User { name: name.into(), password: PasswordHash::of(password) });
    (client, first)
}

/// Runs a login until it has succeeded or failed.
pub fn try_log_in(lab: &mut Lab, corp: &Corp, name: &str, password: &str) -> Client {
    let (mut client, first) = log_in(lab, corp, name, password);
    lab.settle(&mut client, first);
    client
}

/// Returns a new gateway, and Anna's client with its first request.
pub fn logging_in(corp: &Corp) -> (Lab, Client, Vec<Datagram>) {
    let mut lab = Lab::with(policy(corp));
    let (client, first) = log_in(&mut lab, corp, ANNA, PASSWORD);
    (lab, client, first)
}

//= test EX-8
//= test IK-48
#[test]
fn password_login_commits_only_after_last_request() {
    let corp = Corp::new(Key::Rsa);
    let mut lab = Lab::with(policy(&corp));
    let (mut client, mut request) = log_in(&mut lab, &corp, "CORP\\Anna@example.org", PASSWORD);
    for step in 1..=REQUESTS {
        assert!(lab.records.is_empty() && !client.is_up(), "before request {step}");
        request = lab.step(&mut client, &request);
    }
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.events);
    lab.assert_in_sync(&client);
    assert_eq!(lab.only().peer_id, Identity::parse(ANNA), "the user name is normalized");
    lab.run(&mut client, ClientCommand::Liveness);
    lab.run(&mut client, ClientCommand::RekeyIke);
    lab.assert_in_sync(&client);
}

/// The client compares the identity octet by octet, as Android does.
#[test]
fn gateway_returns_its_identity_as_the_client_spells_it() {
    let spelled = || Config { gateway_id: Some(Identity::parse("Gw.Example.org")), ..client_config("anna") };
    let corp = Corp::new(Key::P256);
    let with_certificate = corp.policy(|_| {});
    let mut lab = Lab::with(Gateway { matching: Matching::First, ..policy(&corp) });
    lab.gateway.connections[0].criteria.matching = Matching::First;
    let (mut client, mut request) = log_in_with(&mut lab, &corp, spelled(), (ANNA, PASSWORD));
    for _ in 0..REQUESTS {
        request = lab.step(&mut client, &request);
    }
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.events);

    let mut lab = Lab::with(Gateway { matching: Matching::First, ..with_certificate });
    lab.gateway.connections[0].criteria.matching = Matching::First;
    assert!(try_connect(&mut lab, spelled(), corp.anna(Key::P256)).is_up(), "{:?}", lab.events);
}

#[test]
fn client_may_request_as_many_networks_as_the_configuration_lists() {
    let network = |n| Selector::network(crate::common::lab::net(&format!("fd00:{n:x}::/48")));
    let networks: Vec<Selector> = (1..=200).map(network).collect();
    for is_listed in [true, false] {
        let corp = Corp::new(Key::P256);
        let mut lab = Lab::with(policy(&corp));
        if is_listed {
            lab.gateway.connections[0].children[0].local_ts.extend(&networks);
        }
        let mut config = client_config("anna");
        config.remote_ts.extend(&networks);
        let (mut client, mut request) = log_in_with(&mut lab, &corp, config, (ANNA, PASSWORD));
        for _ in 0..REQUESTS {
            request = lab.step(&mut client, &request);
        }
        assert_eq!(client.is_up(), is_listed, "{:?}", lab.events);
    }
}

/// The reason is reported to the administrator once. The peer sees the same message lengths in every case.
//= test IK-51
#[test]
fn refusal_does_not_reveal_reason() {
    // Ed25519 signatures have a fixed length.
    let corp = Corp::new(Key::Ed25519);
    let mut traces = Vec::new();
    for (name, password, reason) in [
        (ANNA, "battery staple", "wrong password"),
        ("unknown@example.org", PASSWORD, "no password for this user"),
        ("", "", "no password for this user"),
        ("eva@elsewhere.org", PASSWORD, "no connection for this user"),
    ] {
        let mut lab = Lab::with(policy(&corp));
        let client = try_log_in(&mut lab, &corp, name, password);
        assert_eq!(client.ended(), AUTH_FAILED, "{name}");
        assert!(lab.records.is_empty(), "{name}");
        assert_eq!(lab.refusals(), [reason]);
        traces.push(lab.sent.iter().map(|datagram| datagram.octets.len()).collect::<Vec<_>>());
    }
    assert!(traces.iter().all(|trace| *trace == traces[0]), "{traces:?}");
}

/// An EAP client on a connection without EAP, and a PSK client on an EAP connection, get the usual
/// AUTHENTICATION_FAILED.
//= test IK-51
#[test]
fn wrong_method_is_refused() {
    let corp = Corp::new(Key::P256);
    // A gateway without a certificate never requests a password: any holder of the pre-shared key could obtain it.
    let mut by_key = policy(&corp);
    by_key.connections[0].local_auth = Auth::Psk;
    for gateway in [corp.policy(|_| {}), corp.policy(|connection| connection.local_auth = Auth::Psk), by_key]
    {
        let mut lab = Lab::with(gateway);
        let client = try_log_in(&mut lab, &corp, ANNA, PASSWORD);
        assert_eq!(client.ended(), AUTH_FAILED);
    }

    let mut lab = Lab::with(policy(&corp));
    let certificates = Certificates { own: None, ..corp.anna(Key::P256) };
    let client = try_connect(&mut lab, client_config("anna"), certificates);
    assert_eq!(client.ended(), AUTH_FAILED);
}

/// The client notifies the gateway once and does not use its password.
//= test IK-53
#[test]
fn client_rejects_untrusted_gateway() {
    let (corp, other) = (Corp::new(Key::P256), Corp::new(Key::P256));
    let mut lab = Lab::with(policy(&other));
    let client = try_log_in(&mut lab, &corp, ANNA, PASSWORD);
    assert_eq!(client.ended(), Some(EndReason::NotAuthentic), "{:?}", lab.drops);
    assert!(lab.records.is_empty());
}

//= test IK-15
#[test]
fn every_retransmission_gets_identical_reply() {
    let corp = Corp::new(Key::P256);
    let (mut lab, mut client, mut request) = logging_in(&corp);
    let mut before: Option<Vec<Datagram>> = None;
    for step in 1..=REQUESTS {
        let reply = lab.deliver_all(&request);
        assert!(!reply.is_empty(), "request {step}: {:?}", lab.drops);
        assert_eq!(lab.deliver_all(&request), reply, "request {step}");
        if let Some(before) = before.filter(|_| step > 2) {
            assert!(
                lab.deliver_all(&before).is_empty(),
                "the request before request {step} is outside the window"
            );
        }
        before = Some(std::mem::replace(&mut request, lab.client_handle(&mut client, &reply)));
    }
    lab.assert_in_sync(&client);
}

/// The standby has received every step, in any order, so the client notices nothing.
#[test]
fn login_survives_takeover_at_every_step() {
    let corp = Corp::new(Key::P256);
    for (last, delivered, reversed) in
        (1..REQUESTS).flat_map(|last| [(last, true, true), (last, false, false)])
    {
        let (mut lab, mut client, mut request) = logging_in(&corp);
        let mut mirrored = mirror_steps(&mut lab, &mut client, &mut request, last, delivered);
        if reversed {
            mirrored.reverse();
        }
        finish_at_next_owner(&mut lab, &mut client, request, &mirrored, last);
    }
}

/// The last response was lost and never reached the standby. The next owner builds its own valid response.
#[test]
fn login_survives_step_unknown_to_standby() {
    let corp = Corp::new(Key::P256);
    for last in 2..=REQUESTS {
        let (mut lab, mut client, mut request) = logging_in(&corp);
        let mirrored = mirror_steps(&mut lab, &mut client, &mut request, last - 1, true);
        lose_step(&mut lab, &request);
        finish_at_next_owner(&mut lab, &mut client, request, &mirrored, last);
    }
}

/// Runs `steps` exchanges and returns the states that the standby has received. Unless the last reply is `delivered`, the
/// owner fails, and the next one must repeat that reply. Leaves the client's next request in `request`.
pub fn mirror_steps(
    lab: &mut Lab,
    client: &mut Client,
    request: &mut Vec<Datagram>,
    steps: usize,
    delivered: bool,
) -> Vec<Secret> {
    let mut mirrored = Vec::new();
    for step in 1..=steps {
        let reply = lab.deliver_all(request);
        mirrored.extend(lab.export_changed());
        if step < steps || delivered {
            *request = lab.client_handle(client, &reply);
            continue;
        }
        take_over(lab, &mirrored);
        assert_eq!(lab.deliver_all(request), reply, "request {step} again, to the next owner");
    }
    mirrored
}

/// Lets the owner process a request whose outcome reaches neither the log, the standby nor the client.
pub fn lose_step(lab: &mut Lab, request: &[Datagram]) {
    let sent = lab.sent.len();
    lab.hold = true;
    lab.deliver_all(request);
    lab.hold = false;
    // Replies before the end of IKE_AUTH may differ between owners (I3).
    lab.sent.truncate(sent);
}

/// Asserts that the client connects to the next owner without starting over.
pub fn finish_at_next_owner(
    lab: &mut Lab,
    client: &mut Client,
    request: Vec<Datagram>,
    mirrored: &[Secret],
    case: impl std::fmt::Debug,
) {
    take_over(lab, mirrored);
    lab.settle(client, request);
    assert!(client.is_up(), "after {case:?}: {:?} {:?} {:?}", client.ended(), lab.drops, lab.events);
    lab.assert_in_sync(client);
    assert_eq!(crate::additional_ke::done(lab, ExchangeType::IKE_SA_INIT), 1, "only one IKE_SA_INIT");
}

pub fn take_over(lab: &mut Lab, mirrored: &[Secret]) {
    lab.take_over();
    for state in mirrored {
        lab.engine(|engine, ctx| engine.import(state, 0, ctx)).expect("exported state can be imported");
    }
}

/// Sends each request to a new owner that has only the standby's state. Returns the fragment count of the longest
/// request.
pub fn settle_with_takeovers(lab: &mut Lab, client: &mut Client, mut request: Vec<Datagram>) -> usize {
    let (mut mirrored, mut most) = (Vec::new(), 0);
    while !request.is_empty() {
        most = most.max(request.len());
        let reply = lab.deliver_all(&request);
        mirrored.extend(lab.export_changed());
        take_over(lab, &mirrored);
        request = lab.client_handle(client, &reply);
    }
    most
}

/// Sends a crafted IKE_AUTH request under the client's keys, and returns the response.
pub fn forge(lab: &mut Lab, client: &Client, message_id: usize, payloads: Payloads) -> Payloads {
    crafted::request(lab, client, ExchangeType::IKE_AUTH, MessageId(message_id as u32), payloads)
}

/// A skipped step or an unexpected message ends the attempt, even if the right password follows.
//= test IK-50
#[test]
fn skipped_or_unexpected_step_fails_attempt() {
    let corp = Corp::new(Key::P256);
    let eap = |identifier, method, content: &[u8]| {
        Payloads::default().with(Eap::new(EapCode::RESPONSE, identifier, method, content))
    };
    let [success, failure] = [Response::Success, Response::Failure].map(|response| response.emit());
    let auth = || Payloads::default().with(wire::Auth { method: AuthMethod::SHARED_KEY, data: vec![0; 32] });
    for (what, message_id, payloads) in [
        ("nothing", 2, Payloads::default()),
        ("AUTH before EAP", 2, auth()),
        ("success before a challenge", 2, eap(1, EapType::MSCHAPV2, &success)),
        ("another identifier", 2, eap(2, EapType::IDENTITY, ANNA.as_bytes())),
        ("Nak", 2, eap(1, EapType::NAK, &[13])),
        ("AUTH instead of the challenge response", 3, auth()),
        ("success instead of the challenge response", 3, eap(2, EapType::MSCHAPV2, &success)),
        ("a truncated challenge response", 3, eap(2, EapType::MSCHAPV2, &[2, 2, 0, 9, 49, 0])),
        ("Nak of the challenge", 3, eap(2, EapType::NAK, &[13])),
        ("the authenticator response is rejected", 4, eap(3, EapType::MSCHAPV2, &failure)),
        ("AUTH too early", 4, auth()),
        ("AUTH with another key", 5, auth()),
        ("no AUTH", 5, Payloads::default()),
    ] {
        let (mut lab, mut client, mut request) = logging_in(&corp);
        lab.steps(&mut client, &mut request, message_id);
        let response = forge(&mut lab, &client, message_id, payloads);
        assert!(response.has_notify(NotifyType::AUTHENTICATION_FAILED), "{what}: {response:?}");
        let in_eap = message_id < 5;
        assert_eq!(
            response.eap().is_some_and(|eap| eap.code == EapCode::FAILURE),
            in_eap,
            "{what}: {response:?}"
        );
        lab.settle(&mut client, request);
        assert!(!client.is_up() && lab.records.is_empty(), "{what}");
    }
}

/// The failure stands even if the peer acknowledges it with Success.
#[test]
fn success_after_wrong_password_is_rejected() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(policy(&corp));
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, "battery staple");
    lab.steps(&mut client, &mut request, 4);
    let success = Eap::new(EapCode::RESPONSE, 3, EapType::MSCHAPV2, &Response::Success.emit());
    let response = forge(&mut lab, &client, 4, Payloads::default().with(success));
    assert_eq!(response.eap().map(|eap| eap.code), Some(EapCode::FAILURE));
    assert!(lab.records.is_empty());
}

/// A configuration change during EAP applies to the attempt.
#[test]
fn removing_connection_during_eap_fails_attempt() {
    let corp = Corp::new(Key::P256);
    let (mut lab, mut client, mut request) = logging_in(&corp);
    lab.steps(&mut client, &mut request, 3);
    lab.gateway.connections.clear();
    lab.settle(&mut client, request);
    assert_eq!(client.ended(), AUTH_FAILED);
}
