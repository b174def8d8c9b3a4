//! IKE messages built with our own encoder: one of each kind of payload, and damaged copies with the error that each must give.
//!
//! `wire_captures` checks the parser against them, and `fuzz_corpus` makes the fuzzer's seeds from them.

use std::net::{Ipv4Addr, Ipv6Addr};

use crypto::cipher::{Cipher, Protection, SealKey};
use crypto::kex::Group;
use crypto::rng::SeededRng;
use ipsec::policy::{Identity, Network, Selector, suites};
use ipsec::spec::IKE_HEADER_LEN;
use ipsec::types::{ChildSpi, Spi};
use ipsec::wire::*;

/// Offset of the body of a message's first payload.
pub const BODY_AT: usize = IKE_HEADER_LEN + 4;

const HEADER: Header = Header::ike_sa_init(Spi(0x0102_0304_0506_0708));

/// Returns named, well-formed payloads of every kind.
pub fn payloads() -> Vec<(&'static str, Payload)> {
    let (ike, esp) = (suites::modern_ike(), suites::modern_esp());
    let child = ChildSpi(0x1000);
    let selector =
        |address: &str, prefix| Selector::network(Network { address: address.parse().unwrap(), prefix });
    let (ip4, ip6) = (Ipv4Addr::new(10, 99, 0, 1), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
    let request = vec![
        ConfigAttribute::Ip4Address(None),
        ConfigAttribute::Ip6Address(None),
        ConfigAttribute::Ip4Dns(None),
    ];
    let reply = vec![
        ConfigAttribute::Ip4Address(Some(ip4)),
        ConfigAttribute::Ip6Address(Some((ip6, 64))),
        ConfigAttribute::Ip4Subnet(Some((ip4, Ipv4Addr::new(255, 255, 0, 0)))),
        ConfigAttribute::Ip6Dns(Some(ip6)),
        ConfigAttribute::DnsDomain(b"example.org".to_vec()),
        ConfigAttribute::SupportedAttributes(vec![ConfigAttributeType(1), ConfigAttributeType(8)]),
        ConfigAttribute::Other { kind: ConfigAttributeType(20_000), value: vec![1, 2] },
    ];
    let encoding = CertEncoding::X509_SIGNATURE;
    vec![
        (
            "sa-ike",
            Payload::Sa(Sa::new(vec![
                Proposal::ike(1, None, &ike[0]),
                Proposal::ike(2, None, &ike[ike.len() - 1]),
            ])),
        ),
        ("sa-ike-rekey", Payload::Sa(Sa::response(Proposal::ike(2, Some(Spi(9)), &ike[1])))),
        (
            "sa-esp",
            Payload::Sa(Sa::new(vec![
                Proposal::esp(1, child, &esp[0], false),
                Proposal::esp(2, child, &esp[3], false),
            ])),
        ),
        ("ke", Payload::Ke(Ke::new(Group::Curve25519, vec![9; 32]))),
        ("id-address", Payload::IdI(Id::new(&Identity::parse("192.0.2.1")))),
        ("id-mail", Payload::IdI(Id::new(&Identity::parse("anna@example.org")))),
        ("id-name", Payload::IdR(Id::new(&Identity::parse("gw.example.org")))),
        ("cert", Payload::Cert(Cert { encoding, data: vec![0x30, 3, 2, 1, 1] })),
        ("certreq", Payload::CertReq(CertReq { encoding, ca_hashes: vec![7; 40] })),
        ("auth", Payload::Auth(Auth { method: AuthMethod(2), data: vec![5; 32] })),
        ("nonce", Payload::Nonce(Nonce(vec![3; 32]))),
        ("notify-group", Payload::Notify(Notify::invalid_ke(GroupId::of(Group::Ecp256)))),
        ("notify-rekey", Payload::Notify(Notify::about_child(NotifyType::REKEY_SA, child))),
        ("delete-ike", Payload::Delete(Delete::Ike)),
        ("delete-esp", Payload::Delete(Delete::Esp(vec![child, ChildSpi(0x2000)]))),
        ("vendor", Payload::Vendor(Vendor(b"example".to_vec()))),
        ("ts-ipv4", Payload::TsI(Ts::new(vec![selector("10.10.0.0", 24)]))),
        ("ts-both", Payload::TsR(Ts::new(vec![selector("0.0.0.0", 0), selector("2001:db8::", 32)]))),
        ("config-request", Payload::Config(Config::new(ConfigType(1), request))),
        ("config-reply", Payload::Config(Config::new(ConfigType(2), reply))),
        ("eap-identity", Payload::Eap(Eap::new(EapCode::RESPONSE, 1, EapType(1), b"anna"))),
        ("eap-success", Payload::Eap(Eap::result(EapCode::SUCCESS, 1))),
    ]
}

/// Builds a message from the named payloads.
pub fn message(names: &[&str]) -> Message {
    let all = payloads();
    let named = |name: &&str| all.iter().find(|(known, _)| known == name).unwrap().1.clone();
    Message { payloads: names.iter().map(named).collect(), ..Message::new(HEADER) }
}

/// Returns well-formed messages with their payload types. `SK(x)` is encrypted and starts with x.
pub fn messages() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let protection = Protection::new(Cipher::AesGcm128, None).unwrap();
    let key = vec![4; protection.encr_key_len()];
    let mut key = SealKey::reference(protection, &key, &[], 1, &mut SeededRng::new(1)).unwrap();
    let auth = message(&["id-mail", "auth", "config-request", "sa-esp", "ts-ipv4", "ts-both"]);
    let fragments = auth.seal_within(200, &mut key).unwrap();
    assert!(split_messages(&fragments).count() > 1);
    vec![
        ("empty", message(&[]).emit(), ""),
        ("init", message(&["sa-ike", "ke", "nonce", "vendor"]).emit(), "SA KE NONCE VENDOR"),
        ("deletes", message(&["delete-esp", "delete-ike"]).emit(), "DELETE DELETE"),
        ("notifies", message(&["notify-rekey", "notify-group"]).emit(), "NOTIFY NOTIFY"),
        ("auth-plain", auth.emit(), "IDi AUTH CP SA TSi TSr"),
        ("auth-sealed", auth.seal(&mut key).unwrap(), "SK(IDi)"),
        ("auth-fragment", split_messages(&fragments).next().unwrap().to_vec(), "SK(IDi)"),
        // The fuzzer once found that such a payload could be parsed but not emitted.
        ("only-unknown-selectors", with(&["ts-ipv4"], BODY_AT + 4, &[200]), "TSi"),
    ]
}

/// Returns malformed messages, each with its expected error.
pub fn malformed() -> Vec<(&'static str, Vec<u8>, ParseError)> {
    const VERSION_AT: usize = 17;
    const LENGTH_AT: usize = 24;
    let syntax = |payload, what| ParseError::InvalidSyntax { payload, what };
    let nonce = message(&["nonce"]).emit();
    let mut trailing = message(&["cert"]).emit();
    trailing.push(0);
    trailing[LENGTH_AT + 3] += 1;
    let mut critical = with(&["vendor"], IKE_HEADER_LEN + 1, &[0x80]);
    critical[VERSION_AT - 1] = 200;
    vec![
        ("short-header", nonce[..IKE_HEADER_LEN - 1].to_vec(), ParseError::Truncated),
        ("cut-off", nonce[..40].to_vec(), ParseError::Length { declared: nonce.len() as u32, received: 40 }),
        ("zero-spi", with(&["id-mail"], 0, &[0; 8]), ParseError::ZeroSpi),
        ("version-1", with(&["id-mail"], VERSION_AT, &[0x10]), ParseError::UnsupportedVersion(1)),
        ("version-11", with(&["delete-esp"], VERSION_AT, &[0xb0]), ParseError::UnsupportedVersion(11)),
        ("unknown-critical", critical, ParseError::UnsupportedCritical(200)),
        (
            "zero-length",
            with(&["nonce"], IKE_HEADER_LEN + 2, &[0, 0]),
            syntax(PayloadType::NONCE, "length below four"),
        ),
        ("trailing", trailing, syntax(PayloadType::NONE, "trailing octets after the last payload")),
        (
            "config-twice",
            message(&["config-request", "config-reply"]).emit(),
            syntax(PayloadType::CP, "duplicate"),
        ),
        (
            "sa-marker",
            with(&["sa-ike"], BODY_AT, &[9]),
            syntax(PayloadType::SA, "unknown last-substructure marker"),
        ),
        (
            "sa-length",
            with(&["sa-ike"], BODY_AT + 2, &[0, 0]),
            syntax(PayloadType::SA, "proposal length below its header"),
        ),
        (
            "sa-number",
            with(&["sa-ike"], BODY_AT + 4, &[2]),
            syntax(PayloadType::SA, "proposals are not numbered 1, 2, 3"),
        ),
        (
            "id-short",
            with(&["id-address"], BODY_AT, &[IdType::ID_IPV6_ADDR.0]),
            syntax(PayloadType::IDi, "invalid identity length"),
        ),
        (
            "delete-ike-with-spi",
            with(&["delete-esp"], BODY_AT, &[ProtocolId::IKE.0]),
            syntax(PayloadType::DELETE, "an IKE SA Delete must have no SPI"),
        ),
        (
            "eap-length",
            with(&["eap-identity"], BODY_AT + 2, &[0, 4]),
            syntax(PayloadType::EAP, "EAP length differs from payload length"),
        ),
    ]
}

/// Encodes a message and overwrites it with `patch` at offset `at`.
fn with(names: &[&str], at: usize, patch: &[u8]) -> Vec<u8> {
    let mut octets = message(names).emit();
    octets[at..at + patch.len()].copy_from_slice(patch);
    octets
}
