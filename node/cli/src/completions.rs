//! `pontoon completions SHELL`, generated from the command line definition.

use clap::{Args, CommandFactory as _};
use clap_complete::Shell;
use node_api::error::{Exit, UserError};

use super::{Cli, Context};

#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// The shell to generate completions for
    pub shell: Shell,
}

pub fn execute(args: &CompletionsArgs, context: &Context) -> Result<Exit, UserError> {
    context.out.print(&completions(args.shell))?;
    Ok(Exit::Done)
}

pub fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "pontoon", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}
