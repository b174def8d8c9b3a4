//! `pontoon run`: reads node.toml, sets up logging and runs the daemon.

use std::path::{Path, PathBuf};

use clap::Args;
use tracing_subscriber::EnvFilter;

use super::Context;
use crate::config::{NodeConfig, Report};
use crate::control::ensure_not_running;
use crate::error::{Exit, UserError};
use crate::observe::Observe;

#[derive(Debug, Args)]
pub struct RunArgs {
    /// The node configuration
    #[arg(long, value_name = "FILE", default_value = crate::config::node_toml::DEFAULT_PATH)]
    pub config: PathBuf,
    /// Log level: error, warn, info, debug, trace, or per module as in RUST_LOG
    #[arg(long, value_name = "LEVEL", env = "RUST_LOG")]
    pub log: Option<String>,
    /// Write log lines as JSON
    #[arg(long)]
    pub log_json: bool,
}

pub fn execute(args: &RunArgs, context: &Context) -> Result<Exit, UserError> {
    let (config, report) = read(&args.config)?;
    if !report.diagnostics.is_empty() {
        context.out.warn(&report.render(context.out.colour_errors));
    }
    let Some(config) = config else {
        return Err(UserError::usage(format!("{}: {}. Nothing was started.", report.name, report.summary())));
    };
    // Check this first: a second daemon would otherwise fail on the TUN device or a port, with a misleading error.
    ensure_not_running(&config.control_socket)?;
    init_logging(args, context)?;
    (context.entries.daemon)(config, Observe::new()).map(|()| Exit::Done)
}

/// Reads node.toml and returns it with all diagnostics.
pub fn read(path: &Path) -> Result<(Option<NodeConfig>, Report), UserError> {
    let text = crate::config::read_text(path)?;
    let whole = std::path::absolute(path)
        .map_err(|error| UserError::usage(format!("{}: {error}", path.display())))?;
    let base = whole.parent().unwrap_or(Path::new("/"));
    Ok(NodeConfig::parse(&path.display().to_string(), &text, base))
}

fn init_logging(args: &RunArgs, context: &Context) -> Result<(), UserError> {
    let level = match (&args.log, context.global.quiet, context.global.verbose) {
        (Some(level), ..) => level.clone(),
        (None, true, _) => with_libraries("warn", "off"),
        (None, _, 0) => with_libraries("info", "off"),
        (None, _, 1) => with_libraries("debug", "info"),
        (None, ..) => with_libraries("trace", "debug"),
    };
    let filter = EnvFilter::try_new(&level).map_err(|error| {
        UserError::usage(format!("{level:?} is not a valid log level")).why(error).hint("--log info")
    })?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    let started = if args.log_json {
        builder.json().try_init()
    } else {
        let builder = builder.with_ansi(context.out.colour_errors).with_target(false);
        // The journal adds its own timestamps.
        match std::env::var_os("JOURNAL_STREAM") {
            Some(_) => builder.without_time().try_init(),
            None => builder.try_init(),
        }
    };
    started.map_err(|error| UserError::failed("cannot initialize logging").why(error))
}

/// Builds a filter with a separate level for libraries. Their logs rarely help operators, and pontoon logs their fatal
/// errors itself.
fn with_libraries(level: &str, library_level: &str) -> String {
    const LIBRARIES: [&str; 6] = ["openraft", "sled", "netlink_proto", "hyper", "mio", "tun"];
    LIBRARIES.iter().fold(level.to_owned(), |filter, library| format!("{filter},{library}={library_level}"))
}
