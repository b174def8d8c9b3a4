//! Emulates real clients. Each connects with its own messages and then runs for ten hours with traffic, its own rekey
//! behavior, and owner failures.
//!
//! Each step of the initial exchanges reaches a new owner that has only the standby's state. Later owners have the
//! records.

mod notation;
mod profiles;

use std::collections::HashMap;

use ipsec::client::{Client, ClientCommand, Config, Dialect, EndReason, PayloadSlot, Tunnel};
use ipsec::datagram::Datagram;
use ipsec::ike::{DropReason, Event, ExchangeResult};
use ipsec::policy::{Auth, Connection, Gateway, IdPattern, Identity, Selector, suites};
use ipsec::types::{ChildSpi, Millis};
use ipsec::wire::{CertEncoding, CertReq, Notify, NotifyType, ProtocolId};

use crate::ca::Key;
use crate::certificates::{Corp, start, trusting};
use crate::common::lab::{CLIENT, Lab, client_config, net, policy};
use crate::eap::{self, ANNA, PASSWORD, settle_with_takeovers};
use crate::recovery;
use profiles::{PROFILES, Profile, Quirk};

const MINUTES: u64 = 600;
const MINUTE_MS: u64 = 60_000;
const TAKEOVER_EVERY_MINUTES: u64 = 70;

/// The private notify with which Windows reports ERROR_IPSEC_IKE_INVALID_SITUATION.
const WINDOWS_ERROR: NotifyType = NotifyType(12345);
const INVALID_SITUATION: u32 = 13863;

//= test IN-1
//= test IN-2
//= test IK-47
//= test IK-49
//= test IK-50
//= test IK-59
//= test IK-68
//= test IK-81
//= test IK-108
#[test]
fn every_profile_stays_connected_for_ten_hours() {
    let corp = Corp::new(Key::Rsa);
    for profile in PROFILES {
        println!("{}", profile.name);
        let mut lab = Lab::with(gateway(profile, &corp));
        let mut client = connect(&mut lab, profile, &corp);
        let record = lab.only();
        let (ike, esp) = (notation::proposals(ProtocolId::IKE, &[profile.expected.0]), [profile.expected.1]);
        let wanted = notation::known_ike(&ike)[0];
        assert_eq!((record.suite.protection, record.suite.prf), (wanted.protection, wanted.prf));
        assert_eq!(record.suite.group, wanted.group);
        let esp = &notation::proposals(ProtocolId::ESP, &esp)[0];
        assert_eq!(
            record.children[0].suite.protection,
            notation::known_esp(std::slice::from_ref(esp))[0].protection
        );
        assert!(esp.transforms.iter().any(|it| it.as_esn() == Some(record.children[0].suite.esn)));
        run_session(&mut lab, &mut client, profile);
    }
}

/// A client that refuses the gateway's rekey loses only its Child SA, and creates one again when it has traffic.
#[test]
fn every_profile_survives_a_drain_and_a_cold_start() {
    let corp = Corp::new(Key::Rsa);
    for profile in PROFILES {
        println!("{}", profile.name);
        let mut lab = Lab::with(gateway(profile, &corp));
        let mut client = connect(&mut lab, profile, &corp);
        lab.take_over_with(|endpoint, ctx| Some(endpoint.export(ctx)));
        lab.pass(&mut client, MINUTE_MS);
        lab.assert_in_sync(&client);

        recovery::cold_start(&mut lab);
        recovery::run(&mut lab, Some(&mut client), 5_000);
        if profile.quirks.contains(&Quirk::RefusesPeerRekey) {
            assert!(client.is_up() && client.children().is_empty());
            lab.run(&mut client, ClientCommand::CreateChild);
        }
        recovery::assert_recovered(&lab, &client);
        Packets::default().pass(&mut lab, &mut client);
    }
}

#[test]
fn only_android_gets_aes_cbc_and_only_where_that_excludes_no_connection() {
    let corp = Corp::new(Key::Rsa);
    let profiles = PROFILES.iter().filter(|it| it.expected.0.starts_with("aes256gcm16"));
    for (profile, has_aead_only) in profiles.flat_map(|it| [(it, false), (it, true)]) {
        let mut gateway = gateway(profile, &corp);
        let mut passwords = Connection { name: "passwords".into(), ..gateway.connections[0].clone() };
        passwords.ike.retain(|it| !has_aead_only || it.protection.integ().is_none());
        gateway.connections[0].remote_auth = Auth::Certificate(trusting(&corp.root));
        gateway.connections.push(passwords);
        let mut lab = Lab::with(gateway);
        let (_, request) = start_client(&mut lab, profile, &corp);
        let response = ipsec::wire::Message::parse(&lab.deliver_all(&request)[0].octets).unwrap();
        // The others may be asked for another group first.
        let chosen = response.payloads.sa().map(|sa| &sa.proposals[0]);
        let is_cbc =
            chosen.is_some_and(|it| it.of(ipsec::wire::TransformType::INTEG).any(|it| !it.is_none()));
        assert_eq!(is_cbc, profile.name.starts_with("Android") && !has_aead_only, "{}", profile.name);
    }
}

/// Windows with default settings is refused unless the `legacy` proposals are configured.
//= test IN-2
//= test IK-30
#[test]
fn default_windows_requires_legacy_proposals() {
    let corp = Corp::new(Key::Rsa);
    let windows = &PROFILES[0];
    let mut lab = Lab::with(gateway(&Profile { configured: &["modern"], ..*windows }, &corp));
    let (mut client, first) = start_client(&mut lab, windows, &corp);
    lab.settle(&mut client, first);
    assert_eq!(client.ended(), Some(EndReason::Refused(NotifyType::NO_PROPOSAL_CHOSEN)));
}

/// Windows announces no hashes, so each of its attempts costs a signature with SHA-1.
#[test]
fn unfinished_windows_logins_are_charged_for_their_signatures() {
    let corp = Corp::new(Key::Rsa);
    let windows = &PROFILES[0];
    let mut lab = Lab::with(gateway(windows, &corp));
    let admitted = (0..120).position(|_| {
        // A new endpoint has the same quotas, but no half-open SAs, whose limit would apply first.
        lab.take_over_with(|_, _| None);
        let (mut client, mut request) = start_client(&mut lab, windows, &corp);
        lab.steps(&mut client, &mut request, 3);
        lab.drops.contains(&DropReason::Quota)
    });
    assert!(admitted.is_some_and(|count| count > 50), "{admitted:?}");
}

fn gateway(profile: &Profile, corp: &Corp) -> Gateway {
    let laptop = profile.networks.is_empty();
    let mut gateway = if laptop { eap::policy(corp) } else { policy() };
    let connection = &mut gateway.connections[0];
    (connection.ike, connection.children[0].esp) = (Vec::new(), Vec::new());
    for &word in profile.configured {
        let (ike, esp) = match word {
            "modern" => (suites::modern_ike(), suites::modern_esp()),
            "legacy" => (
                [suites::legacy_ike(), suites::android_11_ike(ipsec::policy::Dialect::LATEST)].concat(),
                suites::legacy_esp(),
            ),
            suite => {
                (notation::known_ike(&notation::proposals(ProtocolId::IKE, &[suite])), suites::modern_esp())
            }
        };
        connection.ike.extend(ike);
        connection.children[0].esp.extend(esp);
    }
    // The defaults of `gateway.toml`.
    connection.rekey_ms = 240 * MINUTE_MS;
    connection.children[0].rekey_after_ms = 60 * MINUTE_MS;
    if !laptop {
        connection.remote_id = IdPattern("*".into()).into();
        connection.pools.clear();
        connection.children[0].remote_ts =
            ["10.20.0.0/16", "10.30.0.0/15"].map(net).map(Selector::network).to_vec();
    }
    if fragments(profile).is_some() {
        connection.remote_id = IdPattern("O=Example, CN=*".into()).into();
        connection.remote_auth = Auth::Certificate(trusting(&corp.root));
    }
    if profile.quirks.contains(&Quirk::Naks) {
        let (name, remote_auth) = ("cards".into(), Auth::Tls(trusting(&corp.root)));
        let cards = Connection { name, remote_auth, ..connection.clone() };
        gateway.connections.insert(0, cards);
    }
    gateway
}

/// Returns the number of IKE_AUTH fragments if the profile uses a machine certificate.
fn fragments(profile: &Profile) -> Option<usize> {
    profile.quirks.iter().find_map(|quirk| match quirk {
        Quirk::Machine { fragments } => Some(*fragments),
        _ => None,
    })
}

/// Starts a Windows client with a machine certificate. Its CERTREQ lists every CA in its store.
fn machine(lab: &mut Lab, mut config: Config, corp: &Corp, fragments: usize) -> (Client, Vec<Datagram>) {
    // Sizes in bytes: a fragment, its content, and the rest of the request plus half a fragment.
    const FRAGMENT: usize = 544;
    const PIECE: usize = 483;
    const REST: usize = 1_430;
    let certificates = corp.anna(Key::Rsa);
    config.local_id = Identity::subject_of(certificates.own.as_ref().unwrap().certificate());
    let ca_hashes = [7; 20].repeat((fragments * PIECE - REST) / 20);
    let request = CertReq { encoding: CertEncoding::X509_SIGNATURE, ca_hashes };
    config.dialect.auth.insert(2, PayloadSlot::Always(request.into()));
    let (mut client, first) = start(lab, config, certificates);
    client.set_max_message_len(FRAGMENT);
    (client, first)
}

/// Starts the profile's client. Returns it with its first request.
fn start_client(lab: &mut Lab, profile: &Profile, corp: &Corp) -> (Client, Vec<Datagram>) {
    let (ike, esp) = (
        notation::proposals(ProtocolId::IKE, profile.ike),
        notation::proposals(ProtocolId::ESP, profile.esp),
    );
    let has = |quirk| profile.quirks.contains(&quirk);
    let refusal = Notify::new(WINDOWS_ERROR, INVALID_SITUATION.to_be_bytes());
    let laptop = profile.networks.is_empty();
    let config = Config {
        local_id: Identity::parse(CLIENT),
        ike: notation::known_ike(&ike),
        esp: notation::known_esp(&esp),
        ask_ip4: laptop,
        ask_ip6: laptop,
        local_ts: profile.networks.iter().map(|text| Selector::network(net(text))).collect(),
        remote_ts: ["0.0.0.0/0", "::/0"].map(net).map(Selector::network).to_vec(),
        encapsulate: laptop,
        dialect: Dialect {
            wanted_address: None,
            ike,
            esp,
            init: notation::message(profile.init),
            auth: notation::message(profile.auth),
            widens_selectors: has(Quirk::WidensSelectors),
            keeps_proposal_number: has(Quirk::KeepsProposalNumber),
            requires_pfs: has(Quirk::RequiresPfs),
            refuses_while_busy: has(Quirk::RefusesWhileBusy),
            fails_on_rekey_ke: has(Quirk::FailsOnRekeyKe),
            skips_message_ids: has(Quirk::SkipsMessageIds),
            refusal: has(Quirk::RefusesPeerRekey).then_some(refusal),
        },
        ..client_config("anna")
    };
    if !laptop {
        return lab.client(config);
    }
    if let Some(fragments) = fragments(profile) {
        return machine(lab, config, corp, fragments);
    }
    eap::log_in_with(lab, corp, config, (ANNA, PASSWORD))
}

fn connect(lab: &mut Lab, profile: &Profile, corp: &Corp) -> Client {
    let (mut client, first) = start_client(lab, profile, corp);
    let most = settle_with_takeovers(lab, &mut client, first);
    assert!(fragments(profile).is_none_or(|fragments| most == fragments), "{most} fragments");
    assert!(client.is_up(), "{:?} {:?} {:?}", client.ended(), lab.drops, lab.events);
    lab.assert_in_sync(&client);
    client
}

fn run_session(lab: &mut Lab, client: &mut Client, profile: &Profile) {
    let mut packets = Packets::default();
    let mut first_seen = HashMap::new();
    for minute in 0..MINUTES {
        packets.pass(lab, client);
        lab.pass(client, MINUTE_MS);

        let child = client.children()[0].spi_in;
        let ike = client.ike_keys().last().unwrap().0;
        let mut due =
            |spi: u64, after| after > 0 && minute - *first_seen.entry(spi).or_insert(minute) >= after;
        for (command, due) in [
            (ClientCommand::RekeyChild(child), due(child.0.into(), profile.rekeys.0)),
            (ClientCommand::RekeyIke, due(ike.0, profile.rekeys.1)),
        ] {
            if due {
                lab.run(client, command);
            }
        }
        if minute % TAKEOVER_EVERY_MINUTES == 0 {
            lab.take_over();
        }
    }
    assert!(client.is_up() && client.children().len() == 1, "{:?}", client.ended());
    lab.assert_in_sync(client);
    let refusals = lab.exchanges(ExchangeResult::PeerRefused);
    // A client that requires PFS can signal that only by refusing a rekey without it.
    let allowed = usize::from(profile.quirks.contains(&Quirk::RequiresPfs));
    assert!(refusals <= allowed, "the client refused {refusals} requests of the gateway");
    let rekeys = lab.events.iter().filter(|event| matches!(event, Event::ChildRekeyed { .. })).count();
    assert!(rekeys >= 8, "{rekeys} rekeys of the child");
    assert!(lab.events.iter().any(|event| matches!(event, Event::Rekeyed { .. })));
}

/// The gateway's end of each Child SA.
#[derive(Default)]
struct Packets(HashMap<ChildSpi, Tunnel>);

impl Packets {
    /// Passes one packet in each direction.
    fn pass(&mut self, lab: &mut Lab, client: &mut Client) {
        const INNER: &[u8] = &[0x45, 0, 0, 20, 0, 0, 0, 0, 64, 17, 0, 0, 10, 10, 0, 5, 10, 99, 0, 1];
        let record = lab.only();
        let [child] = &record.children[..] else { panic!("{} children", record.children.len()) };
        let tunnel = self.0.entry(child.spi_in).or_insert_with(|| {
            Tunnel::new(child.spi_out, child.suite, &child.keys, &mut lab.rng)
                .expect("keys of the suite's lengths")
        });
        let mut packet = Vec::new();
        assert!(tunnel.seal(INNER, &mut packet));
        assert_eq!(client.open(&mut packet, Millis(lab.now)), Some(INNER));
        assert!(client.seal(INNER, &mut packet));
        assert_eq!(tunnel.open(&mut packet), Some(INNER));
    }
}
