//! Managed users: the users of `pontoon user`, which the cluster stores outside the configuration.

use std::fmt;
use std::net::IpAddr;

use crypto::mschapv2::PasswordHash;

use super::identity::{fold, is_visible};
use super::login_name::{decode, without_domain};
use super::{Connection, Gateway, Identity};
use crate::limits::{USER_GROUP_LEN_MAX, USER_NAME_LEN_MAX};
use crate::record::CloseReason;
use crate::types::Millis;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedUser {
    pub name: UserName,
    pub password: PasswordHash,
    /// The fixed inner addresses: at most one of each family, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// UTC.
    pub added_at: Millis,
    /// UTC.
    pub password_set_at: Millis,
    /// Sorted. This and the following fields are set only from cluster version 3.
    pub groups: Vec<String>,
    pub disabled: bool,
    /// UTC.
    pub expires_at: Option<Millis>,
    /// UTC.
    pub last_login_at: Option<Millis>,
}

impl ManagedUser {
    /// Returns an active user without addresses and groups, added at the UTC time `at`.
    pub fn new(name: UserName, password: PasswordHash, at: Millis) -> ManagedUser {
        ManagedUser {
            name,
            password,
            addresses: Vec::new(),
            added_at: at,
            password_set_at: at,
            groups: Vec::new(),
            disabled: false,
            expires_at: None,
            last_login_at: None,
        }
    }

    /// Returns the UTC time from which the user may have no tunnel, and the reason.
    pub fn end(&self) -> Option<(Millis, CloseReason)> {
        match self.disabled {
            true => Some((Millis(0), CloseReason::UserDisabled)),
            false => self.expires_at.map(|at| (at, CloseReason::UserExpired)),
        }
    }

    /// Returns true if the user is neither disabled nor expired.
    pub fn is_active(&self, utc: Millis) -> bool {
        self.end().is_none_or(|(at, _)| utc < at)
    }
}

/// Validates the name of a user's group. The rule is that for the names of tables in `gateway.toml`.
pub fn check_group_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    match (1..=USER_GROUP_LEN_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        true => Ok(()),
        false => Err(format!("a group name has 1 to {USER_GROUP_LEN_MAX} ASCII letters, digits, -, _ or .")),
    }
}

/// The name of a managed user: in lower case, and without a Windows domain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserName(String);

impl UserName {
    /// Validates a name that an administrator typed. The error completes the sentence "a user name ...".
    ///
    /// A valid name is the same IKE identity under every [`Matching`](super::Matching), and is displayed unchanged.
    pub fn parse(text: &str) -> Result<UserName, &'static str> {
        let name = UserName::of_login(text.as_bytes());
        Err(match text {
            "" => "must not be empty",
            _ if text.contains('\\') => "must not have a domain prefix, which is ignored at login",
            _ if name.0.len() > USER_NAME_LEN_MAX => "must not be longer than 256 bytes",
            _ if !text.chars().all(is_visible) => "must not contain control or invisible characters",
            _ if text.trim() != text => "must not start or end with a space",
            _ if text.contains(['*', '=', ':']) => "must not contain *, = or :",
            _ if text.starts_with(['@', '#', '-']) => "must not start with @, # or -",
            _ if text.parse::<IpAddr>().is_ok() => "must not be an IP address",
            _ => return Ok(name),
        })
    }

    /// Normalizes the name that a client sent. As in an identity, a leading `@` is not part of it.
    pub fn of_login(login: &[u8]) -> UserName {
        let name = decode(without_domain(login));
        UserName::folded(name.strip_prefix('@').unwrap_or(&name))
    }

    /// Returns the user whose name an identity is displayed as.
    pub fn of_identity(id: &Identity) -> UserName {
        UserName::folded(&id.to_string())
    }

    fn folded(text: &str) -> UserName {
        UserName(String::from_utf8_lossy(&fold(text)).into_owned())
    }

    /// Wraps a name that was normalized before it was stored. It is not normalized again, because the Unicode tables may
    /// differ between releases.
    pub fn from_stored(name: String) -> UserName {
        UserName(name)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the peer identity of the user's IKE SAs.
    pub fn identity(&self) -> Identity {
        Identity::parse(&self.0)
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Gateway {
    /// Returns true if a pool of `connection` can lease `address`.
    pub fn can_lease(&self, connection: &Connection, address: IpAddr) -> bool {
        let mut ranges = self.pools_of(connection).flat_map(|pool| pool.leasable(address.is_ipv4()));
        ranges.any(|range| (range.first..=range.last).contains(&address))
    }
}

impl Connection {
    /// Returns true if the connection uses EAP-MSCHAPv2 and admits this user.
    pub fn admits_user(&self, name: &UserName) -> bool {
        matches!(self.remote_auth, super::Auth::Eap) && self.admits(&name.identity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{LoginName, Matching};

    #[test]
    fn logins_are_normalized() {
        for login in ["jürgen".as_bytes(), "JÜRGEN".as_bytes(), "CORP\\Jürgen".as_bytes(), b"J\xfcrgen"] {
            assert_eq!(UserName::of_login(login).as_str(), "jürgen");
        }
        assert_ne!(UserName::of_login("\u{212a}ai".as_bytes()).as_str(), "kai");
        assert_eq!(UserName::of_login(b"a\\b\\c").as_str(), "b\\c");
    }

    #[test]
    fn valid_names_are_one_identity_under_every_matching() {
        for text in
            ["Anna", "anna@Example.org", "山田 太郎", "o'brien", "1234", &"a".repeat(USER_NAME_LEN_MAX)]
        {
            let name = UserName::parse(text).unwrap();
            assert_eq!(name.identity().to_string(), text.to_lowercase());
            for matching in [Matching::Text, Matching::First, Matching::Best] {
                assert_eq!(
                    LoginName::of_password(text.as_bytes(), matching).into_id(),
                    name.identity(),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn invalid_names_are_refused() {
        let long = "a".repeat(USER_NAME_LEN_MAX + 1);
        for text in
            ["", "CORP\\anna", "a\nb", "a\u{202e}", " a", "a*", "CN=a", "a:b", "@a", "#61", "10.0.0.1", &long]
        {
            assert!(UserName::parse(text).is_err(), "{text:?}");
        }
    }
}
