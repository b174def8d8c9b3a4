//! `pontoon wait`: returns when the node is ready or serving, has a quorum, or is drained.
//!
//! It also waits for the daemon's socket, so a script can call it right after starting the daemon.

use std::time::{Duration, Instant};

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::{Condition, Waited, rows};
use node_control::call;

use super::Context;

/// The time limit if `--timeout` is not given.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between attempts to reach a daemon that is not listening yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Extra time allowed for the reply after the time limit.
const MARGIN: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct WaitArgs {
    /// The condition to wait for; --timeout limits the wait
    #[arg(long = "for", value_enum, value_name = "CONDITION")]
    pub condition: Condition,
}

pub fn execute(args: &WaitArgs, context: &Context) -> Result<Exit, UserError> {
    let limit = context.global.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let begun = Instant::now();
    loop {
        let left = limit.saturating_sub(begun.elapsed());
        let timeout_ms = node_api::millis(left);
        let call = call::Wait { condition: args.condition, timeout_ms };
        match context.client().and_then(|mut client| client.call(call, left + MARGIN)) {
            Ok(mut waited) => {
                waited.waited_ms = node_api::millis(begun.elapsed());
                return context.finish(&waited, text, |it| rows!(it => condition, waited_ms));
            }
            Err(error) if error.exit == Exit::Unreachable && begun.elapsed() + RETRY_INTERVAL < limit => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
}

pub fn text(waited: &Waited) -> String {
    format!("{} after {:.1} s\n", waited.condition.name(), waited.waited_ms as f64 / 1e3)
}
