//! The secret for IKE_SA_INIT cookies (RFC 7296, 2.6). It is replicated so that a cookie stays valid across an owner
//! change. The previous secret stays valid until the next rotation.
//!
//! Invariants: each rotation increments the version; a previous secret exists from version 2 on.

use crypto::Secret;
use ipsec::types::Millis;

use super::limits::COOKIE_SECRET_LEN;
use super::members::ensure;
use super::outcome::Refusal;

/// Rotation interval of the secret. Each stays valid for two (RFC 7296, 2.6: "change it frequently").
const ROTATION_MS: u64 = 10 * 60 * 1000;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cookies {
    /// The version of `current`; zero if there is no secret yet.
    pub version: u32,
    pub current: Option<Secret>,
    pub previous: Option<Secret>,
    /// UTC.
    pub rotated_at: Millis,
}

#[derive(Clone, Debug, PartialEq)]
pub struct RotateCookieSecret {
    pub expected_version: u32,
    /// `COOKIE_SECRET_LEN` bytes.
    pub secret: Secret,
    pub at: Millis,
}

impl Cookies {
    /// Returns the secret of that version if it is still valid.
    pub fn secret(&self, version: u32) -> Option<&Secret> {
        match self.version.checked_sub(version)? {
            0 => self.current.as_ref(),
            1 => self.previous.as_ref(),
            _ => None,
        }
    }

    /// Returns whether to rotate at the UTC time `now`. The last rotation lies in the future if the clock was ahead.
    pub fn is_due(&self, now: Millis) -> bool {
        self.current.is_none() || now.0.abs_diff(self.rotated_at.0) >= ROTATION_MS
    }

    /// Returns the new version.
    pub(super) fn rotate(&mut self, rotate: &RotateCookieSecret) -> Result<u32, Refusal> {
        if rotate.expected_version != self.version {
            return Err(Refusal::CookieSecretChanged { current: self.version });
        }
        if rotate.secret.len() != COOKIE_SECRET_LEN || self.current.as_ref() == Some(&rotate.secret) {
            return Err(Refusal::BadCookieSecret);
        }
        self.version = self.version.checked_add(1).ok_or(Refusal::BadCookieSecret)?;
        self.previous = self.current.replace(rotate.secret.clone());
        self.rotated_at = rotate.at;
        Ok(self.version)
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        ensure(self.current.is_some() == (self.version >= 1), "a cookie version without its secret")?;
        ensure(self.previous.is_some() == (self.version >= 2), "a cookie version without the previous secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_continues_after_the_clock_is_set_back() {
        let at = 9 * ROTATION_MS;
        let current = Some(Secret::from_slice(&[1; COOKIE_SECRET_LEN]));
        let cookies = Cookies { version: 1, current, previous: None, rotated_at: Millis(at) };
        for (now, is_due) in [(0, true), (at - 1, false), (at + 1, false), (at + ROTATION_MS, true)] {
            assert_eq!(cookies.is_due(Millis(now)), is_due, "{now}");
        }
    }
}
