//! Resolves the name that an EAP peer presents, so that all spellings of a name have the same rights and the same limits.
//!
//! ```text
//!   CORP\@Kai ──> LoginName ─┬─ user ──> managed users, the throttle
//!                            └─ id   ──> connections, [secrets]; as the peer of the IKE SA: groups, `unique`, the history
//! ```
//!
//! Invariant: if `id` matches the name of a managed user as a pattern, `user` is that name.

use std::borrow::Cow;

use crypto::certificate::name_text;

use super::identity::KELVIN_SIGN;
use super::{IdKind, Identity, ManagedUser, Matching, UserName, typed};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LoginName {
    id: Identity,
    user: UserName,
}

impl LoginName {
    /// Resolves an EAP identity or a RADIUS User-Name. `id` keeps a Windows domain, because a server may have several.
    pub fn of_eap(name: &[u8], matching: Matching) -> LoginName {
        LoginName::new(name, identity(name, matching))
    }

    /// Resolves a name whose password the gateway checks. With `Best`, `id` keeps a Windows domain, as in strongSwan.
    pub fn of_password(name: &[u8], matching: Matching) -> LoginName {
        let kept = if matching == Matching::Best { name } else { without_domain(name) };
        LoginName::new(name, identity(kept, matching))
    }

    pub fn of_user(user: &ManagedUser) -> LoginName {
        LoginName { id: user.name.identity(), user: user.name.clone() }
    }

    fn new(name: &[u8], id: Identity) -> LoginName {
        let user = match id.kind {
            IdKind::Fqdn | IdKind::Rfc822 | IdKind::KeyId => UserName::of_login(name),
            // An address or a subject has many encodings.
            IdKind::Ipv4 | IdKind::Ipv6 | IdKind::Dn => UserName::of_identity(&id),
        };
        LoginName { id, user }
    }

    pub fn id(&self) -> &Identity {
        &self.id
    }

    pub fn into_id(self) -> Identity {
        self.id
    }

    pub fn user(&self) -> &UserName {
        &self.user
    }
}

/// Removes the `CORP\` of `CORP\anna`.
pub(super) fn without_domain(name: &[u8]) -> &[u8] {
    name.splitn(2, |&byte| byte == b'\\').last().unwrap_or(name)
}

/// A client may send its name in an 8-bit code page, which is read as ISO 8859-1.
pub(super) fn decode(name: &[u8]) -> Cow<'_, str> {
    str::from_utf8(name).map_or_else(|_| name.iter().copied().map(char::from).collect(), Cow::Borrowed)
}

/// Returns one identity for all spellings of a name that the patterns of `matching` do not distinguish.
fn identity(name: &[u8], matching: Matching) -> Identity {
    let text = match matching {
        Matching::Text => lower_case(&String::from_utf8_lossy(name)),
        _ if name_text(name).is_some() => return Identity { kind: IdKind::Dn, data: name.to_vec() },
        Matching::First => lower_case(&decode(name)),
        Matching::Best => return typed::implicit(&decode(name).to_ascii_lowercase()),
    };
    // These patterns compare only the text, so `@anna@example.org` must not get another type than `anna@example.org`.
    Identity::parse(text.strip_prefix('@').filter(|rest| !rest.starts_with('@')).unwrap_or(&text))
}

/// Equates the same texts as `identity::fold`, but keeps the final form of a sigma for display.
fn lower_case(text: &str) -> String {
    let parts = text.split(KELVIN_SIGN).map(|part| part.replace(['σ', 'ς'], "Σ").to_lowercase());
    parts.collect::<Vec<_>>().join(&KELVIN_SIGN.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::IdPattern;

    #[test]
    fn names_are_decoded() {
        for name in ["Jürgen".as_bytes(), b"J\xfcrgen", b"@J\xfcrgen"] {
            for matching in [Matching::First, Matching::Best] {
                let name = LoginName::of_eap(name, matching);
                assert_eq!((name.id.to_string().as_str(), name.user.as_str()), ("jürgen", "jürgen"));
            }
        }
        assert!(!Matching::Best.matches(&IdPattern("anna".into()), &identity(b"*", Matching::Best)));
    }

    #[test]
    fn encodings_of_an_address_or_a_subject_are_one_user() {
        let user = |name: &[u8]| LoginName::of_password(name, Matching::First).user;
        assert_eq!(user(b"2001:db8:0::01"), user(b"@2001:DB8::1"));
        assert_eq!(user(&typed::implicit("CN=Kai").data), user(b"cn=kai"));
    }

    #[test]
    fn identity_and_user_agree_on_the_case_of_every_letter() {
        for letter in ('\0'..=char::MAX).filter(|it| it.is_lowercase() || !it.to_lowercase().eq([*it])) {
            let name = LoginName::of_password(format!("a{letter}").as_bytes(), Matching::First);
            assert_eq!(UserName::of_identity(&name.id), name.user);
            assert_eq!(identity(name.user.as_str().as_bytes(), Matching::First), name.id);
        }
    }
}
