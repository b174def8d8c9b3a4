//! Writes files with keys and certificates: private to the user where they are secret, and never half written.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use node_api::error::{UserError, describe_io_error};

pub const SECRET: u32 = 0o600;
pub const PUBLIC: u32 = 0o644;

/// Creates a directory and its parents, private to the user.
pub fn create_dir(dir: &Path) -> Result<(), UserError> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| write_error(dir, &error))
}

/// Returns whether anything has this name, even a dangling link.
pub fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Creates or replaces a file atomically. A symbolic link of that name is replaced, not followed.
pub fn write(path: &Path, content: &[u8], mode: u32) -> Result<(), UserError> {
    let fresh = path.with_added_extension(format!("{}.new", std::process::id()));
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&fresh);
    let mut file = file.map_err(|error| write_error(path, &error))?;
    file.write_all(content).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&fresh, path)).map_err(
        |error| {
            // The error of the write is the one to report.
            let _ = fs::remove_file(&fresh);
            write_error(path, &error)
        },
    )
}

pub fn write_error(path: &Path, error: &io::Error) -> UserError {
    UserError::failed(format!("cannot write {}", path.display())).why(describe_io_error(error))
}
