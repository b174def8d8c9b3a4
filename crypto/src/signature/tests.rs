//! Tests every scheme with every key type, AlgorithmIdentifier variants, and private key loading.

use super::*;
use crate::certificate::Certificate;
use crate::certificate::tests::ca::{Ca, Key};

const ALL: [Scheme; 14] = [
    Scheme::RsaPkcs1(Hash::Sha256),
    Scheme::RsaPkcs1(Hash::Sha384),
    Scheme::RsaPkcs1(Hash::Sha512),
    Scheme::RsaPkcs1Sha1,
    Scheme::RsaPss(Hash::Sha256),
    Scheme::RsaPss(Hash::Sha384),
    Scheme::RsaPss(Hash::Sha512),
    Scheme::Ecdsa(Hash::Sha256),
    Scheme::Ecdsa(Hash::Sha384),
    Scheme::Ecdsa(Hash::Sha512),
    Scheme::EcdsaFixed(Hash::Sha256),
    Scheme::EcdsaFixed(Hash::Sha384),
    Scheme::EcdsaFixed(Hash::Sha512),
    Scheme::Ed25519,
];

fn keys() -> Vec<(SigningKey, VerifyingKey)> {
    let ca = Ca::root("root");
    let pair = |key| {
        let issued = ca.issue("someone", &[], key);
        let certificate = &Certificate::from_pem(issued.certificate.as_bytes()).unwrap()[0];
        (SigningKey::from_pem(issued.key.as_bytes()).unwrap(), certificate.key.clone().unwrap())
    };
    [Key::Rsa, Key::P256, Key::P384, Key::P521, Key::Ed25519].map(pair).into()
}

#[test]
fn signature_verifies_only_with_matching_key_scheme_and_message() {
    let keys = keys();
    for (at, (private, public)) in keys.iter().enumerate() {
        for scheme in ALL {
            let signature = private.sign(scheme, b"message");
            assert_eq!(signature.is_some(), private.schemes().contains(&scheme), "{private:?} {scheme:?}");
            let Some(signature) = signature else { continue };
            assert!(public.verify(scheme, b"message", &signature), "{scheme:?}");
            assert!(!public.verify(scheme, b"another", &signature), "{scheme:?}");
            for cut in [0, 1, signature.len() - 1] {
                assert!(!public.verify(scheme, b"message", &signature[..cut]), "{scheme:?} {cut}");
            }
            let mut changed = signature.clone();
            *changed.last_mut().unwrap() ^= 1;
            assert!(!public.verify(scheme, b"message", &changed), "{scheme:?}");
            for other in ALL.into_iter().filter(|other| *other != scheme) {
                assert!(!public.verify(other, b"message", &signature), "{scheme:?} accepted as {other:?}");
            }
        }
        for (other, (_, other_public)) in keys.iter().enumerate() {
            assert_eq!(private.belongs_to(other_public), at == other);
        }
    }
}

#[test]
fn identifiers_round_trip() {
    for scheme in ALL {
        let identifier = scheme.identifier();
        let named = !matches!(scheme, Scheme::EcdsaFixed(_) | Scheme::RsaPkcs1Sha1);
        assert_eq!(identifier.is_some(), named, "{scheme:?}");
        if let Some(identifier) = identifier {
            assert_eq!(Scheme::from_identifier(&identifier), Some(scheme));
            for cut in 0..identifier.len() {
                assert_eq!(Scheme::from_identifier(&identifier[..cut]), None, "{scheme:?} {cut}");
            }
            assert_eq!(Scheme::from_identifier(&[&identifier[..], &[0]].concat()), None);
        }
    }
}

/// The examples of RFC 7427, appendix A, and variants that omit or spell out defaults.
//= test AL-1
#[test]
fn identifier_variants_are_decoded() {
    const PSS: &str = "06092a864886f70d01010a";
    const SHA256: &str = "0609608648016503040201";
    const MGF1: &str = "06092a864886f70d010108";
    for (text, scheme) in [
        ("300d06092a864886f70d01010b0500", Some(Scheme::RsaPkcs1(Hash::Sha256))),
        ("300b06092a864886f70d01010b", Some(Scheme::RsaPkcs1(Hash::Sha256))),
        ("300d06092a864886f70d01010d0500", Some(Scheme::RsaPkcs1(Hash::Sha512))),
        ("300d06092a864886f70d0101050500", None), // with SHA-1
        ("300a06082a8648ce3d040302", Some(Scheme::Ecdsa(Hash::Sha256))),
        ("300c06082a8648ce3d0403020500", Some(Scheme::Ecdsa(Hash::Sha256))),
        ("300906072a8648ce3d0401", None), // with SHA-1
        ("300506032b6570", Some(Scheme::Ed25519)),
        // PSS: parameters as in the RFC, with the trailer spelt out, and without the NULLs.
        (
            &format!("3041{PSS}3034a00f300d{SHA256}0500a11c301a{MGF1}300d{SHA256}0500a203020120"),
            Some(Scheme::RsaPss(Hash::Sha256)),
        ),
        (
            &format!("3046{PSS}3039a00f300d{SHA256}0500a11c301a{MGF1}300d{SHA256}0500a203020120a303020101"),
            Some(Scheme::RsaPss(Hash::Sha256)),
        ),
        (
            &format!("303d{PSS}3030a00d300b{SHA256}a11a3018{MGF1}300b{SHA256}a203020120"),
            Some(Scheme::RsaPss(Hash::Sha256)),
        ),
        // All defaults (SHA-1); an empty salt; an unknown trailer.
        (&format!("300d{PSS}3000"), None),
        (&format!("3041{PSS}3034a00f300d{SHA256}0500a11c301a{MGF1}300d{SHA256}0500a203020100"), None),
        (
            &format!("3046{PSS}3039a00f300d{SHA256}0500a11c301a{MGF1}300d{SHA256}0500a203020120a303020102"),
            None,
        ),
    ] {
        assert_eq!(Scheme::from_identifier(&hex::decode(text).unwrap()), scheme, "{text}");
    }
}

/// A valid signature by a 1024-bit key, generated with OpenSSL.
//= test AL-1
#[test]
fn short_rsa_key_is_rejected() {
    let spki = "30819f300d06092a864886f70d010101050003818d0030818902818100a6666067f04afe719a3be04d452b57ee84b2c97495e4\
                351efb49526167993abb0837956ce2e32fa207d0a93155c2914a1346c08e4cca87a4bfd97f906ef64da7d0bb5e6cde91653059\
                87044c263a58dee3bd073caf5b3b2bc264bf4935ed132ef6381eacbe849cc70f7e8d5914211aa357ddce2c346b18dd49943945\
                9f172e970203010001";
    let signature = "38b4e2907b89ce19acec3f8c4b8bf784b80d7991dcc398d9923f848988960e5470198df2b1f8d8cd688ee72b0f457c81\
                     18399f7af0e3040375b24d8f38cb6297dc1faafc0e6881d9f3b16cc4b86a6b9d1c9bacb5fcfee502e5e79fba7b990ddf\
                     79b68ba33b85f446f388a3c5110d4b33ecfa0be4e1a97c57ab8feb150e8001f3";
    let public = VerifyingKey::from_spki(&hex::decode(spki).unwrap()).unwrap();
    assert_eq!(public.kind(), KeyType::Rsa);
    assert!(!public.verify(Scheme::RsaPkcs1(Hash::Sha256), b"message", &hex::decode(signature).unwrap()));
}

#[test]
fn unusable_private_keys_are_rejected() {
    let pem = |kind: &str, body: &str| format!("-----BEGIN {kind}-----\n{body}\n-----END {kind}-----\n");
    for (text, why) in [
        (String::new(), PrivateKeyError::Absent),
        (pem("CERTIFICATE", "MAA="), PrivateKeyError::Absent),
        (pem("ENCRYPTED PRIVATE KEY", "MAA="), PrivateKeyError::Encrypted),
        (pem("PRIVATE KEY", "MAA="), PrivateKeyError::Unsupported),
        (pem("RSA PRIVATE KEY", "MAA="), PrivateKeyError::Unsupported),
        (pem("EC PRIVATE KEY", "MAA="), PrivateKeyError::Unsupported),
    ] {
        assert_eq!(SigningKey::from_pem(text.as_bytes()).err(), Some(why), "{text}");
    }
}
