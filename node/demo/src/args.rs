//! The arguments of `pontoon demo`. The demo is implemented in `demo`.

use clap::{Args, ValueEnum};
use node_config::units;

#[derive(Clone, Debug, Args)]
pub struct DemoArgs {
    /// Number of nodes [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub nodes: Option<u8>,
    /// The node to kill during the download
    #[arg(long, value_enum, default_value_t = Kill::Owner)]
    pub kill: Kill,
    /// Drain the owner instead of killing a node
    #[arg(long, conflicts_with = "kill")]
    pub drain: bool,
    /// Size of the download
    #[arg(long, default_value = "256MiB", value_parser = size)]
    pub size: u64,
    /// Leave everything running afterwards, with more clients and the web console
    #[arg(long)]
    pub keep: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kill {
    /// The node that owns the tunnel
    Owner,
    /// The Raft leader
    Leader,
    /// No node
    None,
}

fn size(text: &str) -> Result<u64, String> {
    match units::bytes(text) {
        Some(bytes) if bytes > 0 => Ok(bytes),
        _ => Err("expected a number and a unit: KiB, MiB, GiB, kB, MB or GB".to_owned()),
    }
}
