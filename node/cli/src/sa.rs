//! `pontoon terminate` and `pontoon rekey`: act on one SA, identified by its SPI. `terminate` also closes all SAs of a
//! peer or a connection.

use std::time::Duration;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, counted};
use node_api::{SaActionResult, SaRef, SaSelection, Terminated, rows};
use node_control::call;

use super::Context;

/// The default time limit for closing all SAs of a peer or a connection.
const TERMINATE_ALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct SaArgs {
    /// Either IKE SPI (16 digits) or the inbound SPI of a Child SA (8 digits), as shown by `sas`
    pub spi: SaRef,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct TerminateArgs {
    /// Either IKE SPI (16 digits) or the inbound SPI of a Child SA (8 digits), as shown by `sas`
    pub spi: Option<SaRef>,
    /// Close all SAs of this user or peer: the whole identity as shown by `sas`, in any letter case
    #[arg(long, value_name = "ID")]
    pub peer: Option<String>,
    /// Close all SAs of this connection
    #[arg(long, value_name = "NAME")]
    pub connection: Option<String>,
}

pub fn terminate(args: TerminateArgs, context: &Context) -> Result<Exit, UserError> {
    if let Some(sa) = args.spi {
        let acted = context.call(call::Terminate { sa })?;
        return context.finish(&acted, terminated, rows);
    }
    let selection = args.peer.map(SaSelection::Peer).or(args.connection.map(SaSelection::Connection));
    let call = call::TerminateAll(selection.expect("the parser requires one of the arguments"));
    let done = context.slow_call(call, TERMINATE_ALL_TIMEOUT)?;
    context.finish_change((&done, &done.unanswered), all_terminated, |done| {
        Rows::pairs(vec![
            selected(done),
            ("closed", done.closed.to_string()),
            ("index", done.index.to_string()),
        ])
    })
}

pub fn rekey(args: &SaArgs, context: &Context) -> Result<Exit, UserError> {
    let acted = context.call(call::Rekey { sa: args.spi })?;
    context.finish(&acted, rekeyed, rows)
}

pub fn terminated(acted: &SaActionResult) -> String {
    format!("deleting {}\nundo:  none; the peer may connect again\n", about(acted))
}

fn all_terminated(done: &Terminated) -> String {
    let ((kind, name), closed) = (selected(done), done.closed);
    format!(
        "closed {} of the {kind} {name:?}\n{}undo:  none; peers may connect again\n",
        counted(closed, "IKE SA"),
        super::user::unanswered(&done.unanswered)
    )
}

fn selected(done: &Terminated) -> (&'static str, String) {
    match &done.selection {
        SaSelection::Peer(id) => ("peer", id.clone()),
        SaSelection::Connection(name) => ("connection", name.clone()),
    }
}

pub fn rekeyed(acted: &SaActionResult) -> String {
    format!("rekeying {}\nundo:  none; traffic switches to the new keys automatically\n", about(acted))
}

fn about(acted: &SaActionResult) -> String {
    let kind = match acted.spi {
        SaRef::Ike(_) => "IKE SA",
        SaRef::Child(_) => "Child SA",
    };
    let SaActionResult { spi, connection, peer_id, index, .. } = acted;
    format!("{kind} {spi} of {peer_id} (connection {connection}), committed at {index}")
}

fn rows(it: &SaActionResult) -> Rows {
    rows!(it => spi, connection, peer_id, owner, index)
}
