//! Formats SA keys as lines of Wireshark's `ikev2_decryption_table` and `esp_sa`.
//!
//! Only the keys that protect packets are exported. SK_d, from which later keys are derived, and SK_p are not. A cipher
//! that Wireshark 4.0 does not know would make it reject the table, so such a line is a comment. An integrity algorithm
//! that it does not know is named by the length of its ICV, which is then not checked.

use crypto::Secret;
use crypto::cipher::{Cipher, Integ, Protection};
use ipsec::record::{ChildRecord, IkeKeys};
use ipsec::types::{ChildSpi, Spi};
use node_api::capture::{KeyRow, KeyTable};

pub(super) fn ike((spi_i, spi_r): (Spi, Spi), protection: Protection, keys: &IkeKeys) -> KeyRow {
    let integrity = protection.integ().map_or(Some("NONE [RFC4306]"), |integ| Some(integ_names(integ)?.0));
    let [ei, er] = [&keys.ei, &keys.er].map(|key| hex::encode(key.as_bytes()));
    // Wireshark refuses a key for an ICV that it does not check.
    let [ai, ar] =
        [&keys.ai, &keys.ar].map(|key| integrity.map(|_| hex::encode(key.as_bytes())).unwrap_or_default());
    let integrity = integrity.unwrap_or("ANY 96-bits of Authentication [No Checking]");
    row(KeyTable::Ike, protection.cipher(), cipher_names(protection.cipher()).0, |cipher| {
        format!(r#"{spi_i},{spi_r},{ei},{er},"{cipher}",{ai},{ar},"{integrity}""#)
    })
}

/// Returns a line for each direction. The lines match any address, because a peer can move.
pub(super) fn esp(child: &ChildRecord, is_ipv4: bool) -> [KeyRow; 2] {
    let protection = child.suite.protection;
    let integrity = match protection.integ() {
        None => "NULL",
        Some(integ) => integ_names(integ).map_or("ANY 96 bit authentication [no checking]", |names| names.1),
    };
    let family = if is_ipv4 { "IPv4" } else { "IPv6" };
    let prefixed = |key: &Secret| {
        if key.is_empty() { String::new() } else { format!("0x{}", hex::encode(key.as_bytes())) }
    };
    let direction = |spi: ChildSpi, encr: &Secret, integ: &Secret| {
        let (encr, integ) = (prefixed(encr), prefixed(integ));
        row(KeyTable::Esp, protection.cipher(), cipher_names(protection.cipher()).1, |cipher| {
            format!(r#""{family}","*","*","0x{spi}","{cipher}","{encr}","{integrity}","{integ}""#)
        })
    };
    let keys = &child.keys;
    [
        direction(child.spi_in, &keys.encr_in, &keys.integ_in),
        direction(child.spi_out, &keys.encr_out, &keys.integ_out),
    ]
}

/// `name` is Wireshark's name of the cipher, and `line` formats the line with a name.
fn row(table: KeyTable, cipher: Cipher, name: Option<&str>, line: impl Fn(&str) -> String) -> KeyRow {
    match name {
        Some(name) => KeyRow { table, line: line(name), unsupported: None },
        None => KeyRow {
            table,
            line: format!("#{}", line(cipher.name())),
            unsupported: Some(cipher.name().to_owned()),
        },
    }
}

/// Returns Wireshark's names for IKE and for ESP.
fn cipher_names(cipher: Cipher) -> (Option<&'static str>, Option<&'static str>) {
    let (gcm, cbc, ctr) =
        (Some("AES-GCM with 16 octet ICV [RFC4106]"), Some("AES-CBC [RFC3602]"), Some("AES-CTR [RFC3686]"));
    let (ike, esp) = match cipher {
        Cipher::AesGcm128 => ("AES-GCM-128 with 16 octet ICV [RFC5282]", gcm),
        Cipher::AesGcm192 => ("AES-GCM-192 with 16 octet ICV [RFC5282]", gcm),
        Cipher::AesGcm256 => ("AES-GCM-256 with 16 octet ICV [RFC5282]", gcm),
        Cipher::AesCbc128 => ("AES-CBC-128 [RFC3602]", cbc),
        Cipher::AesCbc192 => ("AES-CBC-192 [RFC3602]", cbc),
        Cipher::AesCbc256 => ("AES-CBC-256 [RFC3602]", cbc),
        Cipher::AesCtr128 => ("AES-CTR-128 [RFC5930]", ctr),
        Cipher::AesCtr192 => ("AES-CTR-192 [RFC5930]", ctr),
        Cipher::AesCtr256 => ("AES-CTR-256 [RFC5930]", ctr),
        Cipher::AesCcm128Icv8 => ("AES-CCM-128 with 8 octet ICV [RFC5282]", None),
        Cipher::AesCcm128Icv12 => ("AES-CCM-128 with 12 octet ICV [RFC5282]", None),
        Cipher::AesCcm128Icv16 => ("AES-CCM-128 with 16 octet ICV [RFC5282]", None),
        Cipher::AesCcm192Icv8 => ("AES-CCM-192 with 8 octet ICV [RFC5282]", None),
        Cipher::AesCcm192Icv12 => ("AES-CCM-192 with 12 octet ICV [RFC5282]", None),
        Cipher::AesCcm192Icv16 => ("AES-CCM-192 with 16 octet ICV [RFC5282]", None),
        Cipher::AesCcm256Icv8 => ("AES-CCM-256 with 8 octet ICV [RFC5282]", None),
        Cipher::AesCcm256Icv12 => ("AES-CCM-256 with 12 octet ICV [RFC5282]", None),
        Cipher::AesCcm256Icv16 => ("AES-CCM-256 with 16 octet ICV [RFC5282]", None),
        Cipher::ChaCha20Poly1305 => return (None, None),
    };
    (Some(ike), esp)
}

/// Returns Wireshark's names for IKE and for ESP.
fn integ_names(integ: Integ) -> Option<(&'static str, &'static str)> {
    match integ {
        Integ::HmacSha1_96 => Some(("HMAC_SHA1_96 [RFC2404]", "HMAC-SHA-1-96 [RFC2404]")),
        Integ::HmacSha256_128 => Some(("HMAC_SHA2_256_128 [RFC4868]", "HMAC-SHA-256-128 [RFC4868]")),
        Integ::HmacSha384_192 => Some(("HMAC_SHA2_384_192 [RFC4868]", "HMAC-SHA-384-192 [RFC4868]")),
        Integ::HmacSha512_256 => Some(("HMAC_SHA2_512_256 [RFC4868]", "HMAC-SHA-512-256 [RFC4868]")),
        Integ::AesXcbc96 | Integ::AesCmac96 => None,
    }
}
