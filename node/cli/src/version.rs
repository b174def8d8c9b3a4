//! `pontoon version`.

use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{Version, rows};
use node_control::wire;
use node_daemon::daemon::fault_injection;

use super::Context;

pub fn execute(context: &Context) -> Result<Exit, UserError> {
    context.finish(&current(context.entries.commit), text, rows)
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

fn rows(it: &Version) -> Rows {
    rows!(it => version, profile, target, control, faults = it.faults.join(","), commit, cluster_version)
}
