//! The rules of `pontoon redirect`, from cluster version 3. The owners of the selected IKE SAs send the redirects.

use std::sync::Arc;

use ipsec::policy::GatewayId;
use ipsec::record::IkeRecord;

use super::State;
use super::codec::{self, DecodeError};
use super::limits::{REDIRECT_RULES_MAX, REDIRECT_SCOPE_LEN_MAX};
use super::outcome::Refusal;
use super::peer_text::PeerText;
use crate::proto::command as pb;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    pub scope: RedirectScope,
    pub to: GatewayId,
}

/// The peers of a rule. An earlier variant takes precedence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RedirectScope {
    Peer(PeerText),
    Connection(String),
    All,
}

/// One rule for each scope, in order of precedence.
#[derive(Clone, Debug, Default)]
pub struct Redirects(Arc<Vec<Redirect>>);

impl Redirects {
    pub fn rules(&self) -> &[Redirect] {
        &self.0
    }

    /// Returns the rule for an IKE SA. A peer that is not yet identified has one only if no rule depends on its identity.
    pub fn rule_for(&self, record: Option<&IkeRecord>) -> Option<&Redirect> {
        let Some(record) = record else {
            let all = self.0.last().filter(|rule| rule.scope == RedirectScope::All)?;
            return self.0.iter().all(|rule| rule.to == all.to).then_some(all);
        };
        self.0.iter().find(|rule| match &rule.scope {
            RedirectScope::Peer(peer) => peer.matches(record),
            RedirectScope::Connection(name) => *name == record.connection,
            RedirectScope::All => true,
        })
    }

    /// Adds a rule, or replaces the one with its scope.
    pub(super) fn set(&mut self, rule: Redirect) -> Result<(), Refusal> {
        let len = match &rule.scope {
            RedirectScope::Peer(peer) => peer.as_str().len(),
            RedirectScope::Connection(name) => name.len(),
            RedirectScope::All => 0,
        };
        let rules = Arc::make_mut(&mut self.0);
        if let RedirectScope::Peer(peer) = &rule.scope {
            rules.retain(|known| !matches!(&known.scope, RedirectScope::Peer(other) if other.is_same(peer)));
        }
        match rules.binary_search_by(|known| known.scope.cmp(&rule.scope)) {
            Ok(at) => rules[at] = rule,
            Err(at) if rules.len() < REDIRECT_RULES_MAX && len <= REDIRECT_SCOPE_LEN_MAX => {
                rules.insert(at, rule)
            }
            Err(_) => return Err(Refusal::TooLarge),
        }
        Ok(())
    }

    pub(super) fn records(&self) -> impl Iterator<Item = pb::Redirect> {
        self.0.iter().map(Into::into)
    }

    pub(super) fn restore(&mut self, record: pb::Redirect) -> Result<(), &'static str> {
        record.try_into().ok().and_then(|rule| self.set(rule).ok()).ok_or("an invalid redirect")
    }
}

impl State {
    pub fn redirects(&self) -> &Redirects {
        &self.redirects
    }
}

impl From<&Redirect> for pb::Redirect {
    fn from(it: &Redirect) -> Self {
        let (peer, connection) = match &it.scope {
            RedirectScope::Peer(peer) => (Some(peer.as_str().to_owned()), None),
            RedirectScope::Connection(name) => (None, Some(name.clone())),
            RedirectScope::All => (None, None),
        };
        pb::Redirect { to: it.to.to_string(), peer, connection }
    }
}

impl TryFrom<pb::Redirect> for Redirect {
    type Error = DecodeError;
    fn try_from(it: pb::Redirect) -> codec::Result<Self> {
        let scope = match (it.peer, it.connection) {
            (Some(peer), None) => RedirectScope::Peer(PeerText::new(&peer)),
            (None, Some(name)) => RedirectScope::Connection(name),
            (None, None) => RedirectScope::All,
            (Some(_), Some(_)) => return Err(DecodeError::Malformed("the scope of a redirect")),
        };
        Ok(Redirect {
            scope,
            to: GatewayId::parse(&it.to).ok_or(DecodeError::Malformed("the target of a redirect"))?,
        })
    }
}
