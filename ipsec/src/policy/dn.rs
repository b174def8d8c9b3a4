//! Distinguished names as configuration files write them: encodes their text, and compares them attribute by attribute.
//!
//! ```text
//!   C=DE, O=Example, CN=anna        C = DE, O = Example, CN = *        /C=DE/O=Example, Inc./CN=anna
//! ```

use crypto::certificate::{NameAttribute, name_attributes};
use crypto::der;

const OID: u8 = 0x06;
const UTF8_STRING: u8 = 0x0c;
const PRINTABLE_STRING: u8 = 0x13;
const IA5_STRING: u8 = 0x16;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;

const EMAIL: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x09\x01";
const UNSTRUCTURED_NAME: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x09\x02";

/// The spellings of each attribute type, and its encoded OID (RFC 4519, RFC 2985).
const ATTRIBUTES: [(&[&str], &[u8]); 28] = [
    (&["CN"], b"\x55\x04\x03"),
    (&["SN"], b"\x55\x04\x04"),
    (&["serialNumber"], b"\x55\x04\x05"),
    (&["C"], b"\x55\x04\x06"),
    (&["L"], b"\x55\x04\x07"),
    (&["ST"], b"\x55\x04\x08"),
    (&["STREET"], b"\x55\x04\x09"),
    (&["O"], b"\x55\x04\x0a"),
    (&["OU"], b"\x55\x04\x0b"),
    (&["T"], b"\x55\x04\x0c"),
    (&["D"], b"\x55\x04\x0d"),
    (&["postalAddress"], b"\x55\x04\x10"),
    (&["postalCode"], b"\x55\x04\x11"),
    (&["N"], b"\x55\x04\x29"),
    (&["G"], b"\x55\x04\x2a"),
    (&["I"], b"\x55\x04\x2b"),
    (&["ID"], b"\x55\x04\x2d"),
    (&["dnQualifier"], b"\x55\x04\x2e"),
    (&["dmdName"], b"\x55\x04\x36"),
    (&["pseudonym"], b"\x55\x04\x41"),
    (&["organizationIdentifier"], b"\x55\x04\x61"),
    (&["UID"], b"\x09\x92\x26\x89\x93\xf2\x2c\x64\x01\x01"),
    (&["DC"], b"\x09\x92\x26\x89\x93\xf2\x2c\x64\x01\x19"),
    (&["E", "Email", "emailAddress"], EMAIL),
    (&["UN", "unstructuredName"], UNSTRUCTURED_NAME),
    (&["UA", "unstructuredAddress"], b"\x2a\x86\x48\x86\xf7\x0d\x01\x09\x08"),
    (&["EN", "employeeNumber"], b"\x60\x86\x48\x01\x86\xf8\x42\x03\x01\x03"),
    (&["ND"], b"\x02\x82\x06\x01\x0a\x07\x14"),
];

/// Encodes a name of less than 64 KiB in DER. Returns `None` unless every part is a known attribute type with a value.
pub(super) fn encode(text: &str) -> Option<Vec<u8>> {
    let text = text.trim_matches(' ');
    let (separator, text) = text.strip_prefix('/').map_or((',', text), |rest| ('/', rest));
    let mut parts = Vec::new();
    for part in text.split_terminator(separator) {
        let (name, value) = part.split_once('=')?;
        let (name, value) = (name.trim_matches(' '), value.trim_matches(' '));
        let is_named = |spellings: &[&str]| spellings.iter().any(|it| it.eq_ignore_ascii_case(name));
        let &(_, oid) = ATTRIBUTES.iter().find(|(spellings, _)| is_named(spellings))?;
        let is_printable = value.bytes().all(|c| c.is_ascii_alphanumeric() || b" '()+,-./:=?".contains(&c));
        let tag = match is_printable {
            _ if oid == EMAIL || oid == UNSTRUCTURED_NAME => IA5_STRING,
            true => PRINTABLE_STRING,
            false => UTF8_STRING,
        };
        let attribute = der::concat(SEQUENCE, &[&der::encode(OID, oid), &der::encode(tag, value.as_bytes())]);
        parts.extend(der::encode(SET, &attribute));
    }
    (parts.len() <= usize::from(u16::MAX)).then(|| der::encode(SEQUENCE, &parts))
}

/// Returns the number of wildcards that `pattern` needs to match `name`, or `None` if it does not match. A value of `*`
/// stands for the value of exactly one attribute.
///
/// Unless `ignore_case` is set, case is ignored only between two PrintableStrings and between two email addresses.
pub(super) fn wildcards(pattern: &[u8], name: &[u8], ignore_case: bool) -> Option<usize> {
    let (pattern, name) = (name_attributes(pattern)?, name_attributes(name)?);
    let fits = |(wanted, given): (&NameAttribute, &NameAttribute)| {
        let both = |tag: u8| wanted.tag == u32::from(tag) && given.tag == wanted.tag;
        let caseless = ignore_case || both(PRINTABLE_STRING) || both(IA5_STRING) && wanted.oid == EMAIL;
        let is_equal =
            wanted.value == given.value || caseless && wanted.value.eq_ignore_ascii_case(&given.value);
        wanted.oid == given.oid && (is_equal || is_wildcard(&wanted.value))
    };
    (pattern.len() == name.len() && pattern.iter().zip(&name).all(fits))
        .then(|| pattern.iter().filter(|attribute| is_wildcard(&attribute.value)).count())
}

/// Returns the values of a name's attributes; none if it is malformed.
pub(super) fn values(name: &[u8]) -> Vec<Vec<u8>> {
    name_attributes(name).into_iter().flatten().map(|attribute| attribute.value).collect()
}

pub(super) fn is_wildcard(value: &[u8]) -> bool {
    value == b"*"
}
