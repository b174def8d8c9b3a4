//! Parses strongSwan's notation: proposals such as `aes256-sha1-modp1024` from its configuration, and messages such as
//! `IDi N(MOBIKE_SUP) CPRQ(ADDR DNS) SA TSi TSr` from its log.

use crypto::cipher::Protection;
use ipsec::client::PayloadSlot;
use ipsec::policy::{EspProposal, IkeProposal};
use ipsec::wire::*;

/// Type and ID of all transforms except encryption.
const TRANSFORMS: &[(&str, TransformType, u16)] = &[
    ("sha1", TransformType::INTEG, 2),
    ("aesxcbc", TransformType::INTEG, 5),
    ("aescmac", TransformType::INTEG, 8),
    ("sha256", TransformType::INTEG, 12),
    ("sha384", TransformType::INTEG, 13),
    ("sha512", TransformType::INTEG, 14),
    ("prfsha1", TransformType::PRF, 2),
    ("prfaesxcbc", TransformType::PRF, 4),
    ("prfsha256", TransformType::PRF, 5),
    ("prfsha384", TransformType::PRF, 6),
    ("prfsha512", TransformType::PRF, 7),
    ("prfaescmac", TransformType::PRF, 8),
    ("modp1024", TransformType::KE, 2),
    ("modp1536", TransformType::KE, 5),
    ("modp2048", TransformType::KE, 14),
    ("modp3072", TransformType::KE, 15),
    ("modp4096", TransformType::KE, 16),
    ("modp8192", TransformType::KE, 18),
    ("ecp256", TransformType::KE, 19),
    ("ecp384", TransformType::KE, 20),
    ("ecp521", TransformType::KE, 21),
    ("modp2048s256", TransformType::KE, 24),
    ("x25519", TransformType::KE, 31),
    ("noesn", TransformType::SN, 0),
    ("esn", TransformType::SN, 1),
];

/// strongSwan's abbreviations.
const NOTIFIES: &[(&str, NotifyType)] = &[
    ("INIT_CONTACT", NotifyType::INITIAL_CONTACT),
    ("SET_WINSIZE", NotifyType::SET_WINDOW_SIZE),
    ("NATD_S_IP", NotifyType::NAT_DETECTION_SOURCE_IP),
    ("NATD_D_IP", NotifyType::NAT_DETECTION_DESTINATION_IP),
    ("ESP_TFC_PAD_N", NotifyType::ESP_TFC_PADDING_NOT_SUPPORTED),
    ("NON_FIRST_FRAG", NotifyType::NON_FIRST_FRAGMENTS_ALSO),
    ("MOBIKE_SUP", NotifyType::MOBIKE_SUPPORTED),
    ("REDIR_SUP", NotifyType::REDIRECT_SUPPORTED),
    ("EAP_ONLY", NotifyType::EAP_ONLY_AUTHENTICATION),
    ("FRAG_SUP", NotifyType::IKEV2_FRAGMENTATION_SUPPORTED),
    ("HASH_ALG", NotifyType::SIGNATURE_HASH_ALGORITHMS),
];

const ATTRIBUTES: &[(&str, u16)] = &[
    ("ADDR", 1),
    ("MASK", 2),
    ("DNS", 3),
    ("NBNS", 4),
    ("DHCP", 6),
    ("VER", 7),
    ("ADDR6", 8),
    ("DNS6", 10),
    ("DHCP6", 12),
    ("DOMAIN", 25),
    ("SRV", 23456),
    ("SRV6", 23457),
];

/// Named vendor IDs. Others are written in hex.
const VENDORS: &[(&str, &str)] = &[
    ("MS NT5 ISAKMPOAKLEY v9", "1e2b516905991c7d7c96fcbfb587e46100000009"),
    ("MS-Negotiation Discovery Capable", "fb1de3cdf341b7ea16b7e5be0855f120"),
    ("Vid-Initial-Contact", "26244d38eddb61b3172a36e3d0cfb819"),
    ("Cisco Delete Reason", "434953434f2d44454c4554452d524541534f4e"),
];

/// The number of CAs in the CERTREQ of Windows, enough to fragment its IKE_AUTH.
const CERTREQ_CAS: usize = 40;

fn find<T: Copy>(table: &[(&str, T)], word: &str) -> T {
    table.iter().find(|(name, _)| *name == word).unwrap_or_else(|| panic!("{word:?}")).1
}

pub fn proposals(protocol: ProtocolId, texts: &[&str]) -> Vec<Proposal> {
    (1..).zip(texts).map(|(number, text)| proposal(protocol, number, text)).collect()
}

fn proposal(protocol: ProtocolId, number: u8, text: &str) -> Proposal {
    let mut transforms: Vec<Transform> = text.split('-').map(transform).collect();
    let has = |transforms: &[Transform], kind| transforms.iter().any(|it: &Transform| it.kind == kind);
    if protocol == ProtocolId::IKE && !has(&transforms, TransformType::PRF) {
        // Derive the PRF from the integrity algorithm's hash.
        let hashes = transforms.iter().filter(|it| it.kind == TransformType::INTEG).map(|it| match it.id {
            2 => 2,
            12.. => it.id - 7,
            other => panic!("integrity {other} without a PRF"),
        });
        let prfs: Vec<_> = hashes.map(|id| Transform::new(TransformType::PRF, id)).collect();
        transforms.extend(prfs);
    }
    if protocol == ProtocolId::ESP && !has(&transforms, TransformType::SN) {
        transforms.push(Transform::esn(false));
    }
    Proposal { number, protocol, spi: Vec::new(), transforms }
}

fn transform(word: &str) -> Transform {
    if let Some((_, kind, id)) = TRANSFORMS.iter().find(|(name, ..)| *name == word) {
        return Transform::new(*kind, *id);
    }
    let (id, bits) = match word {
        "des" => (2, None),
        "3des" => (3, None),
        "null" => (11, None),
        "chacha20poly1305" => (28, None),
        _ => {
            let (bits, mode) = word.strip_prefix("aes").unwrap_or_else(|| panic!("{word:?}")).split_at(3);
            let modes = [("", 12), ("ctr", 13), ("gcm8", 18), ("gcm12", 19), ("gcm16", 20)];
            (find(&modes, mode), Some(bits.parse().unwrap()))
        }
    };
    let attributes = bits.map(Attribute::KeyLength).into_iter().collect();
    Transform { kind: TransformType::ENCR, id, attributes }
}

/// Returns the suites of an offer that our client supports, in the offer's order.
pub fn known_ike(offer: &[Proposal]) -> Vec<IkeProposal> {
    let suites = offer.iter().flat_map(|offer| {
        let prfs = offer.of(TransformType::PRF).filter_map(Transform::as_prf);
        let groups = || offer.of(TransformType::KE).filter_map(Transform::as_group);
        let rest: Vec<_> = prfs.flat_map(|prf| groups().map(move |group| (prf, group))).collect();
        protections(offer).into_iter().flat_map(move |protection| {
            rest.clone().into_iter().map(move |(prf, group)| IkeProposal::new(protection, prf, group))
        })
    });
    suites.collect()
}

pub fn known_esp(offer: &[Proposal]) -> Vec<EspProposal> {
    let suites = offer.iter().flat_map(|offer| {
        let mut groups: Vec<_> =
            offer.of(TransformType::KE).filter_map(Transform::as_group).map(Some).collect();
        if groups.is_empty() {
            groups.push(None);
        }
        protections(offer).into_iter().flat_map(move |protection| {
            groups.clone().into_iter().map(move |group| EspProposal::new(protection, group, None))
        })
    });
    suites.collect()
}

fn protections(offer: &Proposal) -> Vec<Protection> {
    let mut integs: Vec<_> =
        offer.of(TransformType::INTEG).filter_map(Transform::as_integ).map(Some).collect();
    integs.push(None);
    let ciphers = offer.of(TransformType::ENCR).filter_map(Transform::as_cipher);
    ciphers
        .flat_map(|cipher| integs.iter().filter_map(move |integ| Protection::new(cipher, *integ)))
        .collect()
}

/// Parses the payloads of a message, in order.
pub fn message(text: &str) -> Vec<PayloadSlot> {
    let mut depth = 0;
    let outside = |c: char| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ' ' && depth == 0
    };
    text.split(outside).map(parse_payload).collect()
}

fn parse_payload(word: &str) -> PayloadSlot {
    let (name, inside) = word.strip_suffix(')').and_then(|word| word.split_once('(')).unwrap_or((word, ""));
    match name {
        "SA" => PayloadSlot::Own(PayloadType::SA),
        "KE" => PayloadSlot::Own(PayloadType::KE),
        "No" => PayloadSlot::Own(PayloadType::NONCE),
        "IDi" => PayloadSlot::Own(PayloadType::IDi),
        "IDr" => PayloadSlot::Own(PayloadType::IDr),
        "CERT" => PayloadSlot::Own(PayloadType::CERT),
        "AUTH" => PayloadSlot::Own(PayloadType::AUTH),
        "TSi" => PayloadSlot::Own(PayloadType::TSi),
        "TSr" => PayloadSlot::Own(PayloadType::TSr),
        "N" => PayloadSlot::Notify(find(NOTIFIES, inside)),
        "CERTREQ" => PayloadSlot::Always(Payload::CertReq(CertReq {
            encoding: CertEncoding::X509_SIGNATURE,
            ca_hashes: vec![7; 20 * CERTREQ_CAS],
        })),
        "V" => {
            let hex = VENDORS.iter().find(|(name, _)| *name == inside).map_or(inside, |(_, hex)| hex);
            PayloadSlot::Always(Payload::Vendor(Vendor(hex::decode(hex).unwrap())))
        }
        "CPRQ" => {
            let attributes = inside.split(' ').flat_map(|word| {
                let [high, low] = find(ATTRIBUTES, word).to_be_bytes();
                [high, low, 0, 0]
            });
            let body: Vec<u8> = [ConfigType::CFG_REQUEST.0, 0, 0, 0].into_iter().chain(attributes).collect();
            PayloadSlot::Always(Payload::Config(Config::parse(&body).unwrap()))
        }
        _ => panic!("{word:?}"),
    }
}
