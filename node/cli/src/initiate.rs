//! `pontoon initiate`: starts a connection with the gateway as the initiator.

use clap::Args;
use node_api::Initiated;
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, or_dash};
use node_control::call;

use super::Context;

#[derive(Debug, Args)]
pub struct InitiateArgs {
    /// The connection name, as in [connections.NAME]
    pub connection: String,
}

pub fn execute(args: InitiateArgs, context: &Context) -> Result<Exit, UserError> {
    let initiated = context.call(call::Initiate { connection: args.connection })?;
    context.out.document(&initiated, text, rows)?;
    Ok(Exit::Done)
}

pub fn text(initiated: &Initiated) -> String {
    let Initiated { connection, peer_id, spi, .. } = initiated;
    match initiated.initiated {
        true => format!("{connection} is up: IKE SA {spi} with {peer_id}\nundo:  pontoon terminate {spi}\n"),
        false => format!("{connection} was already up: IKE SA {spi} with {peer_id}\n"),
    }
}

fn rows(initiated: &Initiated) -> Rows {
    Rows::pairs(vec![
        ("connection", initiated.connection.clone()),
        ("peer_id", initiated.peer_id.clone()),
        ("spi", initiated.spi.to_string()),
        ("owner", or_dash(&initiated.owner)),
        ("initiated", initiated.initiated.to_string()),
    ])
}
