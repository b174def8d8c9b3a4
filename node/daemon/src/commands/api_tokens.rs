//! `pontoon api token` in the daemon, and the lookup of the token that a request presents.

use crypto::hash::sha256;
use crypto::rng::{OsRng, Rng as _};
use node_api::admin as api;
use node_api::error::UserError;
use node_control::{ControlResult, Handle, call};
use raft::state::limits::API_TOKENS_MAX;
use raft::state::{ApiRole, ApiToken, Command, Refusal};
use raft::{Cluster, ProposeError};

use super::timestamp;
use crate::cluster::propose::proposal_error;
use crate::daemon::Daemon;

/// Lets a scanner for leaked secrets recognize a token.
const PREFIX: &str = "pontoon_api_";
/// Random bytes in a token. They cannot be guessed, so a fast hash without salt protects them.
const SECRET_LEN: usize = 32;
const DAYS_MAX: u64 = 3_650;

impl Handle<call::CreateApiToken> for Daemon {
    async fn handle(&self, call: call::CreateApiToken) -> ControlResult<api::ApiTokenCreated> {
        let call::CreateApiToken { name, role, ttl_ms } = call;
        if !(1..=DAYS_MAX * 86_400_000).contains(&ttl_ms) {
            return Err(UserError::usage(format!(
                "the lifetime must be greater than zero and at most {DAYS_MAX} days"
            )));
        }
        let (token, now) = (format!("{PREFIX}{}", hex::encode(OsRng.vec(SECRET_LEN))), self.clock.utc().0);
        let stored = ApiToken {
            name: name.clone(),
            role: i32::from(match role {
                api::ApiRole::Viewer => ApiRole::Viewer,
                api::ApiRole::Operator => ApiRole::Operator,
                api::ApiRole::Admin => ApiRole::Admin,
            }),
            hash: sha256(&[token.as_bytes()]).to_vec(),
            created_at: now,
            expires_at: now + ttl_ms,
        };
        let index = self.change_api_token(&name, Command::CreateApiToken(stored)).await?;
        // A slow node is no reason to withhold the only copy of the secret.
        let unanswered = self.confirm_applied(index).await;
        Ok(api::ApiTokenCreated { name, role, expires_at: timestamp(now + ttl_ms), token, unanswered })
    }
}

impl Handle<call::RevokeApiToken> for Daemon {
    async fn handle(
        &self,
        call::RevokeApiToken { name }: call::RevokeApiToken,
    ) -> ControlResult<api::ApiTokenRevoked> {
        let index = self.change_api_token(&name, Command::RevokeApiToken(name.clone())).await?;
        Ok(api::ApiTokenRevoked { name, unanswered: self.confirm_applied(index).await })
    }
}

impl Handle<call::ListApiTokens> for Daemon {
    async fn handle(&self, _: call::ListApiTokens) -> ControlResult<api::ApiTokens> {
        let (state, now) = (self.member()?.state(), self.clock.utc().0);
        Ok(api::ApiTokens { tokens: state.api_tokens().iter().map(|token| describe(token, now)).collect() })
    }
}

impl Daemon {
    pub(super) fn find_api_token(&self, hash: &[u8; 32]) -> ControlResult<Option<api::ApiToken>> {
        // While the log is replayed, the state may have tokens that were revoked later.
        let cluster = self.cluster().filter(Cluster::is_started);
        let state =
            cluster.ok_or_else(|| UserError::no_quorum("this node has not reached its cluster yet"))?.state();
        let token = state.api_tokens().iter().find(|token| token.hash == hash);
        Ok(token.map(|token| describe(token, self.clock.utc().0)).filter(|token| !token.expired))
    }

    /// Returns the log index of the change.
    async fn change_api_token(&self, name: &str, command: Command) -> ControlResult<u64> {
        raft::state::check_name(name).map_err(|refusal| UserError::usage(refusal.to_string()))?;
        let refusal = match self.member()?.propose(command).await {
            Ok(committed) => return Ok(committed.index),
            Err(ProposeError::Refused(refusal)) => refusal,
            Err(other) => return Err(proposal_error(other)),
        };
        let error = match refusal {
            Refusal::VersionTooLow { needs, .. } => {
                let what = format!("API tokens require cluster version {needs}; nothing was changed");
                return Err(UserError::failed(what).hint("pontoon upgrade"));
            }
            Refusal::NameTaken => UserError::failed(format!("the token {name} already exists")),
            Refusal::TokenUnknown => UserError::not_found(format!("there is no token {name}")),
            Refusal::TooManyTokens => {
                UserError::failed(format!("the limit of {API_TOKENS_MAX} tokens is reached"))
            }
            other => proposal_error(ProposeError::Refused(other)),
        };
        Err(error.hint("pontoon api token list"))
    }
}

fn describe(token: &ApiToken, now_ms: u64) -> api::ApiToken {
    api::ApiToken {
        name: token.name.clone(),
        role: match token.role() {
            ApiRole::Viewer => api::ApiRole::Viewer,
            ApiRole::Operator => api::ApiRole::Operator,
            ApiRole::Admin => api::ApiRole::Admin,
        },
        created_at: timestamp(token.created_at),
        expires_at: timestamp(token.expires_at),
        expired: token.expires_at <= now_ms,
    }
}
