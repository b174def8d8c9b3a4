//! Pure functions that translate `swanctl.conf` values to `gateway.toml` syntax.

use std::net::IpAddr;
use std::path::Path;
use std::sync::LazyLock;

use base64::Engine as _;
use crypto::Secret;

use super::grammar::{Section, Value};
use crate::diagnostic::InvalidValue;
use crate::networks;

/// The words that start a constraint on keys and signatures.
const KEY_TYPES: [&str; 5] = ["pubkey", "rsa", "ecdsa", "ed25519", "ed448"];

pub fn uses_certificate(side: &Section) -> bool {
    matches!(method(side.value("auth")).as_str(), "pubkey" | "eap-tls")
}

/// Returns the authentication method in lower case, without constraints.
pub fn method(auth: Option<&Value>) -> String {
    let text = auth.map_or("pubkey", |value| value.text.as_str()).to_ascii_lowercase();
    let first = text.split([':', ' ', ',']).next().unwrap_or_default();
    let is_key = first == "ike" || KEY_TYPES.iter().any(|word| first.starts_with(word));
    if is_key { "pubkey" } else { first }.to_owned()
}

/// Returns the constraints in an `auth` value, one per key type: `rsa-3072-sha384` and `ecdsa-256` for
/// `rsa-3072-sha384-ecdsa-256`. As in strongSwan, a key type alone constrains nothing.
pub fn constraints(auth: &str) -> Vec<String> {
    let auth = auth.to_ascii_lowercase();
    let words =
        if auth.starts_with("eap") { auth.split_once(':').map_or("", |(_, rest)| rest) } else { &auth };
    let mut all: Vec<String> = Vec::new();
    for word in words.split('-') {
        match all.last_mut() {
            Some(last) if !word.starts_with("ike:") && !KEY_TYPES.iter().any(|key| word.starts_with(key)) => {
                last.push('-');
                last.push_str(word);
            }
            _ => all.push(word.to_owned()),
        }
    }
    all.retain(|constraint| constraint.contains('-'));
    all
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

/// Parses an integer as C does: decimal, hexadecimal after `0x`, or octal after `0`.
fn integer(text: &str) -> Option<u64> {
    match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => u64::from_str_radix(text, if text.starts_with('0') { 8 } else { 10 }).ok(),
    }
}

/// Parses an integer with an optional unit letter in either case.
fn scaled(text: &str, units: &[(char, u64)]) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    integer(&text).or_else(|| {
        let (number, factor) =
            units.iter().find_map(|(unit, factor)| Some((text.strip_suffix(*unit)?, factor)))?;
        integer(number.trim_end())?.checked_mul(*factor)
    })
}

/// Parses `90`, `30 S` or `4h` into seconds. Also takes `1h30m`, which strongSwan does not.
pub fn seconds(text: &str) -> Result<u64, InvalidValue> {
    scaled(text, &[('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)])
        .or_else(|| crate::units::duration_ms(text).map(|ms| ms.div_ceil(1_000)))
        .ok_or_else(|| (format!("{text:?} is not a time"), "write a number and s, m, h or d: 30s".to_owned()))
}

/// Parses `1000000` or `500m` into bytes.
pub fn bytes(text: &str) -> Result<u64, InvalidValue> {
    scaled(text, &[('k', 1 << 10), ('m', 1 << 20), ('g', 1 << 30)])
        .ok_or_else(|| (format!("{text:?} is not a size"), "write a number and k, m or g: 500m".to_owned()))
}

/// Formats seconds in the largest unit that divides them.
pub fn duration(seconds: u64) -> String {
    let units = [(3_600, 'h'), (60, 'm')];
    let unit = units.into_iter().find(|(factor, _)| seconds > 0 && seconds.is_multiple_of(*factor));
    let (factor, unit) = unit.unwrap_or((1, 's'));
    format!("{}{unit}", seconds / factor)
}

/// Parses `address/prefix`, which may have host bits.
pub fn subnet(text: &str) -> Option<(IpAddr, u8)> {
    let (address, prefix) = text.split_once('/')?;
    let (address, prefix): (IpAddr, u8) = (address.trim().parse().ok()?, prefix.trim().parse().ok()?);
    (prefix <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, prefix))
}

/// Clears the host bits of a network and removes the spaces in a range. Other text is left to the compiler.
pub fn addresses(text: &str) -> String {
    match (subnet(text), text.split_once('-')) {
        (Some((address, prefix)), _) => networks::masked(address, prefix).to_string(),
        (_, Some((start, end))) => format!("{}-{}", start.trim(), end.trim()),
        _ => text.to_owned(),
    }
}

/// Translates a traffic selector: clears host bits, and replaces service names and ICMP types with port numbers.
pub fn selector(text: &str) -> String {
    let Some((network, ports)) = text.strip_suffix(']').and_then(|text| text.split_once('[')) else {
        return addresses(text);
    };
    let network = addresses(network.trim());
    let (protocol, ports) = ports.split_once('/').unwrap_or((ports, ""));
    let protocol = protocol.to_ascii_lowercase();
    let protocol = match networks::selector(&format!("::[{protocol}]")) {
        Ok(_) => protocol,
        Err(_) => integer(&protocol)
            .or_else(|| look_up(&PROTOCOLS, &protocol))
            .map_or(protocol.clone(), |n| n.to_string()),
    };
    let is_icmp = matches!(protocol.as_str(), "icmp" | "1" | "icmpv6" | "ipv6-icmp" | "58");
    // strongSwan reads a number below 256 as an ICMP type, which is the upper byte (RFC 7296, 3.13.1).
    let port = |text: &str| integer(text).map(|port| if is_icmp && port < 256 { port << 8 } else { port });
    let range = ports.split_once('-').and_then(|(start, end)| port(start).zip(port(end)));
    match (range, port(ports).or_else(|| look_up(&SERVICES, ports))) {
        (Some((start, end)), _) => format!("{network}[{protocol}/{start}-{end}]"),
        (_, Some(port)) => format!("{network}[{protocol}/{port}]"),
        _ if ports.is_empty() => format!("{network}[{protocol}]"),
        _ => format!("{network}[{protocol}/{ports}]"),
    }
}

/// The system's names, followed by common ones for hosts that lack the file, such as containers.
static SERVICES: LazyLock<String> = LazyLock::new(|| {
    std::fs::read_to_string("/etc/services").unwrap_or_default()
        + "\nftp 21\nssh 22\ntelnet 23\nsmtp 25\ndomain 53\nbootps 67\nbootpc 68\nhttp 80 www\nntp 123\nsnmp 161\n\
           bgp 179\nldap 389\nhttps 443\nisakmp 500\nldaps 636\nimaps 993\nl2tp 1701 l2f"
});
static PROTOCOLS: LazyLock<String> = LazyLock::new(|| {
    std::fs::read_to_string("/etc/protocols").unwrap_or_default()
        + "\nigmp 2\nipencap 4\nah 51\nospf 89\nvrrp 112"
});

/// Finds a name or alias in the format of services(5) or protocols(5).
fn look_up(table: &str, name: &str) -> Option<u64> {
    table.lines().filter(|line| !name.is_empty() && line.contains(name)).find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let (first, number) = (words.next()?, words.next()?);
        (first == name || words.any(|alias| alias == name)).then(|| number.split('/').next()?.parse().ok())?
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

pub fn list(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

/// Returns the file stem: `strongswanCert` for `x509ca/strongswanCert.pem`.
pub fn stem(file: &str) -> String {
    Path::new(file).file_stem().unwrap_or_default().to_string_lossy().into_owned()
}
