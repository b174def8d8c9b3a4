//! `pontoon initiate`: starts a connection with the gateway as the initiator.

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{Initiated, rows};
use node_control::call;
use node_control::timeout_error;

use super::Context;

#[derive(Debug, Args)]
pub struct InitiateArgs {
    /// The connection name, as in [connections.NAME]
    pub connection: String,
}

pub fn execute(args: InitiateArgs, context: &Context) -> Result<Exit, UserError> {
    let InitiateArgs { connection } = args;
    let initiated = context.call(call::Initiate { connection: connection.clone() }).map_err(|error| {
        if error != timeout_error() || context.call(call::ClusterVersion).is_err() {
            return error;
        }
        UserError::timed_out(format!("{connection} is not up yet"))
            .why("its peer has not answered; the attempt continues")
            .hint("pontoon events")
            .hint("a longer --timeout")
    })?;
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
