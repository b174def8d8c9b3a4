//! `pontoon init`: creates a cluster with this node as its first member.

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::{Initialized, rows};
use node_control::call;

use super::Context;

#[derive(Debug, Args)]
pub struct InitArgs {
    /// The name of the cluster
    #[arg(long, value_name = "CLUSTER", default_value = "pontoon", value_parser = name)]
    pub name: String,
}

pub fn execute(args: InitArgs, context: &Context) -> Result<Exit, UserError> {
    let initialized = context.call(call::Init { name: args.name })?;
    // The file that `pontoon setup` writes.
    let prepared = format!("{}/gateway.toml", super::setup::DEFAULT_DIR);
    let file = if std::path::Path::new(&prepared).exists() { prepared.as_str() } else { "gateway.toml" };
    context.finish(
        &initialized,
        |initialized| text(initialized, file),
        |it| rows!(it => cluster, node, id, created),
    )
}

pub fn text(initialized: &Initialized, file: &str) -> String {
    let Initialized { cluster, node, id, created } = initialized;
    if !created {
        return format!("{node} is already a member of the cluster {cluster}; nothing was done\n");
    }
    format!(
        "created the cluster {cluster} with {node} as its first member (id {id})\n\
         next:  pontoon config apply {file}\n\
         undo:  stop the daemon and remove its data_dir\n"
    )
}

fn name(text: &str) -> Result<String, String> {
    let fits = (1..=64).contains(&text.len())
        && text.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_' | b'.'));
    if fits { Ok(text.to_owned()) } else { Err("expected 1 to 64 letters, digits, -, _ or .".to_owned()) }
}
