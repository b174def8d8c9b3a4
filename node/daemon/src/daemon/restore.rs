//! The daemon's support for restored disks (`docs/internals/discontinuities.md`): the location of the high-water mark, and the health
//! codes.

use std::path::{Path, PathBuf};

use node_api::output::agreeing;
use node_config::NodeConfig;
use node_config::node_toml::CONTROL_SOCKET;
use node_observe::{HealthCode, Observe};
use raft::Cluster;
use raft::continuity::Integrity;

/// Returns the control socket's directory, or the default socket's if a copy of `data_dir` would include it.
pub fn mark_dir(config: &NodeConfig) -> PathBuf {
    dir_outside(&config.data_dir, &config.control_socket)
}

fn dir_outside(data_dir: &Path, socket: &Path) -> PathBuf {
    // `components` removes the final `.`, with which `create_dir_all` cannot create a missing directory.
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.components().collect());
    let dir_of = |socket: &Path| resolved(&socket.with_file_name("."));
    let dir = dir_of(socket);
    if dir.starts_with(resolved(data_dir)) { dir_of(Path::new(CONTROL_SOCKET)) } else { dir }
}

pub fn check_health(observe: &Observe, cluster: &Cluster) {
    match cluster.integrity() {
        Integrity::Intact { .. } => observe.clear(HealthCode::LogUnverified),
        Integrity::Behind { mark, .. } => observe.raise(
            HealthCode::LogUnverified,
            format!("the log ends before entry {}, which this node may have acknowledged", mark.index),
        ),
        Integrity::Unverified => observe.raise(
            HealthCode::LogUnverified,
            "no leader has verified the log since the reboot, so this node does not vote",
        ),
    }
    let stale = cluster.state().stale().len();
    observe.check(HealthCode::StaleSas, stale > 0, || {
        format!(
            "{} a restore or a cold start, and cannot carry traffic until rekeyed",
            agreeing(stale, "SA predates", "SAs predate")
        )
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_water_mark_is_never_inside_data_dir() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let (data, link) = (root.join("data"), root.join("link"));
        std::fs::create_dir(&data).unwrap();
        std::os::unix::fs::symlink(&data, &link).unwrap();
        assert_eq!(dir_outside(&data, &root.join("control.sock")), root);
        std::fs::create_dir_all(dir_outside(&data, &root.join("missing/control.sock"))).unwrap();
        for socket in [data.join("control.sock"), data.join("run/control.sock"), link.join("control.sock")] {
            assert!(dir_outside(&data, &socket).ends_with("run/pontoon"), "{socket:?}");
        }
    }
}
