//! The names in a certificate: which are valid, and how each is encoded.

use std::net::IpAddr;

use crypto::certificate::{Certificate, NameAttribute, name_attributes};
use node_api::error::UserError;
use node_api::{CertificateKind, CertificateRequest};
use rcgen::string::{BmpString, Ia5String};
use rcgen::{DistinguishedName, DnType, DnValue, SanType};

/// The longest common name (RFC 5280, appendix A).
pub const NAME_LEN_MAX: usize = 64;
const ALTERNATIVE_NAMES_MAX: usize = 8;
/// Apple devices reject a server certificate that is valid for more than 825 days, and ours are backdated.
const GATEWAY_DAYS_MAX: u32 = 824;
const USER_DAYS_MAX: u32 = 3_650;
/// The `otherName` type of a user principal name.
const UPN: [u64; 10] = [1, 3, 6, 1, 4, 1, 311, 20, 2, 3];

/// Checks the names and the lifetime. A valid name is also safe as a file name.
pub fn check_request(request: &CertificateRequest) -> Result<(), UserError> {
    let is_gateway = request.kind == CertificateKind::Gateway;
    for name in std::iter::once(&request.name).chain(&request.alternative_names) {
        if !is_valid(name, is_gateway) {
            let example = if is_gateway { "vpn.example.org" } else { "alice, alice@example.org" };
            return Err(UserError::usage(format!("{name:?} cannot be a name in this certificate")).why(format!(
                "expected a name such as {example}, or an IP address, of at most {NAME_LEN_MAX} ASCII characters"
            )));
        }
    }
    if request.alternative_names.len() > ALTERNATIVE_NAMES_MAX {
        return Err(UserError::usage(format!(
            "a certificate has at most {ALTERNATIVE_NAMES_MAX} further names"
        )));
    }
    let (most, why) = match is_gateway {
        true => (GATEWAY_DAYS_MAX, "; Apple devices reject a gateway certificate that lasts longer"),
        false => (USER_DAYS_MAX, ""),
    };
    if !(1..=most).contains(&request.days) {
        return Err(UserError::usage(format!("the lifetime must be 1 to {most} days{why}")));
    }
    Ok(())
}

fn is_valid(name: &str, is_gateway: bool) -> bool {
    let is_dotted = |text: &str, others: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.split('.').all(|part| !part.is_empty() && part.chars().all(is_allowed))
    };
    let has_form = match name.split_once('@') {
        Some((user, domain)) => !is_gateway && is_dotted(user, "-_+") && is_dotted(domain, "-"),
        None => name.parse::<IpAddr>().is_ok() || is_dotted(name, if is_gateway { "-" } else { "-_" }),
    };
    has_form && name.len() <= NAME_LEN_MAX
}

/// Returns the subject alternative names of a valid request.
pub(super) fn alternative_names(request: &CertificateRequest) -> Result<Vec<SanType>, rcgen::Error> {
    let mut all = Vec::new();
    for name in std::iter::once(&request.name).chain(&request.alternative_names) {
        let text = Ia5String::try_from(name.as_str())?;
        let forms = match name.parse::<IpAddr>() {
            // Windows looks for the address that it dialled among the DNS names.
            Ok(ip) if request.kind == CertificateKind::Gateway => {
                vec![SanType::IpAddress(ip), SanType::DnsName(text)]
            }
            Ok(ip) => vec![SanType::IpAddress(ip)],
            // Windows takes its EAP-TLS identity from the principal name.
            Err(_) if name.contains('@') => {
                vec![SanType::Rfc822Name(text), SanType::OtherName((UPN.to_vec(), name.as_str().into()))]
            }
            Err(_) => vec![SanType::DnsName(text)],
        };
        for form in forms {
            if !all.contains(&form) {
                all.push(form);
            }
        }
    }
    Ok(all)
}

pub(super) fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

/// Returns a certificate's subject in the form of `rcgen`, or `None` if that cannot express it.
pub(super) fn subject_of(certificate: &Certificate) -> Option<DistinguishedName> {
    let mut subject = DistinguishedName::new();
    for NameAttribute { oid, tag, value } in name_attributes(&certificate.subject)? {
        let text = || std::str::from_utf8(&value).ok();
        let value = match tag {
            12 => DnValue::Utf8String(text()?.to_owned()),
            19 => DnValue::PrintableString(text()?.try_into().ok()?),
            20 => DnValue::TeletexString(text()?.try_into().ok()?),
            22 => DnValue::Ia5String(text()?.try_into().ok()?),
            30 => DnValue::BmpString(BmpString::from_utf16be(value.clone()).ok()?),
            _ => return None,
        };
        let kind = DnType::from_oid(&arcs(&oid)?);
        if subject.get(&kind).is_some() {
            return None;
        }
        subject.push(kind, value);
    }
    Some(subject)
}

/// Decodes the content of an object identifier (X.690, 8.19).
fn arcs(oid: &[u8]) -> Option<Vec<u64>> {
    let number = |bytes: &[u8]| bytes.iter().fold(0u64, |sum, byte| (sum << 7) | u64::from(byte & 0x7f));
    let mut numbers = oid.split_inclusive(|byte| byte & 0x80 == 0).map(number);
    let first = numbers.next()?;
    let top = (first / 40).min(2);
    Some([top, first - 40 * top].into_iter().chain(numbers).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_valid_by_kind() {
        for (name, as_user, as_gateway) in [
            ("alice", true, true),
            ("vpn.example.org", true, true),
            ("192.0.2.1", true, true),
            ("2001:db8::1", true, true),
            ("a.b+c@example.org", true, false),
            ("a_b", true, false),
            ("", false, false),
            ("../alice", false, false),
            ("-a", false, false),
            ("a..b", false, false),
            ("a@b@c", false, false),
            ("*.example.org", false, false),
            ("jörg", false, false),
            ("a\n", false, false),
            ("a".repeat(65).as_str(), false, false),
        ] {
            assert_eq!((is_valid(name, false), is_valid(name, true)), (as_user, as_gateway), "{name:?}");
        }
    }
}
