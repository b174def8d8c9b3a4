//! Replaces small files atomically.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Replaces the file `name` in `dir`. Blocks until it is on disk; a power cut leaves the old or the new content.
pub fn replace(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    replace_with_mode(dir, name, content, 0o666)
}

/// Like `replace`, with the permissions of the new file before the umask.
pub fn replace_with_mode(dir: &Path, name: &str, content: &[u8], mode: u32) -> io::Result<()> {
    let fresh = dir.join(name).with_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(mode).open(&fresh)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(fresh, dir.join(name))?;
    File::open(dir)?.sync_all()
}
