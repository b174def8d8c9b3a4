//! The tokens of the HTTPS API, as hashes.
//!
//! Neither a backup nor a successor has them, because an older state would make revoked tokens valid again.

use std::sync::Arc;

use super::State;
use super::expiry::Expiry;
use super::limits::API_TOKENS_MAX;
use super::outcome::Refusal;
use super::version::check_name;
use crate::proto::admin::{ApiRole, ApiToken};

/// Sorted by name.
#[derive(Clone, Debug, Default)]
pub(super) struct ApiTokens(Arc<Vec<ApiToken>>);

impl ApiTokens {
    /// Adds a token. It takes the place of an expired one if that has its name, or if the table is full.
    pub fn create(&mut self, token: &ApiToken, expiry: Expiry) -> Result<(), Refusal> {
        let all = Arc::make_mut(&mut self.0);
        let has_expired = |old: &ApiToken| old.expires_at <= token.created_at;
        all.retain(|old| old.name != token.name || !has_expired(old));
        let expired = all.iter().filter(|old| has_expired(old)).map(|old| (old.expires_at, old.name.clone()));
        let removed = expiry.removable(expired, usize::from(all.len() >= API_TOKENS_MAX));
        all.retain(|old| !removed.contains(&old.name));
        self.insert(token.clone())
    }

    pub fn insert(&mut self, token: ApiToken) -> Result<(), Refusal> {
        check_name(&token.name)?;
        if token.hash.len() != 32 || ApiRole::try_from(token.role).is_err() {
            return Err(Refusal::BadToken);
        }
        let at = self.position(&token.name).err().ok_or(Refusal::NameTaken)?;
        if self.0.len() >= API_TOKENS_MAX {
            return Err(Refusal::TooManyTokens);
        }
        Arc::make_mut(&mut self.0).insert(at, token);
        Ok(())
    }

    pub fn revoke(&mut self, name: &str) -> Result<(), Refusal> {
        let at = self.position(name).map_err(|_| Refusal::TokenUnknown)?;
        Arc::make_mut(&mut self.0).remove(at);
        Ok(())
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|token| token.name.as_str().cmp(name))
    }
}

impl State {
    /// Returns the API tokens by name. Some may have expired.
    pub fn api_tokens(&self) -> &[ApiToken] {
        &self.api_tokens.0
    }
}
