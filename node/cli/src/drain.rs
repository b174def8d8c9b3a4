//! `pontoon drain` and `pontoon undrain`: move all segments off a node without packet loss, and allow them back.

use std::time::Duration;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::counted;
use node_api::{Drained, Undrained, rows};
use node_config::units::grouped;
use node_control::call;

use super::{Context, duration};

/// Extra time allowed for the reply after the deadline. It outlasts a failed proposal, so that the reply names the cause.
const MARGIN: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Node name or id [default: this node]
    pub node: Option<String>,
    /// Time to wait; afterwards the drain continues in the background, or disconnects peers still at an own address
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub deadline: Duration,
}

#[derive(Debug, Args)]
pub struct UndrainArgs {
    /// Node name or id [default: this node]
    pub node: Option<String>,
}

pub fn drain(args: DrainArgs, context: &Context) -> Result<Exit, UserError> {
    let deadline_ms = node_api::millis(args.deadline);
    let call = call::Drain { node: args.node, deadline_ms };
    let drained = context.slow_call(call, args.deadline + MARGIN)?;
    context.finish(
        &drained,
        drained_text,
        |it| rows!(it => node, segments, took_ms, safe_to_stop, spare_without),
    )
}

pub fn undrain(args: UndrainArgs, context: &Context) -> Result<Exit, UserError> {
    let undrained = context.call(call::Undrain { node: args.node })?;
    context.finish(&undrained, undrained_text, |it| rows!(it => node, drained, learner))
}

pub fn drained_text(drained: &Drained) -> String {
    let Drained { node, segments, took_ms, owners, safe_to_stop, spare_without, disconnected } = drained;
    let shares: Vec<String> =
        owners.iter().map(|share| format!("{} has {}", share.node, grouped(share.segments.into()))).collect();
    let moved = match segments {
        0 => format!("{node} owned no segments"),
        1 => format!("1 segment moved in {:.1} s", *took_ms as f64 / 1e3),
        n => format!("{} segments moved in {:.1} s", grouped((*n).into()), *took_ms as f64 / 1e3),
    };
    let after = match (safe_to_stop, spare_without) {
        (false, _) => "Do not stop it: the cluster would lose its quorum".to_owned(),
        (true, 0) => "Safe to stop it: the cluster then tolerates no further failure".to_owned(),
        (true, 1) => "Safe to stop it: the cluster then tolerates one more failure".to_owned(),
        (true, n) => format!("Safe to stop it: the cluster then tolerates {n} more failures"),
    };
    let closed = match disconnected {
        0 => String::new(),
        n => format!("closed {} that had not left {node} by the deadline\n", counted(*n, "tunnel")),
    };
    format!(
        "{moved}; {}\n{closed}{node} owns no segments and still votes. {after}.\nundo:  pontoon undrain {node}\n",
        shares.join(", ")
    )
}

pub fn undrained_text(undrained: &Undrained) -> String {
    let Undrained { node, drained, learner } = undrained;
    if *learner {
        format!(
            "{node} is a learner, and owns no segments until it votes\nnext:  pontoon members promote {node}\n"
        )
    } else if *drained {
        format!("{node} will own segments again\nundo:  pontoon drain {node}\n")
    } else {
        format!("{node} was not drained; nothing was done\n")
    }
}
