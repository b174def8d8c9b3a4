//! EAP-TLS interoperability with wpa_supplicant's `eapol_test` (Debian package eapoltest), which uses OpenSSL.
//!
//! The program speaks EAP over RADIUS, so the test acts as a RADIUS server that relays EAP to and from IKE_AUTH. The
//! key that the program prints at the end must produce a valid AUTH payload.

use std::net::UdpSocket;
use std::process::{Command, Stdio};

use crypto::Secret;
use crypto::tls::Version;
use ipsec::ike::keys::{IntAuth, auth_psk};
use ipsec::policy::Identity;
use ipsec::types::MessageId;
use ipsec::wire::{Auth, AuthMethod, Eap, EapCode, ExchangeType, Id, Message, Payloads};

use crate::ca::Key;
use crate::certificates::{Corp, start};
use crate::common::crafted;
use crate::common::lab::{CLIENT, Lab, client_config};
use crate::eap::ANNA;
use crate::eap_tls::policy;
use crate::radius_server::{ACCEPT, CHALLENGE, EAP_MESSAGE, REJECT, reply, value};

const PROGRAM: &str = "eapol_test";
const SECRET: &str = "between friends";

//= test TL-2
#[test]
fn eapol_test_derives_same_key() {
    if Command::new(PROGRAM).arg("-v").output().is_err() {
        eprintln!("skipped: {PROGRAM} is not installed");
        return;
    }
    for (version, ours) in
        [(Version::Tls12, Key::Rsa), (Version::Tls13, Key::Rsa), (Version::Tls13, Key::P256)]
    {
        let corp = Corp::new(ours);
        let output = run(&corp, version);
        let version_name = if version == Version::Tls12 { "TLSv1.2" } else { "TLSv1.3" };
        assert!(output.contains(&format!("SSL: Using TLS version {version_name}")), "{version:?}:\n{output}");
        assert_eq!(output.lines().last(), Some("SUCCESS"), "{version:?}:\n{output}");
    }
}

/// Runs one login and returns the program's output.
fn run(corp: &Corp, version: Version) -> String {
    let folder = std::env::temp_dir().join(format!("pontoon-eapol-{}-{version:?}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let anna = corp.root.issue("anna", &[ANNA], Key::P256);
    let file = |name: &str, text: &str| {
        let path = folder.join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let [ca, certificate, key] = [
        file("ca.pem", &corp.root.certificate),
        file("anna.pem", &anna.certificate),
        file("anna.key", &anna.key),
    ];
    let old = u8::from(version == Version::Tls12);
    let network = format!(
        "network={{\nkey_mgmt=WPA-EAP\neap=TLS\nidentity=\"{ANNA}\"\nca_cert=\"{ca}\"\nclient_cert=\"{certificate}\"\n\
         private_key=\"{key}\"\nfragment_size=500\nphase1=\"tls_disable_tlsv1_3={old}\"\n}}\n"
    );
    let network = file("network.conf", &network);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
    let port = socket.local_addr().unwrap().port().to_string();
    let program = Command::new(PROGRAM)
        .args(["-n", "-t", "8", "-a", "127.0.0.1", "-p", &port, "-s", SECRET, "-c", &network])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let reader = std::thread::spawn(move || program.wait_with_output().unwrap());

    let mut lab = Lab::with(policy(corp));
    let config = ipsec::client::Config { local_id: Identity::parse(CLIENT), ..client_config("anna") };
    let (mut client, first) = start(&mut lab, config, corp.anna(Key::P256));
    client.log_in_with_tls(ANNA, version, false);
    let request = first[0].octets.clone();
    let answer = lab.deliver_all(&first);
    let nonce_r = Message::parse(&answer[0].octets).unwrap().payloads.nonce().unwrap().0.clone();
    let auth = lab.client_handle(&mut client, &answer);
    let response = lab.deliver_all(&auth);
    assert!(crafted::open(&client, &response[0]).auth().is_some(), "the gateway authenticates first");

    let mut message_id = 2;
    loop {
        let mut octets = [0; 4_096];
        let Ok((len, from)) = socket.recv_from(&mut octets) else { break };
        let radius_request = &octets[..len];
        let mut message = Eap::parse(&value(radius_request, EAP_MESSAGE)).unwrap();
        // The program generated the identity request itself, so its identifier differs.
        message.identifier = (message_id - 1) as u8;
        let payloads = Payloads::default().with(message);
        let response =
            crafted::request(&mut lab, &client, ExchangeType::IKE_AUTH, MessageId(message_id), payloads);
        message_id += 1;
        let response = response.eap().unwrap();
        let code = match response.code {
            EapCode::REQUEST => CHALLENGE,
            EapCode::SUCCESS => ACCEPT,
            _ => REJECT,
        };
        let mut octets = Vec::new();
        response.emit(&mut octets);
        let secret = Secret::from_slice(SECRET.as_bytes());
        socket.send_to(&reply(radius_request, code, &[(EAP_MESSAGE, octets)], &secret), from).unwrap();
        if code != CHALLENGE {
            break;
        }
    }
    let output = String::from_utf8_lossy(&reader.join().unwrap().stdout).into_owned();
    std::fs::remove_dir_all(&folder).unwrap();
    let Some(key) = derived_key(&output) else { panic!("{version:?}: no key:\n{output}") };
    let (_, _, suite, keys) = client.ike_keys().last().unwrap();
    let id_i = Id::new(&Identity::parse(CLIENT)).body();
    let final_auth = auth_psk(suite.prf, &key, &request, &nonce_r, &keys.pi, &id_i, &IntAuth::default());
    let final_auth = Auth { method: AuthMethod::SHARED_KEY, data: final_auth.as_bytes().to_vec() };
    let final_auth = Payloads::default().with(final_auth);
    crafted::request(&mut lab, &client, ExchangeType::IKE_AUTH, MessageId(message_id), final_auth);
    assert_eq!(lab.only().peer_id, Identity::parse(ANNA), "{version:?}: {:?}", lab.events);
    output
}

/// Extracts the key from the line `EAP-TLS: Derived key - hexdump(len=64): 01 02 …`.
fn derived_key(output: &str) -> Option<Secret> {
    let line = output.lines().find(|line| line.contains("EAP-TLS: Derived key"))?;
    let octets = line.rsplit(": ").next()?.split(' ').map(|octet| u8::from_str_radix(octet, 16));
    Some(Secret::from(octets.collect::<Result<Vec<u8>, _>>().ok()?))
}
