//! `pontoon leave`: removes this node from its cluster without packet loss. The daemon then waits for a `join`.

use std::time::{Duration, Instant};

use clap::Args;
use node_api::Left;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_control::call;

use super::{Context, duration};

/// Extra time allowed for the reply after the deadline.
const MARGIN: Duration = Duration::from_secs(5);
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    if left.cluster.is_some() {
        wait_until_uninitialized(context)?;
    }
    context.out.document(&left, left_text, left_rows)?;
    Ok(Exit::Done)
}

/// Waits for the daemon to restart uninitialized. Its socket is briefly unavailable meanwhile.
fn wait_until_uninitialized(context: &Context) -> Result<(), UserError> {
    let started = Instant::now();
    loop {
        let status = context.call(call::Status);
        if status.as_ref().is_ok_and(|status| status.cluster.is_none()) {
            return Ok(());
        }
        if started.elapsed() > RESTART_TIMEOUT {
            return Err(UserError::timed_out(
                "this node has left the cluster, but its daemon has not confirmed the reset yet",
            )
            .hint("pontoon status")
            .hint("check the daemon's log"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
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

fn left_rows(left: &Left) -> Rows {
    Rows::pairs(vec![
        ("node", left.node.clone()),
        ("cluster", left.cluster.clone().unwrap_or_default()),
        ("voters", left.voters.to_string()),
        ("spare", left.spare.to_string()),
    ])
}
