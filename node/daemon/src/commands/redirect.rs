//! Validates and commits the rules of `pontoon redirect`.

use std::net::IpAddr;

use ipsec::policy::{GatewayId, Identity};
use ipsec::record::Phase;
use node_api::error::UserError;
use node_api::{SaSelection, redirect as api};
use node_control::config::ConfigStore as _;
use node_control::{ControlResult, Handle, call};
use raft::blocking::run_blocking;
use raft::state::limits::{REDIRECT_RULES_MAX, REDIRECT_SCOPE_LEN_MAX};
use raft::state::{Command, PeerText, Redirect, RedirectScope, State};

use crate::cluster::propose::propose;
use crate::daemon::Daemon;

impl Handle<call::Redirect> for Daemon {
    async fn handle(&self, call::Redirect { rule }: call::Redirect) -> ControlResult<api::Redirected> {
        self.catch_up().await?;
        if self.cluster_version()? < 3 {
            return Err(UserError::failed("redirect requires cluster version 3; nothing was changed")
                .hint("pontoon upgrade"));
        }
        let cluster = self.member()?;
        let own = self.cluster_addresses().await;
        // Peers begin to leave with the commit, so they are counted in the state before it.
        let before = cluster.state();
        if own.is_empty() && rule.is_some() && before.members().is_witness(cluster.node()) {
            return Err(UserError::failed("no gateway has reported its addresses; nothing was changed")
                .hint("pontoon status"));
        }
        let command = match &rule {
            Some(rule) => Command::Redirect(self.check_redirect(rule, &before, &own)?),
            None => Command::EndRedirects,
        };
        let index = propose(&cluster, command).await?.index;
        tracing::info!(?rule, "redirects changed");
        let unanswered = self.confirm_applied(index).await;
        let after = cluster.state();
        let target =
            rule.and_then(|it| GatewayId::parse(&it.to)).filter(|it| matches!(it, GatewayId::Name(_)));
        let is_own_name = target.is_some_and(|name| {
            let id = Identity::parse(&name.to_string().trim_end_matches('.').to_ascii_lowercase());
            self.gateway.selected().connections.iter().any(|it| it.local_id == id)
        });
        let count = move || {
            let mut done = api::Redirected {
                redirects: rules(&after),
                supported: 0,
                unsupported: 0,
                is_own_name,
                unanswered,
            };
            let established = before.records().filter(|record| record.phase == Phase::Established);
            for record in established.filter(|record| after.redirects().rule_for(Some(record)).is_some()) {
                done.supported += u64::from(record.peer_supports.redirect);
                done.unsupported += u64::from(!record.peer_supports.redirect);
            }
            done
        };
        run_blocking(count).await.map_err(|error| UserError::failed("cannot count the SAs").why(error))
    }
}

impl Daemon {
    fn check_redirect(&self, rule: &api::Redirect, state: &State, own: &[IpAddr]) -> ControlResult<Redirect> {
        let invalid =
            || UserError::usage(format!("{:?} is neither a unicast address nor a DNS name", rule.to));
        let to = GatewayId::parse(&rule.to).ok_or_else(invalid)?;
        if own.iter().any(|ip| to == GatewayId::Address(*ip)) {
            return Err(UserError::usage(format!("{to} is an address of this cluster"))
                .hint("pontoon drain   (moves the peers of one node)"));
        }
        let scope = match &rule.selection {
            Some(SaSelection::Peer(id)) if !(1..=REDIRECT_SCOPE_LEN_MAX).contains(&id.len()) => {
                return Err(UserError::usage(format!(
                    "--peer must have 1 to {REDIRECT_SCOPE_LEN_MAX} bytes"
                )));
            }
            Some(SaSelection::Connection(name)) if self.gateway.selected().connection(name).is_none() => {
                return Err(
                    UserError::not_found(format!("no connection {name:?}")).hint("pontoon config show")
                );
            }
            Some(SaSelection::Peer(id)) => RedirectScope::Peer(PeerText::new(id)),
            Some(SaSelection::Connection(name)) => RedirectScope::Connection(name.clone()),
            None => RedirectScope::All,
        };
        if state.redirects().rules().iter().filter(|other| other.scope != scope).count() >= REDIRECT_RULES_MAX
        {
            return Err(UserError::failed(format!("the limit of {REDIRECT_RULES_MAX} redirects is reached"))
                .hint("pontoon redirect --off"));
        }
        Ok(Redirect { scope, to })
    }
}

/// Returns the rules in force, in order of precedence.
pub(super) fn rules(state: &State) -> Vec<api::Redirect> {
    let document = |rule: &Redirect| api::Redirect {
        to: rule.to.to_string(),
        selection: match &rule.scope {
            RedirectScope::Peer(peer) => Some(SaSelection::Peer(peer.as_str().to_owned())),
            RedirectScope::Connection(name) => Some(SaSelection::Connection(name.clone())),
            RedirectScope::All => None,
        },
    };
    state.redirects().rules().iter().map(document).collect()
}
