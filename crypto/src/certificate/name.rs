//! Formats and compares distinguished names (RFC 5280, 4.1.2.4).

use std::fmt::Write as _;

use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer, X509Name};
use x509_parser::x509::AttributeTypeAndValue;

use crate::der::encode;
use crate::hash::sha256;

/// Short names of attribute types (RFC 4514, 3). Other types are shown as OIDs.
const SHORT_NAMES: [(&str, &str); 11] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "E"),
];

/// One attribute of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameAttribute {
    /// The content octets of its type's OID.
    pub oid: Vec<u8>,
    /// The ASN.1 tag number of its value.
    pub tag: u32,
    pub value: Vec<u8>,
}

/// The hash of a name without differences in string type, case and spacing (RFC 5280, 7.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NameId([u8; 32]);

impl NameId {
    /// A name or value that cannot be decoded equals only the same bytes.
    pub fn of(der: &[u8]) -> NameId {
        let Some(name) = read(der) else { return NameId(sha256(&[&[0], der])) };
        let canonical = |attribute: &AttributeTypeAndValue<'_>| {
            let (tag, bytes) = (attribute.attr_value().header.tag().0, attribute.as_slice());
            let value =
                folded(tag, bytes).map_or_else(|| encode(4, bytes), |text| encode(12, text.as_bytes()));
            [encode(6, attribute.attr_type().as_bytes()), value].concat()
        };
        let mut all = Vec::new();
        for rdn in name.iter_rdn() {
            let mut attributes: Vec<Vec<u8>> = rdn.iter().map(canonical).collect();
            attributes.sort();
            all.extend(encode(0x31, &attributes.concat()));
        }
        NameId(sha256(&[&all]))
    }
}

/// Returns the text of an attribute in lower case and with single spaces. `tag` is its string type.
pub(super) fn folded(tag: u32, value: &[u8]) -> Option<String> {
    let text = if tag == Tag::BmpString.0 {
        let units: Vec<u16> = value.as_chunks::<2>().0.iter().copied().map(u16::from_be_bytes).collect();
        String::from_utf16(&units).ok()?.to_lowercase()
    } else {
        std::str::from_utf8(value).ok().filter(|text| !text.contains('\0'))?.to_lowercase()
    };
    Some(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Returns the attributes of a name in encoded order, or `None` if `der` is not a name.
pub fn name_attributes(der: &[u8]) -> Option<Vec<NameAttribute>> {
    let owned = |attribute: &AttributeTypeAndValue<'_>| NameAttribute {
        oid: attribute.attr_type().as_bytes().to_vec(),
        tag: attribute.attr_value().header.tag().0,
        value: attribute.as_slice().to_vec(),
    };
    let name = read(der)?;
    let attributes = name.iter_attributes().map(owned).collect();
    Some(attributes)
}

/// Formats a name as `C=CH, O=Example, CN=alice`, in encoded order. Special characters are escaped, so that a value
/// cannot imitate another attribute. Returns `None` if `der` is not a name.
pub fn name_text(der: &[u8]) -> Option<String> {
    let mut text = String::new();
    for attribute in read(der)?.iter_attributes() {
        if !text.is_empty() {
            text.push_str(", ");
        }
        let oid = attribute.attr_type().to_id_string();
        let short = SHORT_NAMES.iter().find(|(known, _)| *known == oid).map(|(_, short)| *short);
        text.push_str(short.unwrap_or(&oid));
        text.push('=');
        match attribute.as_str() {
            Ok(value) => value.chars().for_each(|c| escape(c, &mut text)),
            Err(_) => {
                text.push('#');
                attribute.as_slice().iter().for_each(|octet| _ = write!(text, "{octet:02x}"));
            }
        }
    }
    Some(text)
}

/// Returns whether two names have the same attributes in the same order, ignoring string type and case (RFC 5280, 7.1).
pub fn same_name(one: &[u8], other: &[u8]) -> bool {
    let (Some(first), Some(second)) = (read(one), read(other)) else { return false };
    let value = |attribute: &AttributeTypeAndValue<'_>| {
        attribute.as_str().map_or_else(|_| attribute.as_slice().to_vec(), |text| text.to_lowercase().into())
    };
    let sizes = |name: &X509Name<'_>| name.iter_rdn().map(|rdn| rdn.iter().count()).collect::<Vec<_>>();
    sizes(&first) == sizes(&second)
        && first
            .iter_attributes()
            .zip(second.iter_attributes())
            .all(|(one, other)| one.attr_type() == other.attr_type() && value(one) == value(other))
}

fn read(der: &[u8]) -> Option<X509Name<'_>> {
    X509Name::from_der(der).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, name)| name)
}

fn escape(c: char, text: &mut String) {
    if matches!(c, ',' | '=' | '+' | '\\' | '#' | '*') {
        text.push('\\');
    }
    if c.is_control() { _ = write!(text, "\\{:02x}", u32::from(c)) } else { text.push(c) }
}
