//! `pontoon routes`: shows the links and their learned routes. The table lists prefixes only for one connection; JSON
//! and TSV always do.

use clap::{Args, Subcommand};
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, or_dash};
use node_api::routes::Routes;
use node_api::table;
use node_control::call;

use super::Context;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct RoutesArgs {
    /// List the prefixes of this connection
    #[arg(long, value_name = "NAME")]
    connection: Option<String>,
    #[command(subcommand)]
    command: Option<RoutesCommand>,
}

#[derive(Debug, Subcommand)]
enum RoutesCommand {
    /// Stop guarding the withdrawn prefixes of a connection
    Forget {
        /// Name of the connection
        connection: String,
        /// Accept that packets to them may leave unprotected: cleartext
        #[arg(long, value_name = "NAME")]
        accept_risk: Vec<String>,
    },
}

pub fn execute(args: RoutesArgs, context: &Context) -> Result<Exit, UserError> {
    if let Some(RoutesCommand::Forget { connection, accept_risk }) = args.command {
        let done = format!("the withdrawn prefixes of {connection} are no longer guarded\n");
        return context.finish(
            &context.call(call::ForgetRoutes { connection, accept_risk })?,
            |_| done,
            prefixes,
        );
    }
    let lists = args.connection.is_some();
    let routes = context.call(call::Routes { connection: args.connection })?;
    context.finish(&routes, |it| if lists { prefixes(it).table() } else { summary(it) }, prefixes)
}

fn summary(routes: &Routes) -> String {
    if routes.children.is_empty() {
        return "no child has a link\n".to_owned();
    }
    let rows = table!(for it in &routes.children =>
        "connection" = it.connection, "child" = it.child, "link" = it.link, "owner" = or_dash(&it.owner),
        "priority>" = it.priority, "announced>" = it.announced.len(), "withdrawn>" = it.withdrawn.len()
    );
    rows.table()
}

fn prefixes(routes: &Routes) -> Rows {
    let mut rows = Rows::new(&["connection", "child", "prefix", "state"]);
    for it in &routes.children {
        for (state, prefixes) in [("announced", &it.announced), ("withdrawn", &it.withdrawn)] {
            for prefix in prefixes {
                rows.push(vec![it.connection.clone(), it.child.clone(), prefix.clone(), state.to_owned()]);
            }
        }
    }
    rows
}
