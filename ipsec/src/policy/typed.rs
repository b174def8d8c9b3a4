//! Identity patterns in strongSwan's syntax, in which the form of the text fixes the type, and how well they match.
//!
//! ```text
//!   gw.example.org   *.example.org   @10.0.0.1      host names         192.0.2.1   2001:db8::1      addresses
//!   anna@example.org   *@example.org   @@anna       email addresses    192.0.2.0/24   10.0.0.1-10.0.0.9
//!   C=DE, O=Example, CN=*                           subjects           @#0a1b   keyid:branch        key IDs
//! ```

use std::net::IpAddr;

use super::{IdKind, Identity, Network, dn};

/// How well a pattern matches an identity; higher is better. Each wildcard costs one step.
pub(crate) type Rank = u8;
pub(crate) const RANK_EXACT: Rank = 20;
pub(super) const RANK_ANY: Rank = 1;
const RANK_WILDCARD: Rank = RANK_EXACT - 1;
/// The rank of a whole address family, and of a name with very many wildcards.
const RANK_WIDEST: Rank = RANK_ANY + 1;

/// Prefixes that force a type. The rest of the text is the identity's data: as it is, or `#` and hexadecimal digits.
const PREFIXES: [(&str, IdKind); 9] = [
    ("ipv4", IdKind::Ipv4),
    ("ipv6", IdKind::Ipv6),
    ("rfc822", IdKind::Rfc822),
    ("email", IdKind::Rfc822),
    ("userfqdn", IdKind::Rfc822),
    ("fqdn", IdKind::Fqdn),
    ("dns", IdKind::Fqdn),
    ("asn1dn", IdKind::Dn),
    ("keyid", IdKind::KeyId),
];

/// Prefixes of types that pontoon does not accept in IDi.
const UNSUPPORTED: [&str; 7] = ["ipv4net", "ipv6net", "ipv4range", "ipv6range", "asn1gn", "xmppaddr", "uri"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Typed {
    Any,
    /// An identity, in which a name may start with `*` and the values of a subject may be `*`.
    Identity(Identity),
    /// The first and the last of several addresses.
    Range(Identity, Identity),
}

impl Typed {
    /// Parses a pattern. The error says why no peer could match it.
    pub fn parse(text: &str) -> Result<Typed, &'static str> {
        Ok(match explicit(text)? {
            Some(identity) => Typed::Identity(identity),
            None if text == "*" => Typed::Any,
            None => range(text).unwrap_or_else(|| Typed::Identity(implicit(text))),
        })
    }

    /// Returns the only identity that matches.
    pub fn into_exact(self) -> Option<Identity> {
        let Typed::Identity(id) = self else { return None };
        let has_wildcard = match id.kind {
            IdKind::Fqdn | IdKind::Rfc822 => id.data.starts_with(b"*"),
            IdKind::Dn => dn::values(&id.data).iter().any(|value| dn::is_wildcard(value)),
            IdKind::Ipv4 | IdKind::Ipv6 | IdKind::KeyId => false,
        };
        (!has_wildcard).then_some(id)
    }

    /// Returns how well `id` matches. `ignore_case` applies to subjects; names never depend on ASCII case.
    pub fn rank(&self, id: &Identity, ignore_case: bool) -> Option<Rank> {
        match self {
            Typed::Any => Some(RANK_ANY),
            Typed::Range(first, last) => {
                let is_family =
                    first.data.iter().all(|&it| it == 0) && last.data.iter().all(|&it| it == 0xff);
                (first..=last).contains(&id).then_some(if is_family { RANK_WIDEST } else { RANK_WILDCARD })
            }
            Typed::Identity(pattern) if pattern.kind != id.kind => None,
            Typed::Identity(Identity { kind: IdKind::Fqdn | IdKind::Rfc822, data }) => {
                if data.eq_ignore_ascii_case(&id.data) {
                    return Some(RANK_EXACT);
                }
                let suffix = data.strip_prefix(b"*").filter(|suffix| suffix.len() < id.data.len())?;
                let fits = id.data[id.data.len() - suffix.len()..].eq_ignore_ascii_case(suffix);
                fits.then_some(if suffix.is_empty() { RANK_ANY } else { RANK_WILDCARD })
            }
            Typed::Identity(Identity { kind: IdKind::Dn, data }) => {
                let wildcards = Rank::try_from(dn::wildcards(data, &id.data, ignore_case)?);
                Some(RANK_EXACT.saturating_sub(wildcards.unwrap_or(Rank::MAX)).max(RANK_WIDEST))
            }
            Typed::Identity(pattern) => (pattern == id).then_some(RANK_EXACT),
        }
    }
}

/// Parses a text that names its type. Returns `None` for any other text.
pub(super) fn explicit(text: &str) -> Result<Option<Identity>, &'static str> {
    let (kind, rest) = match (text.strip_prefix('@'), text.split_once(':')) {
        (Some(rest), _) if rest.starts_with('#') => (IdKind::KeyId, rest),
        (Some(rest), _) if rest.starts_with('@') => (IdKind::Rfc822, &rest[1..]),
        (Some(rest), _) => (IdKind::Fqdn, rest),
        (None, Some((prefix, rest))) => {
            let number = prefix.strip_prefix('{').and_then(|it| it.strip_suffix('}'));
            let is_named = |(name, kind): &&(&str, IdKind)| {
                name.eq_ignore_ascii_case(prefix)
                    || number.is_some_and(|it| it.parse::<u8>() == Ok(*kind as u8))
            };
            match PREFIXES.iter().find(is_named) {
                Some(_) if rest.starts_with('^') && rest.ends_with('$') => {
                    return Err("regular expressions are not supported");
                }
                Some((_, kind)) => (*kind, rest),
                None if number.is_some() || UNSUPPORTED.iter().any(|it| it.eq_ignore_ascii_case(prefix)) => {
                    return Err("this identity type is not supported");
                }
                None => return Ok(None),
            }
        }
        (None, None) => return Ok(None),
    };
    let data = match rest.strip_prefix('#') {
        Some(digits) => from_hex(digits).ok_or("expected hexadecimal digits after #")?,
        None => rest.as_bytes().to_vec(),
    };
    let fits = match kind {
        IdKind::Ipv4 => data.len() == 4,
        IdKind::Ipv6 => data.len() == 16,
        IdKind::Dn => !dn::values(&data).is_empty(),
        IdKind::Fqdn | IdKind::Rfc822 | IdKind::KeyId => !data.is_empty(),
    };
    fits.then_some(Some(Identity { kind, data })).ok_or("the text after the prefix is not data of that type")
}

/// Infers the type of a text from its characters. A malformed subject or IPv6 address is a key ID.
pub(super) fn implicit(text: &str) -> Identity {
    let key_id = || Identity { kind: IdKind::KeyId, data: text.as_bytes().to_vec() };
    if text.contains('=') {
        return dn::encode(text).map_or_else(key_id, |data| Identity { kind: IdKind::Dn, data });
    }
    let id = Identity::parse(text);
    if id.kind == IdKind::Fqdn && text.contains(':') { key_id() } else { id }
}

/// Parses a network, whose host bits are ignored, or an address range.
fn range(text: &str) -> Option<Typed> {
    let (first, last): (IpAddr, IpAddr) = match text.split_once('/') {
        Some((address, prefix)) => {
            let network = Network::containing(address.parse().ok()?, prefix.parse().ok()?)?;
            (network.first(), network.last())
        }
        None => {
            let (first, last) = text.split_once('-')?;
            (first.parse().ok()?, last.parse().ok()?)
        }
    };
    if first == last {
        return Some(Typed::Identity(first.into()));
    }
    (first.is_ipv4() == last.is_ipv4() && first < last).then(|| Typed::Range(first.into(), last.into()))
}

/// Decodes hexadecimal digits, which may have the prefix `0x`, colons between them, and an odd count.
fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix("0x").unwrap_or(text).chars().filter(|&c| c != ':');
    let digits: Vec<u8> = digits.map(|c| u8::try_from(c.to_digit(16)?).ok()).collect::<Option<_>>()?;
    Some(
        digits
            .rchunks(2)
            .rev()
            .map(|pair| pair.iter().fold(0u8, |octet, digit| (octet << 4) | digit))
            .collect(),
    )
}
