//! `pontoon prepare`: the step of the systemd unit that runs as root before the daemon.

use std::path::PathBuf;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_daemon::daemon::prepare::{prepare, runtime_dir};
use node_observe::stderr::{self, Level};
use node_steering::{reassembly, tcp_tracking};

#[derive(Debug, Args)]
pub struct PrepareArgs {
    /// The node configuration
    #[arg(long, value_name = "FILE", default_value = node_config::node_toml::DEFAULT_PATH)]
    pub config: PathBuf,
}

pub fn execute(args: &PrepareArgs) -> Result<Exit, UserError> {
    let (config, report) = super::run::read(&args.config)?;
    let invalid = || UserError::usage(format!("{}: {}", report.name, report.summary()));
    let config = config.ok_or_else(|| invalid().hint(format!("pontoon check {}", report.name)))?;
    let file = std::path::absolute(&args.config).map_err(|error| invalid().why(error))?;
    let report = |change: String| stderr::print(Level::INFO, &change);
    // The unit starts the daemon even if a path cannot be prepared, so the settings do not wait for that.
    if runtime_dir().is_some() && !config.is_witness() {
        tcp_tracking::relax().into_iter().chain(reassembly::harden()).for_each(report);
    }
    prepare(&file, &config, &report).map(|()| Exit::Done)
}
