//! Reads PKCS #12 files that are protected by a passphrase (RFC 7292, 4).

use aws_lc_rs::hmac;

use super::ContainerError::{self, Malformed, PassphraseWrong, Unsupported};
use super::ber::Elements;
use super::pbe::{self, Passphrase, Purpose};
use super::{Contents, decrypt_key, key_pem};
use crate::Secret;
use crate::certificate::Certificate;
use crate::signature::SigningKey;

pub(super) const VERSION: u32 = 3;

const DATA: &str = "1.2.840.113549.1.7.1";
const ENCRYPTED_DATA: &str = "1.2.840.113549.1.7.6";
const KEY_BAG: &str = "1.2.840.113549.1.12.10.1.1";
const SHROUDED_KEY_BAG: &str = "1.2.840.113549.1.12.10.1.2";
const CERTIFICATE_BAG: &str = "1.2.840.113549.1.12.10.1.3";

pub(super) fn open(file: &[u8], passphrase: &[u8]) -> Result<Contents, ContainerError> {
    let mut pfx = Elements(file).sequence()?;
    pfx.integer()?;
    let mut passphrase = Passphrase::new(passphrase);
    let safes = content(pfx.sequence()?, &passphrase)?;
    if !pfx.is_empty() {
        passphrase.wide = verify_mac(pfx.sequence()?, safes.as_bytes(), &passphrase)?;
    }
    let (mut safes, mut contents) = (Elements(safes.as_bytes()).sequence()?, Contents::default());
    while !safes.is_empty() {
        let safe = content(safes.sequence()?, &passphrase)?;
        let mut bags = Elements(safe.as_bytes()).sequence().map_err(|_| PassphraseWrong)?;
        while !bags.is_empty() {
            read_bag(bags.sequence()?, &passphrase, &mut contents)?;
        }
    }
    if let Some(key) = contents.key.as_ref().and_then(|pem| SigningKey::from_pem(pem.as_bytes()).ok()) {
        contents.certificates.sort_by_key(|it| !it.key.as_ref().is_some_and(|public| key.belongs_to(public)));
    }
    Ok(contents)
}

/// Returns the data of a `ContentInfo`, decrypted if necessary.
fn content(mut info: Elements<'_>, passphrase: &Passphrase<'_>) -> Result<Secret, ContainerError> {
    match info.oid()?.as_str() {
        DATA => info.explicit()?.octets(),
        ENCRYPTED_DATA => {
            let mut data = info.explicit()?.sequence()?;
            data.integer()?;
            let mut encrypted = data.sequence()?;
            encrypted.oid()?;
            let (algorithm, ciphertext) = (encrypted.sequence()?, encrypted.octets()?);
            pbe::decrypt(algorithm, ciphertext.as_bytes(), passphrase)
        }
        _ => Err(Unsupported("protection by a public key".to_owned())),
    }
}

/// Verifies `MacData`, and returns the encoding of the passphrase that fits it. OpenSSL before 1.1 widened each byte
/// instead of each character, and some tools omit the terminator of an empty passphrase.
fn verify_mac(
    mut mac: Elements<'_>,
    data: &[u8],
    passphrase: &Passphrase<'_>,
) -> Result<Secret, ContainerError> {
    let mut digest = mac.sequence()?;
    let algorithm = match digest.sequence()?.oid()?.as_str() {
        "1.3.14.3.2.26" => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        "2.16.840.1.101.3.4.2.1" => hmac::HMAC_SHA256,
        "2.16.840.1.101.3.4.2.2" => hmac::HMAC_SHA384,
        "2.16.840.1.101.3.4.2.3" => hmac::HMAC_SHA512,
        other => return Err(pbe::unsupported(other)),
    };
    let (tag, salt, count) =
        (digest.octets()?, mac.octets()?, passphrase.iterations(mac.integer().unwrap_or(1))?);
    let fits = |wide: &Secret| {
        let hash = algorithm.digest_algorithm();
        let key = pbe::pkcs12_key(hash, wide, (salt.as_bytes(), count), Purpose::Mac, hash.output_len());
        hmac::verify(&hmac::Key::new(algorithm, key.as_bytes()), data, tag.as_bytes()).is_ok()
    };
    let mut widened: Vec<u8> = passphrase.bytes.iter().flat_map(|byte| [0, *byte]).collect();
    if !widened.is_empty() {
        widened.extend([0, 0]);
    }
    [passphrase.wide.clone(), widened.into()].into_iter().find(fits).ok_or(PassphraseWrong)
}

/// Adds the key or certificate of a `SafeBag` to `contents`. Other bags, such as CRLs, are not credentials.
fn read_bag(
    mut bag: Elements<'_>,
    passphrase: &Passphrase<'_>,
    contents: &mut Contents,
) -> Result<(), ContainerError> {
    let (kind, mut value) = (bag.oid()?, bag.explicit()?);
    match kind.as_str() {
        KEY_BAG | SHROUDED_KEY_BAG if contents.key.is_some() => {
            return Err(Unsupported("more than one private key".to_owned()));
        }
        KEY_BAG => contents.key = Some(key_pem(value.0).ok_or(Malformed)?),
        SHROUDED_KEY_BAG => contents.key = Some(decrypt_key(value.0, passphrase)?),
        CERTIFICATE_BAG => {
            let mut certificate = value.sequence()?;
            certificate.oid()?;
            let der = certificate.explicit()?.octets()?;
            contents.certificates.push(Certificate::from_der(der.as_bytes()).map_err(|_| Malformed)?);
        }
        _ => {}
    }
    Ok(())
}
