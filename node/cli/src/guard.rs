//! `pontoon guard`: installs the guard and the blackholes from the data directory. Needs no daemon and no network.

use std::path::{Path, PathBuf};

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::counted;
use node_api::rows;
use node_config::node_toml;
use node_steering::SavedGuard;
use serde::Serialize;

use super::Context;

#[derive(Debug, Args)]
pub struct GuardArgs {
    /// The node configuration
    #[arg(long, value_name = "FILE", default_value = node_toml::DEFAULT_PATH)]
    pub config: PathBuf,
}

#[derive(Debug, Serialize)]
struct Guarded {
    networks: usize,
}

pub fn execute(args: &GuardArgs, context: &Context) -> Result<Exit, UserError> {
    let read = super::run::read(&args.config).and_then(|(config, report)| {
        config.ok_or_else(|| UserError::usage(format!("{}: {}", report.name, report.summary())))
    });
    let config = match read {
        Ok(config) => config,
        // The daemon will not start either, so the host would forward in clear until the file is corrected.
        Err(error) => {
            let networks = counted(restore(Path::new(node_toml::DATA_DIR))? as u64, "network");
            let what = format!("{}; guarding {networks} from {}", error.what, node_toml::DATA_DIR);
            return Err(UserError { what, ..error }.hint(format!("pontoon check {}", args.config.display())));
        }
    };
    let networks = if config.is_witness() { 0 } else { restore(&config.data_dir)? };
    context.finish(&Guarded { networks }, text, |it| rows!(it => networks))
}

fn restore(data_dir: &Path) -> Result<usize, UserError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .and_then(|runtime| runtime.block_on(SavedGuard::restore(data_dir)))
        .map_err(|error| UserError::failed("cannot install the guard").why(error).hint("pontoon doctor"))
}

fn text(guarded: &Guarded) -> String {
    match guarded.networks {
        0 => "this node has saved no networks to guard\n".to_owned(),
        count => format!("cleartext to {} is blocked\n", counted(count as u64, "network")),
    }
}
