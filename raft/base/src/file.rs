//! Replaces files atomically and durably. Every function blocks until its change is on disk.
//!
//! ```text
//!   write NAME-unfinished-ID ──> sync it ──> rename it to NAME ──> sync the directory
//! ```
//!
//! Each write has a temporary file of its own, so concurrent ones never mix their contents. It first removes those of
//! earlier writes, which a crash may have left with secrets in them. An earlier write that is still running then fails.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The permissions of a file that only its owner may read.
pub const SECRET: u32 = 0o600;
pub const PUBLIC: u32 = 0o644;

/// Creates or replaces a file, with the permissions `mode` before the umask. A power cut during the call leaves the old or
/// the new content. A symbolic link is replaced, not followed.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let prefix = format!("{}-unfinished-", path.file_name().ok_or(ErrorKind::IsADirectory)?.display());
    remove_unfinished(parent(path), &prefix);
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let unfinished = path.with_file_name(format!("{prefix}{}-{number}", std::process::id()));
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&unfinished)?;
    file.write_all(content).and_then(|()| finish(&file, &unfinished, path)).inspect_err(|_| {
        // A partial file would keep a full disk full. It is gone if the rename has succeeded.
        let _ = fs::remove_file(&unfinished);
    })
}

/// Renames the written `file` from `unfinished` to `path`, in the same directory. For content that is written in pieces.
pub fn finish(file: &File, unfinished: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(unfinished, path)?;
    sync_name(file, path)
}

/// Creates a directory and its parents where they are missing, private to the user.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> =
        dir.ancestors().take_while(|it| !it.as_os_str().is_empty() && !it.exists()).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    missing.into_iter().try_for_each(|created| sync_name(&File::open(created)?, created))
}

/// Makes the directory entry `path` of `file` durable.
fn sync_name(file: &File, path: &Path) -> io::Result<()> {
    match File::open(parent(path)).and_then(|dir| dir.sync_all()) {
        // A directory may be writable but not readable, and some network file systems cannot sync one.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => {
            rustix::fs::syncfs(file).or(Err(error))
        }
        result => result,
    }
}

fn remove_unfinished(dir: &Path, prefix: &str) {
    let is_id = |id: &str| {
        id.split_once('-')
            .is_some_and(|(process, number)| [process, number].iter().all(|it| it.parse::<u64>().is_ok()))
    };
    for entry in fs::read_dir(dir).into_iter().flatten().map_while(Result::ok) {
        if entry.file_name().to_string_lossy().strip_prefix(prefix).is_some_and(is_id) {
            // In a shared directory it may belong to another user, which does not hinder this write.
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn only_the_file_and_its_leftovers_are_touched() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        for name in ["key-unfinished-1-0", "key-unfinished-notes", "key.tmp"] {
            fs::write(path(name), "old").unwrap();
        }
        symlink("key.tmp", path("key")).unwrap();
        replace(&path("key"), b"new", SECRET).unwrap();
        assert_eq!(["key", "key.tmp"].map(|name| fs::read_to_string(path(name)).unwrap()), ["new", "old"]);
        assert_eq!(path("key").metadata().unwrap().mode() & 0o777, SECRET);

        create_dir(&path("dir")).unwrap();
        replace(&path("dir"), b"new", SECRET).unwrap_err();
        let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["dir", "key", "key-unfinished-notes", "key.tmp"]);
    }
}
