//! Fuzz targets for `ipsec::wire`. No input may cause a panic, and anything that parses must round-trip through `emit`
//! and `parse`.
//!
//! `cargo fuzz-all` fuzzes each target; the `fuzz_corpus` test replays the stored corpus. Targets for the stateful code
//! behind the parsers are in `engine.rs`.

#[path = "engine.rs"]
mod engine;
#[path = "files.rs"]
mod files;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crypto::Secret;
use crypto::certificate::{
    Certificate, Credential, RevocationList, Revocations, TrustStore, name_text, same_name,
};
use crypto::cipher::{Cipher, Integ, OpenKey, Protection, SealKey};
use crypto::hash::{hmac_md5, md5};
use crypto::rng::SeededRng;
use crypto::signature::{Scheme, SigningKey};
use crypto::tls::Server;
use ipsec::limits::REASSEMBLED_LEN_MAX;
use ipsec::policy::Identity;
use ipsec::radius::{Access, AccessResponse, Cause, DynamicRequest, SessionInfo};
use ipsec::types::{MessageId, Spi};
use ipsec::wire::*;

/// A target's name and function.
pub type EntryPoint = (&'static str, fn(&[u8]));

/// Every entry point with the name of its target and corpus.
pub const ALL: [EntryPoint; 20] = [
    ("datagram", datagram),
    ("message", message),
    ("chain", chain),
    ("sa", sa),
    ("ts", ts),
    ("config", config),
    ("notify_delete", notify_delete),
    ("esp", esp),
    ("radius", radius),
    ("eap_tls", eap_tls),
    ("crl", crl),
    ("certificate", certificate),
    ("ocsp", files::ocsp),
    ("key_file", files::key_file),
    ("pkcs12", files::key_file),
    ("age_file", files::age_file),
    ("fragments", fragments),
    ("exchanges", engine::exchanges),
    ("handover", engine::handover),
    ("inbound", engine::inbound),
];

/// Classifies a UDP datagram on both ports, and parses it if it is an IKE message.
pub fn datagram(data: &[u8]) {
    for port in [Port::Ike, Port::NatT] {
        match classify(port, data) {
            Class::Ike { at } => message(&data[at..]),
            Class::Esp { spi } => assert!(spi.0 > 255),
            Class::Keepalive => assert_eq!(data, [0xff]),
            Class::Drop(reason) => assert!(DropReason::ALL.contains(&reason)),
        }
    }
}

/// Parses an IKE message. An encrypted one is opened with a wrong key, which must fail.
pub fn message(data: &[u8]) {
    let _ = Header::peek(data);
    match Message::parse(data) {
        Ok(parsed) => match parsed.encrypted {
            None => assert_eq!(Message::parse(&parsed.emit()).as_ref(), Ok(&parsed)),
            Some(encrypted) => {
                for (_, open) in keys() {
                    assert!(encrypted.open(data, &open).is_err());
                    assert!(encrypted.open_octets(data, &open).is_err());
                }
            }
        },
        Err(error) => {
            let _ = (error.to_string(), error.notify());
        }
    }
}

/// Parses the plaintext of SK, as a peer with the right key can send it. The first octet is the type of the first
/// payload. The rest is sealed and opened, so the input also controls the padding.
pub fn chain(data: &[u8]) {
    let Some((&first, plain)) = data.split_first() else { return };
    let first = PayloadType(first);
    if let Ok(payloads) = Payloads::parse(first, plain) {
        let mut out = Vec::new();
        payloads.emit(&mut out);
        assert_eq!(Payloads::parse(payloads.first_type(), &out).as_ref(), Ok(&payloads));
        let sealed = Message { header: HEADER, payloads, encrypted: None };
        for (mut seal, open) in keys() {
            let Ok(octets) = sealed.seal(&mut seal) else { continue };
            let Ok(parsed) = Message::parse(&octets) else { continue };
            let encrypted = parsed.encrypted.expect("SK was just emitted");
            assert_eq!(encrypted.open(&octets, &open).as_ref(), Ok(&sealed.payloads));
        }
    }
    for (mut seal, open) in keys() {
        let align = seal.protection().align();
        if seal.protection().is_cbc() && !plain.len().is_multiple_of(align) {
            continue;
        }
        let octets = sealed_as_is(first, plain, &mut seal);
        if let Ok(Message { encrypted: Some(encrypted), .. }) = Message::parse(&octets) {
            let _ = encrypted.open(&octets, &open);
        }
    }
}

pub fn sa(data: &[u8]) {
    if let Some(Payload::Sa(sa)) = payload(PayloadType::SA, data) {
        for proposal in &sa.proposals {
            let _ = (proposal.child_spi(), proposal.ike_spi());
            let answer = Sa::response(proposal.clone());
            let choice = [TransformType::ENCR, TransformType::PRF, TransformType::INTEG, TransformType::KE]
                .iter()
                .any(|&kind| proposal.of(kind).count() > 1);
            assert!(!(choice && answer.matches_offer(&sa)), "a response has one transform per type");
            for transform in &proposal.transforms {
                let _ = (transform.as_cipher(), transform.as_prf(), transform.as_integ());
                let _ = (transform.as_group(), transform.as_esn(), transform.is_none());
            }
        }
    }
}

pub fn ts(data: &[u8]) {
    for kind in [PayloadType::TSi, PayloadType::TSr] {
        if let Some(Payload::TsI(ts) | Payload::TsR(ts)) = payload(kind, data) {
            for selector in &ts.selectors {
                assert!(selector.start <= selector.end && selector.start.is_ipv4() == selector.end.is_ipv4());
                assert!(selector.covers(selector), "{selector}");
                let _ = selector.to_string();
            }
        }
    }
}

pub fn config(data: &[u8]) {
    payload(PayloadType::CP, data);
}

/// The payloads of the target `notify_delete`.
pub const SMALL_PAYLOADS: [PayloadType; 10] = [
    PayloadType::NOTIFY,
    PayloadType::DELETE,
    PayloadType::IDi,
    PayloadType::KE,
    PayloadType::EAP,
    PayloadType::NONCE,
    PayloadType::CERT,
    PayloadType::CERTREQ,
    PayloadType::AUTH,
    PayloadType::VENDOR,
];

/// Parses one of `SMALL_PAYLOADS`, selected by the first octet.
pub fn notify_delete(data: &[u8]) {
    let Some((&which, body)) = data.split_first() else { return };
    let parsed = payload(SMALL_PAYLOADS[usize::from(which) % SMALL_PAYLOADS.len()], body);
    match parsed {
        Some(Payload::Notify(notify)) => {
            let _ = (notify.child_spi(), notify.group(), notify.kind.to_string());
        }
        Some(Payload::IdI(id)) => {
            let _ = id.identity().map(|identity| identity.to_string());
            assert_eq!(id.body(), body);
        }
        Some(Payload::Cert(cert)) => {
            if let Ok(certificate) = Certificate::from_der(&cert.data) {
                let subject = name_text(&certificate.subject);
                assert_eq!(same_name(&certificate.subject, &certificate.subject), subject.is_some());
            }
        }
        Some(Payload::Auth(auth)) => {
            if let Some((scheme, signature)) = auth.signature() {
                assert!(signature.len() <= auth.data.len(), "{scheme:?}");
            }
        }
        Some(Payload::Ke(ke)) => {
            let _ = ke.group.group();
        }
        Some(Payload::Eap(eap)) => {
            let Some((_, content)) = eap.method() else { return };
            if let Ok(response) = mschapv2::Response::parse(content) {
                assert_eq!(mschapv2::Response::parse(&response.emit()), Ok(response));
            }
            if let Ok(request) = mschapv2::Request::parse(content) {
                assert_eq!(mschapv2::Request::parse(&request.emit()), Ok(request));
            }
        }
        _ => {}
    }
}

/// Parses the input as an ESP packet and as decrypted ESP plaintext.
pub fn esp(data: &[u8]) {
    if let Ok(packet) = ipsec::wire::esp::Packet::new(data) {
        let _ = (packet.spi(), packet.seq_low());
    }
    if let Some(inside) = ipsec::wire::esp::ParsedTrailer::parse(data) {
        assert!(inside.len + 2 <= data.len());
    }
}

/// Treats the input as an unauthenticated RADIUS packet, and then as the code and attributes of a correctly
/// authenticated one.
pub fn radius(data: &[u8]) {
    let secret = Secret::from([7; 16]);
    let (here, user) = ([192, 0, 2, 1].into(), b"anna".to_vec());
    let session = SessionInfo {
        session: Spi(7),
        port: Some(7),
        user,
        gateway: "gw".into(),
        address: None,
        called: here,
        calling: here,
    };
    let access = Access { session, eap: vec![2, 7, 0, 5, 1], state: None };
    let request = access.request(7, [9; 16], &secret).expect("the request fits into a packet");
    assert!(request.open(data).is_err(), "a response forged without the secret was accepted");
    assert!(DynamicRequest::open(data, &secret).is_err(), "a request forged without the secret was accepted");
    let Some((&code, attributes)) = data.split_first() else { return };
    let Ok(length) = u16::try_from(38 + attributes.len()) else { return };
    let head = [&[code, 7][..], &length.to_be_bytes(), &[9; 16]].concat();
    let signature = hmac_md5(secret.as_bytes(), &[&head, &[80, 18], &[0; 16], attributes]);
    let mut octets = [&head, &[80, 18][..], &signature, attributes].concat();
    let authenticator = md5(&[&octets, secret.as_bytes()]);
    octets[4..20].copy_from_slice(&authenticator);
    dynamic_authorization([code, 7], attributes, &secret);
    let Ok(reply) = request.open(&octets) else { return };
    match AccessResponse::from(&reply) {
        AccessResponse::Challenge { eap, .. } => {
            let _ = Eap::parse(&eap);
        }
        AccessResponse::Accept(accept) => assert!(accept.key.is_none_or(|key| key.len() >= 64)),
        AccessResponse::Reject => {}
    }
}

/// Treats the input as the first EAP-TLS flight of an unauthenticated peer.
pub fn eap_tls(data: &[u8]) {
    let Ok(fragment) = eap_tls::Fragment::parse(data) else { return };
    assert_eq!(eap_tls::Fragment::parse(&fragment.emit()).as_ref(), Ok(&fragment));
    static GATEWAY: LazyLock<Arc<Credential>> = LazyLock::new(|| {
        // Reuses a certificate from the corpus. The key does not match it, which only a client would notice.
        let payload = include_bytes!("corpus/notify_delete/certificate");
        let chain = vec![Certificate::from_der(&payload[2..]).expect("a certificate")];
        let sevens = "MC4CAQAwBQYDK2VwBCIEIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";
        let pem = format!("-----BEGIN {0}-----\n{sevens}\n-----END {0}-----\n", "PRIVATE KEY");
        Arc::new(Credential {
            chain,
            key: SigningKey::from_pem(pem.as_bytes()).expect("a key"),
            roots: Vec::new(),
            ca_key_hashes: Vec::new(),
        })
    });
    let mut server = Server::new(&mut SeededRng::new(1));
    if let Ok(output) = server.process(fragment.data, &GATEWAY, &TrustStore::default(), 0) {
        assert!(output.established.is_none(), "one flight must not authenticate a peer");
    }
}

/// Parses the input as a downloaded CRL, and as the content of one that the CA has signed.
pub fn crl(data: &[u8]) {
    let own = Certificate::from_pem(CA_PEM).expect("the test CA's certificate");
    for octets in [data, &signed(data)] {
        let _ = RevocationList::issuers_of(octets);
        let revocations = Revocations::default();
        for list in RevocationList::parse_all(octets, &own).unwrap_or_default() {
            assert!(!list.is_newer_than(&list), "a CRL is not newer than itself");
            revocations.put(list.into());
        }
    }
}

/// Parses the input as a peer's certificate, and as the content of one that the CA has signed, to exercise path
/// validation.
pub fn certificate(data: &[u8]) {
    let mut authorities = TrustStore::default();
    let now = authorities.add(CA_PEM).expect("the test CA's certificate")[0].valid.0 as u64;
    for octets in [data, &signed(data)] {
        let Ok(certificate) = Certificate::from_der(octets) else { continue };
        Identity::all_of(&certificate).iter().for_each(|identity| drop(identity.to_string()));
        if let Ok(path) = authorities.verify(&[certificate.clone(), certificate], &[], now) {
            assert_eq!(authorities.revalidate(&path, now), Ok(()));
        }
    }
}

const CA_PEM: &[u8] = include_bytes!("authority.pem");

/// Signs `content` with the CA's key and returns the DER certificate or CRL.
fn signed(content: &[u8]) -> Vec<u8> {
    const ED25519: [u8; 7] = [0x30, 5, 6, 3, 0x2b, 0x65, 0x70];
    let key = SigningKey::from_pem(CA_PEM).expect("the test CA's key");
    let signature = key.sign(Scheme::Ed25519, content).expect("an Ed25519 key");
    crypto::der::concat(0x30, &[content, &ED25519, &[3, 65, 0], &signature])
}

/// Reassembles authenticated fragments. Each takes five octets of input: number, total, and length divided by 8. The
/// result must be the first copy of each fragment of one fragmentation, in order.
pub fn fragments(data: &[u8]) {
    let (mut gathering, mut pieces) = (None, BTreeMap::new());
    for (index, header) in data.as_chunks::<5>().0.iter().enumerate() {
        let Ok(fragment) = Fragment::parse(PayloadType::NONE, header) else { continue };
        let gathering = gathering.get_or_insert_with(|| Reassembly::new(fragment));
        if !gathering.accepts(fragment) {
            continue;
        }
        let piece = vec![index as u8; 8 * usize::from(header[4])];
        assert!(
            pieces.insert((fragment.total, fragment.number), piece.clone()).is_none(),
            "duplicate fragment accepted"
        );
        match gathering.insert(fragment, PayloadType::NONE, piece) {
            Ok(None) => assert!(gathering.cost() < REASSEMBLED_LEN_MAX + 2_048),
            Ok(Some((_, whole))) => {
                let cut = (1..=fragment.total).flat_map(|number| &pieces[&(fragment.total, number)]);
                return assert!(whole.iter().eq(cut));
            }
            Err(_) => return,
        }
    }
}

/// Parses the attributes as a dynamic authorization request from the server.
fn dynamic_authorization(head: [u8; 2], attributes: &[u8], secret: &Secret) {
    let Ok(length) = u16::try_from(20 + attributes.len()) else { return };
    let head = [&head[..], &length.to_be_bytes()].concat();
    let authenticator = md5(&[&head, &[0; 16], attributes, secret.as_bytes()]);
    let Ok(demand) = DynamicRequest::open(&[&head, &authenticator[..], attributes].concat(), secret) else {
        return;
    };
    // The echoed attributes may leave no room for ours.
    if let Ok(answer) = demand.respond(Err(Cause::SessionNotFound)) {
        assert_eq!(answer[1], 7);
    }
}

const HEADER: Header = Header::initiator_request(Spi(1), Spi(2), ExchangeType::INFORMATIONAL, MessageId(3));

/// Parses one payload and checks that it round-trips.
fn payload(kind: PayloadType, body: &[u8]) -> Option<Payload> {
    let parsed = Payload::parse(kind, body).ok()?.expect("a known payload type");
    let mut out = Vec::new();
    parsed.emit_body(&mut out);
    assert_eq!(Payload::parse(kind, &out), Ok(Some(parsed.clone())));
    Some(parsed)
}

fn keys() -> [(SealKey, OpenKey); 2] {
    let suites = [(Cipher::AesGcm128, None), (Cipher::AesCbc128, Some(Integ::HmacSha256_128))];
    suites.map(|(cipher, integ)| {
        let protection = Protection::new(cipher, integ).expect("a valid cipher and integrity pair");
        let (encr, integ) = (vec![1; protection.encr_key_len()], vec![2; protection.integ_key_len()]);
        let seal = SealKey::reference(protection, &encr, &integ, 1, &mut SeededRng::new(1));
        let open = OpenKey::reference(protection, &encr, &integ);
        (seal.expect("lengths that fit"), open.expect("lengths that fit"))
    })
}

/// Seals `plain` without padding, so that its last octets are read as the padding and pad length.
fn sealed_as_is(first: PayloadType, plain: &[u8], key: &mut SealKey) -> Vec<u8> {
    let protection = key.protection();
    let len = 4 + protection.iv_len() + plain.len() + protection.icv_len();
    let mut octets = Vec::new();
    HEADER.emit(PayloadType::SK, &mut octets);
    octets.extend([first.0, 0]);
    octets.extend((len as u16).to_be_bytes());
    octets.resize(32 + protection.iv_len(), 0);
    octets.extend(plain);
    octets.resize(octets.len() + protection.icv_len(), 0);
    let total = octets.len() as u32;
    octets[24..28].copy_from_slice(&total.to_be_bytes());
    key.seal(None, &mut octets, 32).expect("the buffer has room for IV and ICV");
    octets
}
