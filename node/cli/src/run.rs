//! `pontoon run`: reads node.toml, confines the process, sets up logging and runs the daemon.

use std::path::{Path, PathBuf};

use clap::Args;
use node_api::error::{Exit, UserError};
use node_config::{NodeConfig, Report};
use node_control::ensure_not_running;
use node_observe::Observe;
use node_observe::logging::{self, LIBRARIES, LineFormat};
use node_observe::stderr::{self, Level};

use super::Context;

#[derive(Debug, Args)]
pub struct RunArgs {
    /// The node configuration
    #[arg(long, value_name = "FILE", default_value = node_config::node_toml::DEFAULT_PATH)]
    pub config: PathBuf,
    /// Log level: error, warn, info, debug, trace, or per module as in RUST_LOG
    #[arg(long, value_name = "LEVEL", env = "RUST_LOG")]
    pub log: Option<String>,
    /// Write log lines as JSON
    #[arg(long)]
    pub log_json: bool,
}

pub fn execute(args: &RunArgs, context: &Context) -> Result<Exit, UserError> {
    let confined = read(&args.config).and_then(|(mut config, report)| {
        let confinement = config.as_mut().map(context.entries.confine).transpose()?;
        Ok((config.zip(confinement), report))
    });
    // This creates the first thread, which must inherit the confinement.
    stderr::start().map_err(|error| UserError::failed("cannot initialize logging").why(error))?;
    let (config, report) = confined?;
    if !report.diagnostics.is_empty() {
        let level = if config.is_some() { Level::WARN } else { Level::ERROR };
        stderr::print(level, &report.render(context.out.colour_errors));
    }
    let Some((config, confinement)) = config else {
        return Err(UserError::usage(format!("{}: {}. Nothing was started.", report.name, report.summary())));
    };
    // Check this first: a second daemon would otherwise fail on the TUN device or a port, with a misleading error.
    ensure_not_running(&config.control_socket)?;
    init_logging(args, context)?;
    (context.entries.daemon)(config, Observe::new(), &confinement).map(|()| Exit::Done)
}

/// Reads node.toml and returns it with all diagnostics.
pub fn read(path: &Path) -> Result<(Option<NodeConfig>, Report), UserError> {
    let text = node_config::read_text(path)?;
    let whole = std::path::absolute(path)
        .map_err(|error| UserError::usage(format!("{}: {error}", path.display())))?;
    let base = whole.parent().unwrap_or(Path::new("/"));
    Ok(NodeConfig::parse(&path.display().to_string(), &text, base))
}

fn init_logging(args: &RunArgs, context: &Context) -> Result<(), UserError> {
    let level = match (&args.log, context.global.quiet, context.global.verbose) {
        (Some(level), ..) => level.clone(),
        (None, true, _) => "warn".to_owned(),
        (None, _, 0) => "info".to_owned(),
        (None, _, 1) => "debug".to_owned(),
        (None, ..) => {
            LIBRARIES.iter().fold("trace".to_owned(), |all, library| format!("{all},{library}=debug"))
        }
    };
    let format =
        if args.log_json { LineFormat::Json } else { LineFormat::Text { colour: context.out.colour_errors } };
    logging::init(&level, format)
}
