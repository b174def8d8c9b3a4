//! `pontoon terminate` and `pontoon rekey`: act on one SA, identified by its SPI.

use clap::Args;

use super::Context;
use crate::api::{SaActionResult, SaRef};
use crate::control::Call;
use crate::error::{Exit, UserError};
use crate::output::{Rows, or_dash};

#[derive(Debug, Args)]
pub struct SaArgs {
    /// Either IKE SPI (16 digits) or the inbound SPI of a Child SA (8 digits), as shown by `sas`
    pub spi: SaRef,
}

pub fn terminate(args: &SaArgs, context: &Context) -> Result<Exit, UserError> {
    let acted: SaActionResult = context.call(Call::Terminate { sa: args.spi })?;
    context.out.document(&acted, terminated, rows)?;
    Ok(Exit::Done)
}

pub fn rekey(args: &SaArgs, context: &Context) -> Result<Exit, UserError> {
    let acted: SaActionResult = context.call(Call::Rekey { sa: args.spi })?;
    context.out.document(&acted, rekeyed, rows)?;
    Ok(Exit::Done)
}

pub fn terminated(acted: &SaActionResult) -> String {
    format!("deleting {}\nundo:  none; the peer may connect again\n", about(acted))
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

fn rows(acted: &SaActionResult) -> Rows {
    Rows::pairs(vec![
        ("spi", acted.spi.to_string()),
        ("connection", acted.connection.clone()),
        ("peer_id", acted.peer_id.clone()),
        ("owner", or_dash(&acted.owner)),
        ("index", acted.index.to_string()),
    ])
}
