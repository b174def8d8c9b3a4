//! `pontoon leave`: removes this node from its cluster without packet loss. The daemon then waits for a `join`.

use std::time::Duration;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{Left, rows};
use node_control::call;

use super::{Context, duration};

/// Extra time allowed for the reply after the deadline.
const MARGIN: Duration = Duration::from_secs(5);
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// Time to wait; afterwards the drain continues, and running `leave` again resumes it
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub deadline: Duration,
    /// Proceed despite the named risk
    #[arg(long, value_name = "NAME")]
    pub accept_risk: Vec<String>,
}

pub fn execute(args: LeaveArgs, context: &Context) -> Result<Exit, UserError> {
    let deadline_ms = node_api::millis(args.deadline);
    let call = call::Leave { deadline_ms, accept_risk: args.accept_risk };
    let left = context.client()?.call(call, args.deadline + MARGIN)?;
    if left.cluster.is_some() && !context.await_status(RESTART_TIMEOUT, |status| status.cluster.is_none()) {
        let what = "this node has left the cluster, but its daemon has not confirmed the reset yet";
        return Err(UserError::timed_out(what).hint("pontoon status").hint("check the daemon's log"));
    }
    context.finish(&left, left_text, left_rows)
}

pub fn left_text(left: &Left) -> String {
    let Left { node, cluster, voters, spare } = left;
    let Some(cluster) = cluster else {
        return format!("{node} is not a member of a cluster; nothing was done\n");
    };
    let rest = match (voters, spare) {
        (0, _) => "It had already been removed".to_owned(),
        (1, _) => "1 voter remains: the cluster tolerates no failure".to_owned(),
        (n, 0) => format!("{n} voters remain: the cluster tolerates no failure"),
        (n, 1) => format!("{n} voters remain: the cluster tolerates one failure"),
        (n, spare) => format!("{n} voters remain: the cluster tolerates {spare} failures"),
    };
    format!(
        "{node} has left the cluster {cluster} and deleted its cluster state. {rest}.\n\
         undo:  pontoon join ADDR --token T   (under a new id)\n"
    )
}

fn left_rows(it: &Left) -> Rows {
    rows!(it => node, cluster = it.cluster.as_deref().unwrap_or_default(), voters, spare)
}
