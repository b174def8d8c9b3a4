//! Join tokens, each with a role, a number of uses and an expiry time.
//!
//! The state stores only the hash of a token's secret, so reading it does not allow a join. The command that adds the
//! member also consumes the use, so the count is exact whichever node handles the join. Expiry is checked against the
//! proposer's timestamp, because `apply` has no clock. A used-up token is kept at least until it expires, so that a
//! late join gets a precise error.
//!
//! Invariants: ids are unique; the number of tokens is bounded; a token expires after its creation time.

use std::fmt;

use imbl::OrdMap;
use ipsec::types::Millis;

use super::expiry::Expiry;
use super::limits::TOKENS_MAX;
use super::members::{Suffrage, ensure};
use super::outcome::Refusal;

/// How far a token's creation may lie ahead of a join. Cluster time steps back only by more than this.
const CREATED_AHEAD_MS_MAX: u64 = 24 * 3_600_000;

/// A token's id, chosen at random by its creator. Not secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct TokenId(pub u64);

/// SHA-256 of a token's secret. It records in the log that the secret was presented, but cannot itself be used to join.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TokenProof(pub [u8; 32]);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub id: TokenId,
    pub proof: TokenProof,
    /// The role of nodes that join with this token.
    pub role: Suffrage,
    pub uses_left: u32,
    /// UTC.
    pub created_at: Millis,
    /// The time (UTC) from which the token is invalid.
    pub expires_at: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateToken {
    pub id: TokenId,
    pub proof: TokenProof,
    pub role: Suffrage,
    pub uses: u32,
    /// UTC.
    pub expires_at: Millis,
    /// UTC.
    pub at: Millis,
}

/// One use of a token, as `AddMember` carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenUse {
    pub id: TokenId,
    pub proof: TokenProof,
}

#[derive(Clone, Debug, Default)]
pub struct Tokens {
    table: OrdMap<TokenId, Token>,
}

impl Tokens {
    pub fn get(&self, id: TokenId) -> Option<&Token> {
        self.table.get(&id)
    }

    /// Returns the tokens in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Token> {
        self.table.values()
    }

    /// Checks whether the token could be used at `at`, without consuming it.
    pub fn check_use(&self, it: &TokenUse, at: Millis) -> Result<&Token, Refusal> {
        // Check the hash first, so that a caller without the secret learns nothing about the token.
        let token = self.get(it.id).filter(|token| token.proof == it.proof).ok_or(Refusal::TokenUnknown)?;
        if token.expires_at <= at {
            return Err(Refusal::TokenExpired);
        }
        if token.uses_left == 0 {
            return Err(Refusal::TokenUsedUp);
        }
        Ok(token)
    }

    pub(super) fn create(&mut self, create: &CreateToken, expiry: Expiry) -> Result<(), Refusal> {
        if create.uses == 0 || create.expires_at <= create.at || self.table.contains_key(&create.id) {
            return Err(Refusal::BadToken);
        }
        self.sweep(create.at, expiry, usize::from(self.table.len() >= TOKENS_MAX));
        if self.table.len() >= TOKENS_MAX {
            return Err(Refusal::TooManyTokens);
        }
        let token = Token {
            id: create.id,
            proof: create.proof,
            role: create.role,
            uses_left: create.uses,
            created_at: create.at,
            expires_at: create.expires_at,
        };
        self.table.insert(token.id, token);
        Ok(())
    }

    /// Consumes one use and returns the token's role.
    pub(super) fn consume(&mut self, it: &TokenUse, at: Millis, expiry: Expiry) -> Result<Suffrage, Refusal> {
        let &Token { role, created_at, .. } = self.check_use(it, at)?;
        // A token from a clock that was years ahead would otherwise last for years.
        if expiry == Expiry::Reversible && created_at.since(at) > CREATED_AHEAD_MS_MAX {
            return Err(Refusal::TokenExpired);
        }
        let token = self.table.get_mut(&it.id).expect("the token was just found");
        token.uses_left -= 1;
        self.sweep(at, expiry, 0);
        Ok(role)
    }

    /// Removes the tokens that `Expiry::removable` selects, and returns whether there were any.
    pub(super) fn sweep(&mut self, at: Millis, expiry: Expiry, excess: usize) -> bool {
        let expired = self.iter().filter(|token| token.expires_at <= at);
        let expired = expiry.removable(expired.map(|token| (token.expires_at.0, token.id)), excess);
        for id in &expired {
            self.table.remove(id);
        }
        !expired.is_empty()
    }

    /// Restores a token from a snapshot.
    pub(super) fn restore(&mut self, token: Token) -> Result<(), &'static str> {
        ensure(self.table.insert(token.id, token).is_none(), "a duplicate token")
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        ensure(self.table.len() <= TOKENS_MAX, "too many tokens")?;
        ensure(self.iter().all(|token| token.created_at < token.expires_at), "a token that was never valid")
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for TokenProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenProof(..)")
    }
}
