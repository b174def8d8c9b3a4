//! Writes files with keys and certificates: private to the user where they are secret, and never half written.

use std::io;
use std::path::Path;

use node_api::error::{UserError, describe_io_error};
use raft_base::file;
pub use raft_base::file::{PUBLIC, SECRET};

/// Creates a directory and its parents, private to the user.
pub fn create_dir(dir: &Path) -> Result<(), UserError> {
    file::create_dir(dir).map_err(|error| write_error(dir, &error))
}

/// Returns whether anything has this name, even a dangling link.
pub fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Creates or replaces a file atomically and durably. A symbolic link of that name is replaced, not followed.
pub fn write(path: &Path, content: &[u8], mode: u32) -> Result<(), UserError> {
    file::replace(path, content, mode).map_err(|error| write_error(path, &error))
}

pub fn write_error(path: &Path, error: &io::Error) -> UserError {
    UserError::failed(format!("cannot write {}", path.display())).why(describe_io_error(error))
}
