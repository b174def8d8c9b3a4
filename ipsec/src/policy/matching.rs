//! The rules by which a configuration compares identities with its patterns.

use super::identity::{fold, glob};
use super::typed::{self, RANK_ANY, RANK_EXACT, Rank, Typed};
use super::{IdKind, IdPattern, Identity};

/// Further spellings of "any identity" in strongSwan's syntax.
const ANY: [&str; 5] = ["%any", "%any6", "0.0.0.0", "::", "0::0"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Matching {
    /// Dialect 1: a pattern is a glob over the ASCII text of an identity. The first match is used.
    #[default]
    Text,
    /// `selection = "first"`: a pattern matches as a glob over UTF-8 text, or by structure. The first match is used.
    First,
    /// `selection = "best"`: a pattern matches by type and structure only. The most specific match is used.
    Best,
}

impl Matching {
    /// Returns why no peer can match `pattern`, if that is so.
    pub fn check(self, pattern: &IdPattern) -> Result<(), &'static str> {
        if self == Matching::Best { Typed::parse(&pattern.0).map(drop) } else { Ok(()) }
    }

    pub fn is_any(self, pattern: &IdPattern) -> bool {
        pattern.0 == "*" || self == Matching::Best && ANY.contains(&pattern.0.as_str())
    }

    pub fn matches(self, pattern: &IdPattern, id: &Identity) -> bool {
        self.rank(pattern, id).is_some()
    }

    /// Returns the identity that a pattern without wildcards stands for.
    pub fn identity(self, pattern: &IdPattern) -> Option<Identity> {
        let plain = || Identity::parse(&pattern.0);
        match self {
            Matching::Best => self.typed(pattern)?.into_exact(),
            _ if !pattern.is_exact() => None,
            Matching::Text => Some(plain()),
            Matching::First => match self.typed(pattern) {
                // Only an explicit prefix turns a name into a key ID.
                Some(Typed::Identity(id)) if id.kind == IdKind::KeyId => {
                    Some(typed::explicit(&pattern.0).ok().flatten().unwrap_or_else(plain))
                }
                Some(typed) => typed.into_exact(),
                None => Some(plain()),
            },
        }
    }

    /// Returns how well `id` matches. Only `Best` distinguishes between patterns with wildcards.
    pub(crate) fn rank(self, pattern: &IdPattern, id: &Identity) -> Option<Rank> {
        if pattern.0 == "*" {
            return Some(RANK_ANY);
        }
        let as_text = || match self {
            Matching::Text => pattern.matches(id),
            Matching::First => pattern.matches(id) || glob(&fold(pattern.text()), &fold(&id.to_string())),
            Matching::Best => false,
        };
        if as_text() {
            return Some(if pattern.is_exact() { RANK_EXACT } else { RANK_ANY });
        }
        self.rank_by_structure(pattern, id)
    }

    /// Returns true if `id`, which matches `pattern`, also has its type. Certified identities need that.
    pub(super) fn has_type(self, pattern: &IdPattern, id: &Identity) -> bool {
        pattern.is_of_kind(id) || self.rank_by_structure(pattern, id).is_some()
    }

    /// Returns true if a peer that sends `requested` in IDr means the local identity `own`.
    pub(super) fn is_same(self, own: &Identity, requested: &Identity) -> bool {
        let by_structure = || Typed::Identity(own.clone()).rank(requested, self == Matching::First);
        own == requested || self != Matching::Text && by_structure() == Some(RANK_EXACT)
    }

    /// Returns the structure of a pattern, if these rules use it.
    pub(super) fn typed(self, pattern: &IdPattern) -> Option<Typed> {
        match self {
            Matching::Text => None,
            _ if self.is_any(pattern) => Some(Typed::Any),
            Matching::First | Matching::Best => Typed::parse(&pattern.0).ok(),
        }
    }

    fn rank_by_structure(self, pattern: &IdPattern, id: &Identity) -> Option<Rank> {
        self.typed(pattern)?.rank(id, self == Matching::First)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A pattern, an identity, whether they match under `Text` and `First`, and their rank under `Best`.
    pub const CASES: &[(&str, &str, bool, bool, Option<Rank>)] = &[
        ("*", "anna", true, true, Some(1)),
        ("0.0.0.0", "anna", false, false, Some(1)),
        ("GW.example.org", "gw.Example.org", true, true, Some(20)),
        ("*.example.org", "gw.example.org", true, true, Some(19)),
        ("*.example.org", "eve@gw.example.org", true, true, None),
        ("*.example.org", ".example.org", true, true, None),
        ("branch-*", "branch-7", true, true, None),
        ("*@corp.org", "jörg@corp.org", false, true, Some(19)),
        ("Jürgen", "jürgen", false, true, Some(20)),
        ("JÜRGEN", "jürgen", false, true, None),
        ("kai", "\u{212a}ai", false, false, None),
        ("branch", "keyid:branch", true, true, None),
        ("keyid:branch", "keyid:branch", false, true, Some(20)),
        ("keyid:branch", "keyid:Branch", false, false, None),
        ("@#a:1b", "keyid:#0a1b", false, true, Some(20)),
        ("{11}:#0a1b", "keyid:#0a1b", false, true, Some(20)),
        ("#0a1b", "keyid:#0a1b", true, true, None),
        ("@@anna", "email:anna", false, true, Some(20)),
        ("@192.0.2.7", "192.0.2.7", true, true, None),
        ("2001:db8:0:0::1", "2001:db8::1", false, true, Some(20)),
        ("192.0.2.9/24", "192.0.2.101", false, true, Some(19)),
        ("192.0.2.0/24", "192.0.3.1", false, false, None),
        ("192.0.2.0/24", "@192.0.2.101", false, false, None),
        ("192.0.2.7/32", "192.0.2.7", false, true, Some(20)),
        ("0.0.0.0/0", "192.0.2.7", false, true, Some(2)),
        ("::/0", "192.0.2.7", false, false, None),
        ("192.0.2.250-192.0.3.5", "192.0.3.5", false, true, Some(19)),
        ("192.0.2.250-192.0.3.5", "192.0.3.6", false, false, None),
        ("10.1.*", "10.1.2.3", true, true, None),
        ("C=DE, O=Example, CN=*", "C=DE, O=Example, CN=dora", true, true, Some(19)),
        ("C=DE, O=Example, CN=*", "C=DE, O=Example, CN=dora, OU=Guests", true, true, None),
        ("C=*,O=*,CN=*", "C=DE, O=Example, CN=dora", false, true, Some(17)),
        ("O=Example,CN=*", "CN=dora, O=Example", false, false, None),
        ("O=Example, CN=*.org", "O=Example, CN=gw.org", true, true, None),
        ("*, CN=dora", "O=Example, CN=dora", true, true, None),
        ("o = EXAMPLE, emailAddress = A@b.org", "O=Example, E=a@b.org", false, true, Some(20)),
        ("/O=Example, Inc./CN=*", "/O=Example, Inc./CN=dora", false, true, Some(19)),
        ("O=Example,CN=A_b", "O=Example, CN=a_b", false, true, None),
    ];

    pub fn identity(text: &str) -> Identity {
        Matching::Best.identity(&IdPattern(text.into())).unwrap()
    }

    #[test]
    fn each_rule_admits_its_identities() {
        for &(pattern, id, text, first, best) in CASES {
            let (pattern, id) = (IdPattern(pattern.into()), identity(id));
            let found = (Matching::Text.matches(&pattern, &id), Matching::First.matches(&pattern, &id));
            assert_eq!((found, Matching::Best.rank(&pattern, &id)), ((text, first), best), "{pattern} {id}");
        }
    }

    #[test]
    fn unusable_patterns_are_named() {
        for text in ["asn1gn:x", "{200}:x", "@#xy", "ipv4:10.0.0.1", "asn1dn:CN=a", "keyid:", "dns:^a.*$"] {
            let pattern = IdPattern(text.into());
            assert!(
                Matching::Best.check(&pattern).is_err() && Matching::First.check(&pattern).is_ok(),
                "{text}"
            );
        }
    }
}
