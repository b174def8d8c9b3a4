//! `pontoon log`: shows or changes the log level of running nodes.

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::log::{LevelChange, LogLevels};
use node_api::output::Rows;
use node_api::rows;
use node_control::call;
use node_observe::logging::parse_level;

use super::Context;

#[derive(Debug, Args)]
pub struct LogArgs {
    /// error, warn, info, debug or trace; per module, as in info,openraft=debug; or reset, for the level at the node's
    /// start. Without it, the level is shown
    pub level: Option<String>,
    /// Apply to every node, not only to this one
    #[arg(long)]
    pub all: bool,
}

pub fn execute(args: &LogArgs, context: &Context) -> Result<Exit, UserError> {
    let change = match args.level.as_deref() {
        None => LevelChange::Keep,
        Some("reset") => LevelChange::Reset,
        Some(level) => LevelChange::Set(parse_level(level)?),
    };
    let levels = context.call(call::Log { change, all: args.all })?;
    context.out.document(&levels, |levels| text(levels, args), rows)?;
    for missing in &levels.unanswered {
        context.out.warn(&format!("no result from {}: {}", missing.node, missing.why));
    }
    Ok(if args.level.is_some() && !levels.unanswered.is_empty() { Exit::Failed } else { Exit::Done })
}

fn rows(levels: &LogLevels) -> Rows {
    rows!(for it in &levels.nodes => node, level, previous, initial)
}

fn text(levels: &LogLevels, args: &LogArgs) -> String {
    let mut text = String::new();
    for it in &levels.nodes {
        let note = if it.level != it.previous {
            format!(" (was {})", it.previous)
        } else if it.level != it.initial {
            format!(" (started with {})", it.initial)
        } else {
            String::new()
        };
        text += &format!("{} logs at level {}{note}\n", it.node, it.level);
    }
    if levels.nodes.iter().any(|it| it.level != it.initial) {
        let all = if args.all { " --all" } else { "" };
        text += &format!("undo:  pontoon log reset{all}   (a restart also resets the level)\n");
    }
    text
}
