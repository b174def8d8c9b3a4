//! Tests the parser against captures of other implementations and the messages of `common::cases`. Well-formed messages
//! must parse without loss, and malformed ones must fail with the right error.

use std::path::Path;

use crypto::cipher::{Cipher, OpenKey, Protection};
use ipsec::spec::PORT_NAT_T;
use ipsec::types::{ChildSpi, MessageId, Spi};
use ipsec::wire::*;

use crate::common;
use crate::common::cases;
use crate::common::pcap::{self, Frame};

/// The result of parsing one captured frame.
#[derive(Debug, PartialEq)]
enum Parsed {
    Message(Box<Message>),
    Refused(ParseError),
    Other(Class),
}

fn parse_capture(path: &Path) -> Vec<Parsed> {
    let parse = |frame| match frame {
        Frame::Esp(packet) => Parsed::Other(classify_esp(&packet)),
        Frame::Udp { from, to, payload } => {
            let nat_t = from == PORT_NAT_T || to == PORT_NAT_T;
            match classify(if nat_t { Port::NatT } else { Port::Ike }, &payload) {
                Class::Ike { at } => match Message::parse(&payload[at..]) {
                    Ok(message) => Parsed::Message(Box::new(message)),
                    Err(error) => Parsed::Refused(error),
                },
                other => Parsed::Other(other),
            }
        }
    };
    pcap::read(path).into_iter().map(parse).collect()
}

fn messages(path: &Path) -> Vec<Message> {
    let all = parse_capture(path);
    all.into_iter()
        .filter_map(|one| if let Parsed::Message(message) = one { Some(*message) } else { None })
        .collect()
}

/// Summarizes a message in one line: exchange, ID, direction, payload types, and the first payload inside SK.
fn summary(message: &Message) -> String {
    let header = &message.header;
    let kinds: Vec<String> = message.payloads.iter().map(|payload| payload.kind().to_string()).collect();
    let inside = message.encrypted.map(|sk| format!("SK({})", sk.first));
    let arrow = if header.response { "<-" } else { "->" };
    let all: Vec<String> = kinds.into_iter().chain(inside).collect();
    format!("{} {} {arrow} {}", header.exchange, header.message_id, all.join(" "))
}

/// A session between two other implementations, from the cookie to the Delete.
//= test IK-2
//= test IK-13
#[test]
fn captured_session_parses() {
    let Some(path) = common::vectors("pcap/tcpdump/ikev2four.pcap") else { return };
    let session = messages(&path);
    let lines: Vec<String> = session.iter().map(summary).collect();
    let expected = [
        "IKE_SA_INIT 0 -> SA KE NONCE NOTIFY NOTIFY",
        "IKE_SA_INIT 0 <- NOTIFY",
        "IKE_SA_INIT 0 -> NOTIFY SA KE NONCE NOTIFY NOTIFY",
        "IKE_SA_INIT 0 <- SA KE NONCE NOTIFY NOTIFY",
        "IKE_AUTH 1 -> SK(IDi)",
        "IKE_AUTH 1 <- SK(IDr)",
        "CREATE_CHILD_SA 2 -> SK(SA)",
        "CREATE_CHILD_SA 3 -> SK(SA)",
        "CREATE_CHILD_SA 2 <- SK(NOTIFY)",
        "CREATE_CHILD_SA 3 <- SK(NOTIFY)",
    ];
    assert_eq!(lines[..10], expected);
    assert_eq!(lines.len(), 21);
    assert_eq!(lines[20], "INFORMATIONAL 0 -> SK(DELETE)");
    // The cookie is returned as the first payload, with the other payloads unchanged.
    let cookie = session[1].payloads.notify(NotifyType::COOKIE).unwrap();
    assert_eq!(session[2].payloads.notify(NotifyType::COOKIE), Some(cookie));
    assert_eq!(session[2].payloads.sa(), session[0].payloads.sa());
    assert_eq!(session[2].payloads.nonce(), session[0].payloads.nonce());
    let answer = session[3].payloads.sa().unwrap();
    assert!(answer.matches_offer(session[2].payloads.sa().unwrap()), "{answer:?}");
    assert!(!session[2].header.spi_i.is_zero() && session[2].header.spi_r.is_zero());
}

#[test]
fn captured_client_init_parses() {
    let Some(path) = common::vectors("pcap/zeek-spicy-ipsec/ipsec_client.pcap") else { return };
    let [request, reply] = &messages(&path)[..] else { panic!("two messages") };
    assert_eq!(summary(request), "IKE_SA_INIT 0 -> SA KE NONCE NOTIFY NOTIFY VENDOR VENDOR VENDOR VENDOR");
    assert!(reply.payloads.sa().unwrap().matches_offer(request.payloads.sa().unwrap()));
    assert!(request.payloads.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP));
    assert!(reply.payloads.nonce().is_some() && reply.payloads.ke().is_some());
}

//= test IK-9
#[test]
fn payloads_in_unusual_order_parse() {
    let Some(path) = common::vectors("pcap/suricata-verify/ikev2-weak-dh.pcap") else { return };
    let [request] = &messages(&path)[..] else { panic!("one message") };
    assert_eq!(summary(request), "IKE_SA_INIT 0 -> NONCE KE SA");
    let ke = request.payloads.ke().unwrap();
    assert_eq!(ke.group, GroupId::MODP_1024);
}

//= test ES-28
#[test]
fn captured_esp_is_classified_with_and_without_udp() {
    for (file, spi, count) in [
        ("pcap/tcpdump/espudp1.pcap", 0x1234_5678, 8),
        ("pcap/tcpdump/02-sunrise-sunset-esp.pcap", 0x1234_5678, 8),
        ("pcap/tcpdump/08-sunrise-sunset-esp2.pcap", 0x1234_5678, 8),
        ("pcap/zeek-spicy-ipsec/ipsec.cap", 0x1c0d_7b38, 9),
    ] {
        let Some(path) = common::vectors(file) else { continue };
        let esp = Parsed::Other(Class::Esp { spi: ChildSpi(spi) });
        assert_eq!(parse_capture(&path).iter().filter(|&one| *one == esp).count(), count, "{file}");
    }
    let Some(path) = common::vectors("pcap/suricata-verify/eve-flow-esp.pcap") else { return };
    let truncated = Parsed::Other(Class::Drop(DropReason::EspTruncated));
    assert!(parse_capture(&path).iter().all(|one| *one == truncated), "SPI and sequence number only");
}

//= test IK-3
//= test IK-6
#[test]
fn malformed_messages_are_refused_for_the_right_reason() {
    for (name, octets, error) in cases::malformed() {
        assert_eq!(Message::parse(&octets), Err(error), "{name}");
    }
    for (port, datagram, reason) in [
        (Port::Ike, &[][..], DropReason::Empty),
        (Port::NatT, &[], DropReason::Empty),
        (Port::NatT, &[0, 0], DropReason::Runt),
        (Port::NatT, &[0, 0, 0, 0, 1], DropReason::IkeTruncated),
        (Port::NatT, &[0, 0, 1, 0, 0, 0, 0, 1], DropReason::EspTruncated),
    ] {
        assert_eq!(classify(port, datagram), Class::Drop(reason), "{datagram:?}");
    }
}

//= test IK-3
#[test]
fn captures_of_ikev1_are_refused_by_their_version() {
    for file in ["ikev1-certs", "ipsec-ikev1-isakmp-aggressive-mode", "ipsec-ikev1-isakmp-main-mode"] {
        let Some(path) = common::vectors(&format!("pcap/zeek-spicy-ipsec/{file}.pcap")) else { continue };
        let all = parse_capture(&path);
        assert!(!all.is_empty(), "{file}");
        let refused = Parsed::Refused(ParseError::UnsupportedVersion(1));
        assert!(all.iter().all(|one| *one == refused), "{file}: {all:?}");
    }
}

/// Every unencrypted message of every capture is emitted exactly as it was parsed.
#[test]
fn captured_messages_round_trip() {
    let Some(folder) = common::vectors("pcap") else { return };
    let mut checked = 0;
    for path in common::files(&folder) {
        let octets = match path.extension().and_then(|ext| ext.to_str()) {
            Some("bin") => vec![std::fs::read(&path).unwrap()],
            Some("pcap" | "cap" | "pcapng") => udp_payloads(&path),
            _ => continue,
        };
        for octets in octets {
            let Ok(message) = Message::parse(&octets) else { continue };
            if message.encrypted.is_none() {
                let original = without_critical(octets);
                assert_eq!(hex::encode(message.emit()), hex::encode(original), "{}", path.display());
                checked += 1;
            }
        }
    }
    assert!(checked >= 10, "{checked}");
}

/// RFC 7634, appendix B: an INFORMATIONAL request with ChaCha20-Poly1305.
//= test IK-94
//= test IK-95
#[test]
fn rfc_7634_message_decrypts() {
    let path =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../crypto/tests/vectors/rfc/rfc7634-chacha20poly1305.json");
    let vector: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let field = |name: &str| hex::decode(vector["ikev2"][name].as_str().unwrap()).unwrap();
    let octets = field("message");
    let protection = Protection::new(Cipher::ChaCha20Poly1305, None).unwrap();
    let message = Message::parse(&octets).unwrap();
    assert_eq!(message.header.spi_i, Spi(0xc0c1_c2c3_c4c5_c6c7));
    assert_eq!(
        (message.header.exchange, message.header.message_id),
        (ExchangeType::INFORMATIONAL, MessageId(9))
    );
    let sk = message.encrypted.unwrap();
    for key in [
        OpenKey::new(protection, &field("keymat"), &[]).unwrap(),
        OpenKey::reference(protection, &field("keymat"), &[]).unwrap(),
    ] {
        let inside = sk.open(&octets, &key).unwrap();
        assert_eq!(inside.len(), 1);
        assert_eq!(inside.notify(NotifyType::SET_WINDOW_SIZE).unwrap().data, [0, 0, 0, 10]);
        assert_eq!(sk.open_octets(&octets, &key).unwrap(), field("inner_payloads"));
    }
}

/// Clears the critical bits. One sender sets them on known payloads, where they have no effect; we never do (RFC 7296,
/// 2.5).
fn without_critical(mut message: Vec<u8>) -> Vec<u8> {
    let mut at = 28;
    while at < message.len() {
        message[at + 1] &= 0x7f;
        at += usize::from(u16::from_be_bytes([message[at + 2], message[at + 3]]));
    }
    message
}

#[test]
fn every_payload_type_round_trips() {
    for (name, _) in cases::payloads() {
        let message = cases::message(&[name]);
        assert_eq!(Message::parse(&message.emit()), Ok(message), "{name}");
    }
    for (name, octets, kinds) in cases::messages() {
        let parsed = Message::parse(&octets).map(|message| summary(&message));
        assert_eq!(parsed, Ok(format!("IKE_SA_INIT 0 -> {kinds}")), "{name}");
    }
}

fn udp_payloads(path: &Path) -> Vec<Vec<u8>> {
    let frames = pcap::read(path).into_iter();
    frames
        .filter_map(|frame| if let Frame::Udp { payload, .. } = frame { Some(payload) } else { None })
        .collect()
}
