//! Tests every format with the files that `tests/containers/make.sh` has made.

use super::*;
use crate::certificate::Credential;

const PASSPHRASE: Option<&[u8]> = Some("sésame".as_bytes());
const ENCRYPTED_KEYS: [&str; 5] =
    ["dek-aes256.pem", "dek-3des.pem", "pkcs8-aes256.pem", "pkcs8-3des.der", "pkcs8-md5.pem"];
const BUNDLES: [&str; 3] = ["aes256.p12", "rc2-3des.p12", "sha512.p12"];

pub(crate) fn file(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/tests/containers/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

#[test]
fn keys_in_every_format_match_their_certificate() {
    let certificate = Contents::open(&file("gw.der"), None).unwrap().to_pem();
    assert_eq!(certificate.as_bytes(), file("gw.pem"));
    let plain = ["gw.key", "plain-sec1.der"].map(|name| (name, None));
    for (name, passphrase) in ENCRYPTED_KEYS.map(|name| (name, PASSPHRASE)).into_iter().chain(plain) {
        let key = Contents::open(&file(name), passphrase).unwrap().to_pem();
        assert!(Credential::from_pem(certificate.as_bytes(), key.as_bytes()).is_ok(), "{name}");
    }
}

#[test]
fn pkcs12_gives_the_chain_and_the_key() {
    let expected = [file("gw.pem"), file("ca.pem"), file("gw.key")].concat();
    for (name, passphrase) in
        BUNDLES.map(|name| (name, PASSPHRASE)).into_iter().chain([("plain-empty.p12", None)])
    {
        assert_eq!(Contents::open(&file(name), passphrase).unwrap().to_pem().as_bytes(), expected, "{name}");
    }
}

/// Java and NSS write the outer structure with indefinite lengths, and its data in pieces.
#[test]
fn pkcs12_may_be_in_ber() {
    let der = file("aes256.p12");
    let mut pfx = Elements(&der).sequence().unwrap();
    pfx.integer().unwrap();
    let info = pfx.sequence().unwrap();
    let (oid, rest) = info.0.split_at(11);
    let data = Elements(rest).explicit().unwrap().octets().unwrap();
    let pieces = data.as_bytes().chunks(100).flat_map(|it| [&[4, it.len() as u8][..], it].concat());
    let open = |tag: u8, content: &[u8]| [&[tag, 0x80][..], content, &[0, 0]].concat();
    let info = open(0x30, &[oid, &open(0xa0, &open(0x24, &pieces.collect::<Vec<u8>>()))].concat());
    let ber = open(0x30, &[&[2, 1, 3][..], &info, pfx.0].concat());
    assert_eq!(Contents::open(&ber, PASSPHRASE), Ok(Contents::open(&der, PASSPHRASE).unwrap()));
}

#[test]
fn errors_give_the_reason() {
    for name in ENCRYPTED_KEYS.into_iter().chain(BUNDLES) {
        assert_eq!(Contents::open(&file(name), None), Err(ContainerError::PassphraseMissing), "{name}");
        assert_eq!(
            Contents::open(&file(name), Some(b"other")),
            Err(ContainerError::PassphraseWrong),
            "{name}"
        );
    }
    let scrypt = Contents::open(&file("scrypt.pem"), PASSPHRASE).unwrap_err();
    assert!(scrypt.to_string().contains("instead of PBKDF2"), "{scrypt}");
    for bytes in [&b""[..], b"text", b"0\0", &file("version-1.crl"), &file("gw.pem")[..200]] {
        assert_eq!(Contents::open(bytes, PASSPHRASE), Err(ContainerError::Malformed));
    }
}

#[test]
fn damaged_pkcs12_never_gives_other_contents() {
    let good = file("rc2-3des.p12");
    let expected = Contents::open(&good, PASSPHRASE).unwrap();
    for at in (0..good.len()).filter(|at| *at < 100 || at % 13 == 0) {
        assert!(Contents::open(&good[..at], PASSPHRASE).is_err(), "cut at {at}");
        let mut changed = good.clone();
        changed[at] ^= 0x81;
        assert!(Contents::open(&changed, PASSPHRASE).ok().is_none_or(|it| it == expected), "octet {at}");
    }
}

#[test]
fn derivations_of_a_file_share_one_limit() {
    let (key, passphrase) = (file("pkcs8-3des.der"), Passphrase::new(PASSPHRASE.unwrap()));
    assert!([10_000_000, 10_000_000, 9_997_000].iter().all(|count| passphrase.iterations(*count).is_ok()));
    assert!(decrypt_key(&key, &passphrase).is_ok());
    assert!(decrypt_key(&key, &passphrase).unwrap_err().to_string().contains("iterations in total"));
}
