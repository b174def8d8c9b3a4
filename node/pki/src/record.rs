//! Converts the record of a certificate between its replicated form and its JSON form.

use std::time::{Duration, UNIX_EPOCH};

use node_api::{CertificateKind, CertificateRecord, CertificateRequest};
use raft_state::IssuedCertificate;

use super::check_request;

/// The last second that RFC 3339 can express.
const TIME_MAX_S: u64 = 253_402_300_799;
/// RFC 5280, 4.1.2.2.
const SERIAL_LEN_MAX: usize = 20;

pub fn to_json(record: &IssuedCertificate) -> CertificateRecord {
    CertificateRecord {
        name: record.name.clone(),
        kind: kind(record),
        serial: hex::encode(&record.serial),
        issuer: hex::encode(record.issuer),
        alternative_names: record.alternative_names.clone(),
        issued_at: format_time(record.issued_at),
        expires_at: format_time(record.expires_at),
        revoked_at: record.revoked_at.map(format_time),
    }
}

/// Validates and converts a record. The error names the invalid field.
pub fn from_json(record: &CertificateRecord) -> Result<IssuedCertificate, String> {
    let invalid = |field: &str| format!("the record of {:?} has an invalid {field}", record.name);
    let time = |text: &str, field: &str| {
        let since = humantime::parse_rfc3339(text).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        since.map(|since| since.as_secs()).ok_or_else(|| invalid(field))
    };
    let is_serial =
        |bytes: &Vec<u8>| bytes.len() <= SERIAL_LEN_MAX && bytes.first().is_some_and(|first| *first != 0);
    let issuer = hex::decode(&record.issuer).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    let converted = IssuedCertificate {
        issuer: issuer.ok_or_else(|| invalid("issuer"))?,
        serial: hex::decode(&record.serial).ok().filter(is_serial).ok_or_else(|| invalid("serial"))?,
        name: record.name.clone(),
        alternative_names: record.alternative_names.clone(),
        is_gateway: record.kind == CertificateKind::Gateway,
        issued_at: time(&record.issued_at, "issued_at")?,
        expires_at: time(&record.expires_at, "expires_at")?,
        revoked_at: record.revoked_at.as_deref().map(|text| time(text, "revoked_at")).transpose()?,
    };
    check_request(&renewal(&converted)).map_err(|_| invalid("name"))?;
    Ok(converted)
}

/// Returns the name for the record of a certificate with which `peer_id` has logged in: the identity, or its common name. If
/// that is not a valid name, the end of `serial` keeps different holders apart.
pub fn name_of_peer(peer_id: &str, serial: &[u8]) -> String {
    const WORDS_LEN_MAX: usize = 40;
    let attributes = peer_id.replace("\\, ", " ");
    let common_names = Vec::from_iter(attributes.split(", ").filter_map(|it| it.strip_prefix("CN=")));
    let common_name = if common_names.is_empty() { peer_id.to_owned() } else { common_names.join(" ") };
    if check_request(&crate::request(&common_name, CertificateKind::User)).is_ok() {
        return common_name;
    }
    let words = common_name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    let words: String = words.flat_map(|it| it.chars().chain(['-'])).take(WORDS_LEN_MAX).collect();
    words + &hex::encode(&serial[serial.len().saturating_sub(4)..])
}

/// Returns the request for a successor with the same names and the default lifetime.
pub fn renewal(record: &IssuedCertificate) -> CertificateRequest {
    let alternative_names = record.alternative_names.clone();
    CertificateRequest { alternative_names, ..crate::request(&record.name, kind(record)) }
}

/// Returns the time of issue for a new certificate of `name`: `now_s`, but after all its others, which orders them.
pub fn issue_time<'a>(records: impl Iterator<Item = &'a IssuedCertificate>, name: &str, now_s: u64) -> u64 {
    // A postdated record must not delay the new certificate's validity.
    let earlier = records.filter(|it| it.name.eq_ignore_ascii_case(name) && !is_postdated(it, now_s));
    earlier.map(|it| it.issued_at + 1).fold(now_s, u64::max)
}

/// Returns whether a record is from so far in the future that a clock was wrong.
pub fn is_postdated(record: &IssuedCertificate, now_s: u64) -> bool {
    const AHEAD_MAX_S: u64 = 600;
    record.issued_at >= now_s + AHEAD_MAX_S
}

fn kind(record: &IssuedCertificate) -> CertificateKind {
    if record.is_gateway { CertificateKind::Gateway } else { CertificateKind::User }
}

/// Formats Unix seconds as RFC 3339.
pub fn format_time(seconds: impl TryInto<u64>) -> String {
    let seconds = seconds.try_into().unwrap_or(0).min(TIME_MAX_S);
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_identity_gives_a_valid_name() {
        for (peer_id, expected) in [
            ("anna@example.org", "anna@example.org"),
            ("CN=ben, O=Example", "ben"),
            ("CN=Miller\\, Carl", "Miller-Carl-02030405"),
            ("DC=example, CN=Users, CN=Anna Smith", "Users-Anna-Smith-02030405"),
            ("CN=\u{674e}", "02030405"),
        ] {
            assert_eq!(name_of_peer(peer_id, &[1, 2, 3, 4, 5]), expected);
        }
    }
}
