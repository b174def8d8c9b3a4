//! Checks the names of a certificate against the name constraints of a CA (RFC 5280, 4.2.1.10).
//!
//! A constraint applies to the names of its own form. If the two cannot be compared, the name counts as outside a
//! permitted subtree and inside an excluded one. Constraints that cannot be decoded permit nothing.

use x509_parser::asn1_rs::Tag;

use super::der::{element, explicit, general_name};
use super::name::folded;
use super::{AlternativeName, Certificate, NameAttribute, name_attributes};

// The tags of the forms of `GeneralName` that can be compared.
const EMAIL: u32 = 1;
const DNS: u32 = 2;
const DIRECTORY: u32 = 4;
const IP: u32 = 7;

/// The encoded type of the attribute `emailAddress`.
const EMAIL_ATTRIBUTE: [u8; 9] = [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x01];
/// The most bytes in all pairs of a name and a constraint, for one certificate and one CA. Each comparison decodes both.
const COMPARED_LEN_MAX: usize = 1 << 20;

/// The form and the content of a `GeneralName`.
type Name<'a> = (u32, &'a [u8]);

/// Returns whether `ca` may certify all names of `certificate`.
pub(super) fn permits(ca: &Certificate, certificate: &Certificate) -> bool {
    ca.restrictions.name_constraints.as_deref().is_none_or(|der| check(der, certificate).is_some())
}

fn check(mut constraints: &[u8], certificate: &Certificate) -> Option<()> {
    let (encoded, mut lists) = element(&mut constraints, Tag::Sequence)?;
    let permitted = subtrees(explicit(&mut lists, 0).unwrap_or_default())?;
    let excluded = subtrees(explicit(&mut lists, 1).unwrap_or_default())?;
    let subject = name_attributes(&certificate.subject)?;
    let names = names(certificate, &subject)?;
    let count = permitted.len() + excluded.len();
    let compared_len: usize = names.iter().map(|name| name.1.len() * count + encoded.len()).sum();
    if !lists.is_empty() || compared_len > COMPARED_LEN_MAX {
        return None;
    }
    for (form, name) in names {
        let compared = |bases: &[Name<'_>]| -> Vec<Option<bool>> {
            bases.iter().filter(|base| base.0 == form).map(|base| is_within(form, name, base.1)).collect()
        };
        let within = compared(&permitted);
        let is_permitted = within.is_empty() || within.contains(&Some(true));
        if !is_permitted || compared(&excluded).iter().any(|it| *it != Some(false)) {
            return None;
        }
    }
    Some(())
}

fn names<'a>(certificate: &'a Certificate, subject: &'a [NameAttribute]) -> Option<Vec<Name<'a>>> {
    let mut all = Vec::new();
    if !subject.is_empty() {
        all.push((DIRECTORY, certificate.subject.as_slice()));
    }
    if let Some(mut der) = certificate.restrictions.alternative_names.as_deref() {
        let mut rest = element(&mut der, Tag::Sequence)?.1;
        while !rest.is_empty() {
            all.push(general_name(&mut rest)?);
        }
    } else {
        let addresses = subject.iter().filter(|it| it.oid == EMAIL_ATTRIBUTE);
        all.extend(addresses.map(|it| (EMAIL, it.value.as_slice())));
    }
    // A user principal name authenticates the same identity as an email address.
    for name in &certificate.names {
        if let AlternativeName::Principal(name) = name {
            all.push((EMAIL, name.as_bytes()));
        }
    }
    Some(all)
}

/// Reads the bases of `GeneralSubtrees`, which must have no minimum and no maximum.
fn subtrees(mut rest: &[u8]) -> Option<Vec<Name<'_>>> {
    let mut all = Vec::new();
    while !rest.is_empty() {
        let mut subtree = element(&mut rest, Tag::Sequence)?.1;
        all.push(general_name(&mut subtree)?);
        subtree.is_empty().then_some(())?;
    }
    Some(all)
}

/// Returns whether `name` is in the subtree of `base`, or `None` if they cannot be compared.
fn is_within(form: u32, name: &[u8], base: &[u8]) -> Option<bool> {
    match form {
        DNS => {
            let (name, base) = (text(name)?, text(base)?);
            Some(is_in_domain(&name, &base)? || name.ends_with(&format!(".{base}")))
        }
        EMAIL => {
            let (name, base) = (text(name)?, text(base)?);
            let host = name.split_once('@')?.1;
            match base.split_once('@') {
                // As in OpenSSL, `@example.org` stands for all addresses at that host.
                Some((local, domain)) => {
                    Some(is_in_domain(host, domain)? && (local.is_empty() || name == base))
                }
                None => is_in_domain(host, &base),
            }
        }
        IP if matches!((name.len(), base.len()), (4 | 16, 8 | 32)) => {
            let (network, mask) = base.split_at(base.len() / 2);
            let fits = |at: usize| (name[at] ^ network[at]) & mask[at] == 0;
            Some(name.len() == network.len() && (0..name.len()).all(fits))
        }
        DIRECTORY => Some(attributes(name)?.starts_with(&attributes(base)?)),
        _ => None,
    }
}

/// Returns whether `host` equals `base`, or lies below a `base` that starts with a dot. An empty base has all hosts.
fn is_in_domain(host: &str, base: &str) -> Option<bool> {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_*".contains(&c))
    };
    let is_within = base.is_empty() || host == base || base.starts_with('.') && host.ends_with(base);
    let is_domain = !base.contains('*') && base.strip_prefix('.').unwrap_or(base).split('.').all(is_label);
    (host.split('.').all(is_label) && (base.is_empty() || is_domain)).then_some(is_within)
}

/// Identities are compared without regard to case, also in the local part of an email address.
fn text(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_lowercase)
}

/// Returns the types and values of a distinguished name, without differences in case and spacing (RFC 5280, 7.1).
fn attributes(der: &[u8]) -> Option<Vec<(Vec<u8>, String)>> {
    name_attributes(der)?.into_iter().map(|it| Some((it.oid, folded(it.tag, &it.value)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_compared_by_their_form() {
        for (form, name, base, expected) in [
            (DNS, "Example.org", "example.org", Some(true)),
            (DNS, "a.b.example.org", "example.org", Some(true)),
            (DNS, "badexample.org", "example.org", Some(false)),
            (DNS, "example.org", ".example.org", Some(false)),
            (DNS, "a.example.org", ".example.org", Some(true)),
            (DNS, "example.org", "", Some(true)),
            (DNS, "example.org.", "example.org", None),
            (DNS, "boss@corp.org\0.example.org", "example.org", None),
            (DNS, "a.example.org", "*.example.org", None),
            (DNS, "a.example.org", "example.org ", None),
            (EMAIL, "anna@example.org", "@example.org", Some(true)),
            (EMAIL, "anna@a.example.org", "@example.org", Some(false)),
            (EMAIL, "anna@Example.org", "example.org", Some(true)),
            (EMAIL, "anna@a.example.org", "example.org", Some(false)),
            (EMAIL, "anna@a.example.org", ".example.org", Some(true)),
            (EMAIL, "Anna@example.org", "anna@example.org", Some(true)),
            (EMAIL, "hanna@example.org", "anna@example.org", Some(false)),
            (EMAIL, "boss@corp.org@example.org", "example.org", None),
            (EMAIL, "example.org", "example.org", None),
            (IP, "four", "odd", None),
            (6, "https://example.org", "example.org", None),
        ] {
            assert_eq!(is_within(form, name.as_bytes(), base.as_bytes()), expected, "{name} in {base}");
        }
    }
}
