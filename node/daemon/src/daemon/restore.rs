//! Chooses the location of the high-water mark, which detects a restored disk (`docs/internals/discontinuities.md`).

use std::path::{Path, PathBuf};

use node_config::NodeConfig;
use node_config::node_toml::CONTROL_SOCKET;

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
