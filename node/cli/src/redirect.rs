//! `pontoon redirect`: sends peers to another gateway (RFC 5685).

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::redirect::{Redirect, Redirected};
use node_api::{SaSelection, rows};
use node_control::call;

use super::Context;

#[derive(Debug, Args)]
pub struct RedirectArgs {
    /// Address or DNS name of the other gateway
    #[arg(long, value_name = "GATEWAY", required_unless_present = "off")]
    to: Option<String>,
    /// Redirect only this user or peer: the whole identity as shown by `sas`, in any letter case
    #[arg(long, value_name = "ID", conflicts_with = "connection")]
    peer: Option<String>,
    /// Redirect only the peers of this connection
    #[arg(long, value_name = "NAME")]
    connection: Option<String>,
    /// End all redirects
    #[arg(long, conflicts_with_all = ["to", "peer", "connection"])]
    off: bool,
}

pub fn execute(args: RedirectArgs, context: &Context) -> Result<Exit, UserError> {
    let selection = args.peer.clone().map(SaSelection::Peer).or(args.connection.map(SaSelection::Connection));
    let rule = args.to.map(|to| Redirect { to, selection });
    let done = context.call(call::Redirect { rule })?;
    if let Some(peer) = args.peer.filter(|_| done.supported + done.unsupported == 0) {
        context.suggest_peers(&peer);
    }
    if done.is_own_name {
        context.out.warn("warning: the target is this gateway's own identity; while that name leads here, these peers cannot log in");
    }
    let text = |it: &Redirected| text(it) + &crate::user::text::unanswered(&it.unanswered);
    context.finish_change((&done, &done.unanswered), text, |it| rows!(it => supported, unsupported))
}

fn text(Redirected { redirects, supported, unsupported, .. }: &Redirected) -> String {
    if redirects.is_empty() {
        return "no peer is redirected\n".to_owned();
    }
    let rules: String = redirects.iter().map(|rule| format!("redirecting {rule}\n")).collect();
    format!(
        "{rules}established IKE SAs: {supported} to redirect, {unsupported} without support for redirects\n\
         undo:  pontoon redirect --off   (peers that have left stay there)\n"
    )
}
