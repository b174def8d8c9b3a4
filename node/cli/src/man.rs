//! `pontoon man`: manual pages, generated from the command line definition.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Args, Command, CommandFactory as _};
use clap_mangen::Man;
use node_api::error::{Exit, UserError};

use super::{Cli, Context};

/// The meaning of each exit code, for the manual pages and the command reference.
pub const EXIT_CODES: [(Exit, &str); 10] = [
    (Exit::Done, "Success"),
    (Exit::Failed, "Failure"),
    (Exit::Usage, "Wrong usage or an invalid file"),
    (Exit::Unreachable, "The daemon is unreachable"),
    (Exit::NoQuorum, "No quorum or no leader; a retry may succeed"),
    (Exit::NotFound, "No such node, SA or revision"),
    (Exit::Dangerous, "Refused as dangerous; --accept-risk NAME overrides that"),
    (Exit::TimedOut, "Timed out; the operation continues in the cluster"),
    (Exit::Degraded, "Degraded (status --check, doctor --strict)"),
    (Exit::Interrupted, "Interrupted"),
];

#[derive(Debug, Args)]
pub struct ManArgs {
    /// Write pontoon.1 and a page for each command into this directory
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

pub fn execute(args: &ManArgs, context: &Context) -> Result<Exit, UserError> {
    if let Some(dir) = &args.dir {
        write_pages(dir).map_err(|error| {
            UserError::failed(format!("cannot write the manual pages to {}", dir.display())).why(error)
        })?;
        return Ok(Exit::Done);
    }
    let page =
        page(&definition()).map_err(|error| UserError::failed("cannot write the manual page").why(error))?;
    context.out.print(&page)?;
    Ok(Exit::Done)
}

/// Returns the command line definition, with the full names and global options of subcommands filled in.
pub fn definition() -> Command {
    let mut root = Cli::command();
    root.build();
    root
}

/// Returns all visible commands below `parent`, each followed by its own subcommands.
pub fn descendants(parent: &Command) -> Vec<&Command> {
    let visible = parent.get_subcommands().filter(|command| !command.is_hide_set());
    visible.flat_map(|command| [command].into_iter().chain(descendants(command))).collect()
}

/// Returns the page of one command as roff source.
pub fn page(command: &Command) -> io::Result<String> {
    let mut source = Vec::new();
    Man::new(command.clone()).source(concat!("pontoon ", env!("CARGO_PKG_VERSION"))).render(&mut source)?;
    let mut page = String::from_utf8_lossy(&source).into_owned() + ".SH EXIT CODES\n";
    for (exit, meaning) in EXIT_CODES {
        page += &format!(".TP\n{}\n{}\n", exit.code(), meaning.replace('-', "\\-"));
    }
    Ok(page)
}

fn write_pages(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let root = definition();
    for command in [&root].into_iter().chain(descendants(&root)) {
        let name = command.get_display_name().unwrap_or(command.get_name());
        fs::write(dir.join(format!("{name}.1")), page(command)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_commands_get_pages() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("man1");
        write_pages(&dir).unwrap();
        for (file, word) in
            [("pontoon.1", "doctor"), ("pontoon-sas.1", "long"), ("pontoon-config-apply.1", "comment")]
        {
            let page = fs::read_to_string(dir.join(file)).unwrap();
            assert!(page.contains(word) && page.contains("EXIT CODES"), "{file}");
        }
    }
}
