//! `pontoon prepare`: the step of the systemd unit that runs as root before the daemon.

use std::path::PathBuf;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_daemon::daemon::prepare::prepare;
use node_observe::stderr::{self, Level};
use node_steering::tcp_tracking;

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
    if !config.is_witness() {
        tcp_tracking::relax().into_iter().for_each(|change| stderr::print(Level::INFO, &change));
    }
    prepare(&file, &config, &|change| stderr::print(Level::INFO, &change)).map(|()| Exit::Done)
}
