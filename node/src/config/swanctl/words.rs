//! Pure functions that translate `swanctl.conf` values to `gateway.toml` syntax.

use std::path::Path;

use base64::Engine as _;
use crypto::Secret;

use super::grammar::{Section, Value};
use crate::config::networks;

pub fn uses_certificate(side: &Section) -> bool {
    matches!(method(side.value("auth")), "pubkey" | "eap-tls")
}

/// Returns the authentication method without strength constraints, since weak algorithms are never accepted.
pub fn method(auth: Option<&Value>) -> &str {
    let text = auth.map_or("pubkey", |value| value.text.as_str());
    let first = text.split([':', ' ', ',']).next().unwrap_or(text);
    let of_keys = ["pubkey", "rsa", "ecdsa", "ed25519", "ike"];
    if of_keys.iter().any(|word| first.starts_with(word)) { "pubkey" } else { first }
}

/// Returns true for any of strongSwan's spellings of true.
pub fn is_yes(text: &str) -> bool {
    matches!(text.to_ascii_lowercase().as_str(), "yes" | "true" | "enabled" | "1")
}

/// Normalizes a distinguished name: `C=CH,O=x` and `/C=CH/O=x` become `C=CH, O=x`.
pub fn normalize_dn(text: &str) -> String {
    if !text.contains('=') {
        return text.to_owned();
    }
    let separator = if text.starts_with('/') { '/' } else { ',' };
    text.split(separator).map(str::trim).filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Translates a proposal list. strongSwan's `default` becomes `modern`.
pub fn suites(text: &str) -> String {
    let words: Vec<String> =
        list(text).iter().map(|word| quoted(if *word == "default" { "modern" } else { word })).collect();
    format!("[{}]", words.join(", "))
}

/// Appends the unit `s` to a bare number.
pub fn duration(text: &str) -> String {
    if text.bytes().all(|c| c.is_ascii_digit()) { format!("{text}s") } else { text.to_owned() }
}

/// Converts `10.3.0.0/24`, `10.3.0.7` or `10.3.0.1-10.3.0.9` to quoted networks.
pub fn prefixes(text: &str) -> Result<Vec<String>, (String, String)> {
    let (start, end) = match text.split_once('-') {
        Some((start, end)) => (networks::address(start.trim())?, networks::address(end.trim())?),
        None => {
            let (address, prefix) = text.split_once('/').unwrap_or((text, ""));
            let address = networks::address(address)?;
            let width = if address.is_ipv4() { 32 } else { 128 };
            let prefix = if prefix.is_empty() { width } else { prefix.parse().unwrap_or(u8::MAX) };
            if prefix > width {
                return Err((
                    format!("{text} is not a network"),
                    format!("the prefix length must be 0 to {width}"),
                ));
            }
            return Ok(vec![quoted(networks::masked(address, prefix).to_string())]);
        }
    };
    networks::cover(start, end).map(|networks| networks.iter().map(quoted).collect()).ok_or_else(|| {
        (
            format!("{text} is not a valid address range"),
            "write the lower address first, and use one address family".to_owned(),
        )
    })
}

pub fn decode_secret(text: &str) -> Option<Secret> {
    let decoded = if let Some(digits) = text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        let digits: Vec<u8> = digits
            .bytes()
            .map(|c| char::from(c).to_digit(16))
            .map(|digit| digit.and_then(|digit| u8::try_from(digit).ok()))
            .collect::<Option<_>>()?;
        // As in strongSwan, an odd number of digits implies a leading zero.
        digits.rchunks(2).rev().map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | digit)).collect()
    } else if let Some(text) = text.strip_prefix("0s").or(text.strip_prefix("0S")) {
        base64::engine::general_purpose::STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok()?
    } else {
        return Some(Secret::from_slice(text.as_bytes()));
    };
    Some(Secret::from(decoded))
}

/// Appends a line ending to a secret that ends in one, because reading a secret file strips one.
pub fn as_file(secret: Secret) -> Secret {
    match secret.as_bytes() {
        [.., b'\r' | b'\n'] => Secret::from([secret.as_bytes(), b"\r\n"].concat()),
        _ => secret,
    }
}

pub fn list(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

pub fn texts(text: &str) -> String {
    format!("[{}]", list(text).iter().map(quoted).collect::<Vec<_>>().join(", "))
}

/// Returns the file stem: `strongswanCert` for `x509ca/strongswanCert.pem`.
pub fn stem(file: &str) -> String {
    Path::new(file).file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

pub fn key(name: &str) -> String {
    let bare =
        !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_'));
    if bare { name.to_owned() } else { quoted(name) }
}

pub fn quoted(text: impl ToString) -> String {
    toml::Value::String(text.to_string()).to_string()
}
