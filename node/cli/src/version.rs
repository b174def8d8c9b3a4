//! `pontoon version`.

use node_api::Version;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_control::wire;
use node_daemon::daemon::fault_injection;

use super::Context;

pub fn execute(context: &Context) -> Result<Exit, UserError> {
    context.out.document(&current(context.entries.commit), text, rows)?;
    Ok(Exit::Done)
}

fn current(commit: &str) -> Version {
    Version {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        profile: if cfg!(debug_assertions) { "debug" } else { "release" }.to_owned(),
        target: format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
        control: wire::VERSION,
        faults: fault_injection::features(),
        commit: commit.to_owned(),
        cluster_version: raft_state::supported_version(),
    }
}

fn text(version: &Version) -> String {
    let line = format!(
        "pontoon {} (commit {}, cluster version {}, {}, {})\n",
        version.version, version.commit, version.cluster_version, version.profile, version.target
    );
    if version.faults.is_empty() {
        return line;
    }
    format!("{line}built with fault injection ({}): do not use in production\n", version.faults.join(", "))
}

fn rows(version: &Version) -> Rows {
    Rows::pairs(vec![
        ("version", version.version.clone()),
        ("profile", version.profile.clone()),
        ("target", version.target.clone()),
        ("control", version.control.to_string()),
        ("faults", version.faults.join(",")),
        ("commit", version.commit.clone()),
        ("cluster_version", version.cluster_version.to_string()),
    ])
}
