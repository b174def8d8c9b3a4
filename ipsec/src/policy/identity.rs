//! IKE identities: their wire form, their text form, and matching against certificates (RFC 7296, 3.5; RFC 4945).

use std::fmt;
use std::net::IpAddr;

use crypto::certificate::{AlternativeName, Certificate, name_attributes, name_text, same_name};

/// The only character outside ASCII whose lower case is an ASCII letter.
pub(super) const KELVIN_SIGN: char = '\u{212a}';

/// An identity as IKE carries it (RFC 7296, 3.5).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    pub kind: IdKind,
    pub data: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum IdKind {
    Ipv4 = 1,
    Fqdn = 2,
    Rfc822 = 3,
    Ipv6 = 5,
    Dn = 9,
    KeyId = 11,
}

/// An identity, or a glob over the text of identities: `*` stands for any run of characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdPattern(pub String);

impl Identity {
    /// Stands for an identity that is not specified. No ID payload carries it, and only "any" matches it.
    pub const ANY: Identity = Identity { kind: IdKind::Fqdn, data: Vec::new() };

    /// Parses an address, `user@host`, or a name. A leading `@` forces an FQDN, as in strongSwan's configuration.
    pub fn parse(text: &str) -> Identity {
        if let Some(name) = text.strip_prefix('@') {
            return Identity { kind: IdKind::Fqdn, data: name.as_bytes().to_vec() };
        }
        match text.parse::<IpAddr>() {
            Ok(address) => address.into(),
            Err(_) if text.contains('@') => Identity { kind: IdKind::Rfc822, data: text.as_bytes().to_vec() },
            Err(_) => Identity { kind: IdKind::Fqdn, data: text.as_bytes().to_vec() },
        }
    }

    /// Returns the subject DN of a certificate.
    pub fn subject_of(certificate: &Certificate) -> Identity {
        Identity { kind: IdKind::Dn, data: certificate.subject.clone() }
    }

    /// Returns the subject alternative names and the subject of a certificate, but not its key identifiers.
    pub fn all_of(certificate: &Certificate) -> Vec<Identity> {
        let alternative = certificate.names.iter().filter_map(|name| {
            let (kind, data) = match name {
                AlternativeName::Dns(name) => (IdKind::Fqdn, name.clone().into_bytes()),
                AlternativeName::Email(name) => (IdKind::Rfc822, name.clone().into_bytes()),
                AlternativeName::Ip(octets) if octets.len() == 4 => (IdKind::Ipv4, octets.clone()),
                AlternativeName::Ip(octets) => (IdKind::Ipv6, octets.clone()),
                // A user principal name has no IKE identity type.
                AlternativeName::Principal(_) => return None,
            };
            Some(Identity { kind, data })
        });
        alternative.chain([Identity::subject_of(certificate)]).collect()
    }

    /// Returns true if the certificate binds this identity, as its subject or as a subject alternative name (RFC 4945,
    /// 3.1 and 5.1.3.6). A common name alone does not match.
    //= IK-46
    pub fn is_named_by(&self, certificate: &Certificate) -> bool {
        let text = |name: &str| name.as_bytes().eq_ignore_ascii_case(&self.data);
        match self.kind {
            IdKind::Dn => same_name(&certificate.subject, &self.data),
            IdKind::KeyId => {
                let of_key = certificate.key.as_ref().map(|key| key.sha1());
                certificate.key_id.as_deref() == Some(&self.data)
                    || of_key.is_some_and(|hash| self.data == hash)
            }
            kind => certificate.names.iter().any(|name| match (kind, name) {
                (IdKind::Fqdn, AlternativeName::Dns(name)) => text(name),
                (IdKind::Rfc822, AlternativeName::Email(name)) => text(name),
                (IdKind::Ipv4 | IdKind::Ipv6, AlternativeName::Ip(octets)) => *octets == self.data,
                _ => false,
            }),
        }
    }

    /// Returns a value that all spellings of this identity share. Certificates and patterns may ignore case, the type of a name and
    /// the string types of a DN, so whatever limits an identity must ignore them too. The result is only for comparisons.
    pub fn canonical(&self) -> Identity {
        let caseless = |octets: &[u8]| match std::str::from_utf8(octets) {
            Ok(text) => fold(text),
            Err(_) => octets.to_ascii_lowercase(),
        };
        let name = || Identity { kind: IdKind::Fqdn, data: caseless(&self.data) };
        let data = match self.kind {
            IdKind::Fqdn | IdKind::Rfc822 => return name(),
            IdKind::KeyId if self.data.iter().all(u8::is_ascii_graphic) => return name(),
            IdKind::Dn if let Some(attributes) = name_attributes(&self.data) => {
                // `same_name` also equates the Kelvin sign with `k`, which `fold` does not.
                let value = |octets: &[u8]| match std::str::from_utf8(octets) {
                    Ok(text) => fold(&text.to_lowercase()),
                    Err(_) => caseless(octets),
                };
                let parts = attributes.into_iter().flat_map(|it| [it.oid, value(&it.value)]);
                parts.flat_map(|part| part.len().to_be_bytes().into_iter().chain(part)).collect()
            }
            _ => self.data.clone(),
        };
        Identity { kind: self.kind, data }
    }

    /// Returns true if both can be spellings of one identity. They are if one credential proves both.
    pub fn is_same(&self, other: &Identity) -> bool {
        self == other || self.canonical() == other.canonical()
    }

    /// Returns the text that dialect 1 matches, in which a name with other than printable ASCII is hexadecimal.
    pub(super) fn ascii_text(&self) -> String {
        let data = self.data.as_slice();
        match self.kind {
            IdKind::Ipv4 if let Ok(octets) = <[u8; 4]>::try_from(data) => IpAddr::from(octets).to_string(),
            IdKind::Ipv6 if let Ok(octets) = <[u8; 16]>::try_from(data) => IpAddr::from(octets).to_string(),
            IdKind::Dn if let Some(text) = name_text(data) => text,
            IdKind::Fqdn | IdKind::Rfc822 | IdKind::KeyId if data.iter().all(|c| c.is_ascii_graphic()) => {
                String::from_utf8_lossy(data).into_owned()
            }
            _ => data.iter().fold("#".to_owned(), |text, octet| text + &format!("{octet:02x}")),
        }
    }
}

impl From<IpAddr> for Identity {
    fn from(address: IpAddr) -> Identity {
        match address {
            IpAddr::V4(ip) => Identity { kind: IdKind::Ipv4, data: ip.octets().to_vec() },
            IpAddr::V6(ip) => Identity { kind: IdKind::Ipv6, data: ip.octets().to_vec() },
        }
    }
}

impl fmt::Display for Identity {
    /// Writes text that is safe in logs and tables. A name that is not visible UTF-8 is written in hexadecimal.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if matches!(self.kind, IdKind::Fqdn | IdKind::Rfc822)
            && let Ok(name) = std::str::from_utf8(&self.data)
            && name.trim() == name
            && name.chars().all(is_visible)
        {
            return f.write_str(name);
        }
        self.ascii_text().chars().try_for_each(|c| match is_visible(c) {
            true => write!(f, "{c}"),
            false => write!(f, "{}", c.escape_unicode()),
        })
    }
}

/// Returns false for control characters, for white space other than a space, and for the characters that have no width
/// or that change the direction of the text.
pub(super) fn is_visible(c: char) -> bool {
    let is_format = matches!(u32::from(c),
        0xad | 0x34f | 0x61c | 0x115f | 0x1160 | 0x180b..=0x180f | 0x200b..=0x200f | 0x202a..=0x202e | 0x2060..=0x206f
        | 0x3164 | 0xfe00..=0xfe0f | 0xfeff | 0xffa0 | 0xfff0..=0xffff | 0xe_0000..=0xe_0fff);
    c == ' ' || !(c.is_control() || c.is_whitespace() || is_format)
}

/// Returns a text in lower case, character by character. The Kelvin sign stays, so that it cannot imitate a `k`.
pub(super) fn fold(text: &str) -> Vec<u8> {
    if text.is_ascii() {
        return text.as_bytes().to_ascii_lowercase();
    }
    let mut folded = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            KELVIN_SIGN => folded.push(c),
            'ς' => folded.push('σ'),
            _ => folded.extend(c.to_lowercase()),
        }
    }
    folded.into_bytes()
}

impl IdPattern {
    pub fn is_exact(&self) -> bool {
        !self.0.contains('*')
    }

    /// Returns the identity of an exact pattern. Returns `None` for a glob, and for a DN, whose text does not determine
    /// its encoding.
    pub fn identity(&self) -> Option<Identity> {
        (self.is_exact() && !self.0.contains('=')).then(|| Identity::parse(&self.0))
    }

    /// Returns true if `id` has the type that the pattern's syntax implies: DN for `O=Corp, CN=*`, email for
    /// `*@corp.org`, key ID for `#0a1b`, address for `10.1.*`, else FQDN. With certificates, matching the text is not
    /// enough: a CA whose name constraints exclude `corp.org` can still put such a host name into a subject or key
    /// identifier (RFC 5280, 4.2.1.10).
    pub fn is_of_kind(&self, id: &Identity) -> bool {
        let kind = match self.0.as_str() {
            "*" => id.kind,
            text if text.starts_with('@') => IdKind::Fqdn,
            text if text.starts_with('#') => IdKind::KeyId,
            text if text.contains('=') => IdKind::Dn,
            text if text.contains('@') => IdKind::Rfc822,
            text if text.contains(':') => IdKind::Ipv6,
            text if text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'.' | b'*')) => IdKind::Ipv4,
            _ => IdKind::Fqdn,
        };
        kind == id.kind
    }

    /// Returns true if the text of `id` matches, ignoring case (RFC 4945, 3.1).
    pub fn matches(&self, id: &Identity) -> bool {
        let text = id.ascii_text().to_ascii_lowercase();
        glob(self.text().to_ascii_lowercase().as_bytes(), text.as_bytes())
    }

    /// Returns true if some identity may match both patterns. Two globs are assumed to overlap.
    pub fn may_overlap(&self, other: &IdPattern) -> bool {
        match (self.is_exact(), other.is_exact()) {
            (true, _) => other.matches(&Identity::parse(&self.0)),
            (false, true) => self.matches(&Identity::parse(&other.0)),
            (false, false) => true,
        }
    }

    /// Returns the pattern without the `@` that marks an FQDN.
    pub(super) fn text(&self) -> &str {
        self.0.strip_prefix('@').unwrap_or(&self.0)
    }
}

/// Iterative glob with one backtrack point: linear memory, at most quadratic time in short texts.
pub(super) fn glob(pattern: &[u8], text: &[u8]) -> bool {
    let (mut p, mut t) = (0, 0);
    let mut star: Option<(usize, usize)> = None;
    while t < text.len() {
        if pattern.get(p) == Some(&b'*') {
            star = Some((p, t));
            p += 1;
        } else if pattern.get(p) == Some(&text[t]) {
            p += 1;
            t += 1;
        } else if let Some((star_p, star_t)) = star {
            p = star_p + 1;
            t = star_t + 1;
            star = Some((star_p, t));
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|&c| c == b'*')
}

impl fmt::Display for IdPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_text_is_displayed() {
        for (name, shown) in [
            ("jörg@corp.org", "jörg@corp.org"),
            ("山田 太郎", "山田 太郎"),
            ("a\nb", "#610a62"),
            ("a\u{1b}[m", "#611b5b6d"),
            ("a\u{202e}b", "#61e280ae62"),
            ("a\u{9b}", "#61c29b"),
            ("a ", "#6120"),
        ] {
            assert_eq!(Identity::parse(name).to_string(), shown);
        }
        assert_eq!(crate::policy::typed::implicit("CN=ö\u{202e}").to_string(), "CN=ö\\u{202e}");
    }

    #[test]
    fn spellings_of_an_identity_are_the_same() {
        let identity = crate::policy::matching::tests::identity;
        for (one, other, is_same) in [
            ("alice@corp.org", "aLice@CORP.org", true),
            ("jürgen", "JÜRGEN", true),
            ("branch", "keyid:Branch", true),
            ("O=Corp, CN=alice", "O=CORP, CN=Alice", true),
            ("O=Corp, CN=alice", "O=Corp, OU=alice", false),
            ("kai", "\u{212a}ai", false),
            ("keyid:#0041", "keyid:#0061", false),
            ("10.0.0.65", "10.0.0.97", false),
        ] {
            assert_eq!(identity(one).is_same(&identity(other)), is_same, "{one} and {other}");
        }
        let with_tag = |tag| Identity {
            kind: IdKind::Dn,
            data: vec![0x30, 12, 0x31, 10, 0x30, 8, 6, 3, 0x55, 4, 3, tag, 1, b'a'],
        };
        assert!([4, 19, 20, 22].iter().all(|tag| with_tag(12).is_same(&with_tag(*tag))), "string types");
    }

    #[test]
    fn patterns_match_as_case_insensitive_globs() {
        for (pattern, text, fits) in [
            ("*", "anything", true),
            ("*.example.org", "gw.example.org", true),
            ("*.example.org", "example.org", false),
            ("GW.example.org", "gw.Example.org", true),
            ("a*b*c", "axxbyyc", true),
            ("a*b*c", "axxbyy", false),
            ("", "", true),
        ] {
            let id = Identity { kind: IdKind::Fqdn, data: text.as_bytes().to_vec() };
            assert_eq!(IdPattern(pattern.into()).matches(&id), fits, "{pattern} {text}");
        }
    }
}
