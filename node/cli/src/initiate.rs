//! `pontoon initiate`: starts a connection with the gateway as the initiator.

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{Initiated, rows};
use node_control::call;

use super::Context;

#[derive(Debug, Args)]
pub struct InitiateArgs {
    /// The connection name, as in [connections.NAME]
    pub connection: String,
}

pub fn execute(args: InitiateArgs, context: &Context) -> Result<Exit, UserError> {
    let initiated = context.call(call::Initiate { connection: args.connection })?;
    for part in &initiated.unserved {
        context.out.warn(&format!(
            "warning: only a part of {part} is carried: the peer has refused the rest, or not answered yet"
        ));
    }
    context.finish(&initiated, text, rows)
}

pub fn text(initiated: &Initiated) -> String {
    let Initiated { connection, peer_id, spi, .. } = initiated;
    match initiated.initiated {
        true => format!("{connection} is up: IKE SA {spi} with {peer_id}\nundo:  pontoon terminate {spi}\n"),
        false => format!("{connection} was already up: IKE SA {spi} with {peer_id}\n"),
    }
}

fn rows(it: &Initiated) -> Rows {
    rows!(it => connection, peer_id, spi = it.spi.to_string(), owner, initiated)
}
