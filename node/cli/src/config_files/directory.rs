//! Writes a source to a directory: private to the user, without replacing anything, and completely or not at all.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use node_api::error::UserError;
use node_config::portable::MAIN_FILE;
use node_config::{GatewaySource, read_bounded};
use node_pki::files::{create_dir, write_error};

/// Writes `source` to `dir`. Returns the path of the main file and the names of the others, relative to `dir`.
///
/// A referenced file that exists with the same content is left as it is, so `dir` may be the one that it came from.
pub fn write(source: &GatewaySource, dir: &Path) -> Result<(PathBuf, Vec<String>), UserError> {
    let relocated = source.relocated();
    let source = relocated.as_ref().unwrap_or(source);
    let main = dir.join(MAIN_FILE);
    let refuse = |path: &Path, why: &str| {
        UserError::failed(format!("{} {why}; nothing was written", path.display()))
            .hint("name an empty directory")
    };
    if main.symlink_metadata().is_ok() {
        return Err(refuse(&main, "exists"));
    }
    let mut files = Vec::new();
    let mut folders = BTreeSet::from([dir.to_owned()]);
    for (name, content) in source.named_files() {
        let path = dir.join(name);
        if path.symlink_metadata().is_ok() {
            match read_bounded(&path, content.len()) {
                Ok(found) if found == content.as_bytes() => continue,
                _ => return Err(refuse(&path, "exists with other content")),
            }
        }
        for (at, _) in name.match_indices('/') {
            let folder = dir.join(&name[..at]);
            if folders.insert(folder.clone()) && folder.is_symlink() {
                return Err(refuse(&folder, "is a symbolic link"));
            }
        }
        files.push((path, content.as_bytes()));
    }
    files.push((main.clone(), source.toml.as_bytes()));

    folders.iter().try_for_each(|folder| create_dir(folder))?;
    let mut created = Vec::new();
    for (path, content) in &files {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        if let Err(error) = file.inspect(|_| created.push(path)).and_then(|mut file| file.write_all(content))
        {
            for path in created {
                // The error of the write is the one to report.
                let _ = fs::remove_file(path);
            }
            return Err(write_error(path, &error));
        }
    }
    Ok((main, source.named_files().map(|(name, _)| name.clone()).collect()))
}

/// `path with 2 files`.
pub fn describe(main: &str, files: &[String]) -> String {
    match files.len() {
        0 => main.to_owned(),
        1 => format!("{main} with 1 file"),
        count => format!("{main} with {count} files"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use crypto::Secret;

    use super::*;

    fn source(name: &str) -> GatewaySource {
        let toml = format!("[secrets.a]\npsk = {{ file = \"{name}\" }}\n");
        GatewaySource { toml, files: [(name.to_owned(), Secret::from_slice(b"key"))].into() }
    }

    #[test]
    fn files_are_private_and_stay_in_the_directory() {
        let outer = tempfile::tempdir().unwrap();
        let absolute = outer.path().join("a.psk").display().to_string();
        for (name, dir) in [("../a.psk", "one"), (absolute.as_str(), "two")] {
            let dir = outer.path().join(dir);
            let (main, files) = write(&source(name), &dir).unwrap();
            assert_eq!(files, ["files/a.psk"]);
            for (path, mode) in [(main, 0o600), (dir.join("files/a.psk"), 0o600), (dir.join("files"), 0o700)]
            {
                assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode, "{path:?}");
            }
        }
        assert_eq!(fs::read_dir(outer.path()).unwrap().count(), 2);
    }

    #[test]
    fn nothing_is_replaced_and_no_link_is_followed() {
        let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(dir.path().join("same"), "key").unwrap();
        fs::write(dir.path().join("other"), "old").unwrap();
        symlink(elsewhere.path(), dir.path().join("link")).unwrap();
        let refusal = |name: &str| write(&source(name), dir.path()).unwrap_err().what;
        assert!(refusal("other").contains("exists with other content"));
        assert!(refusal("link/a").contains("is a symbolic link"));
        assert_eq!(fs::read(dir.path().join("other")).unwrap(), b"old");
        write(&source("same"), dir.path()).unwrap();
        assert!(refusal("new").contains("gateway.toml exists"));
        assert!(!dir.path().join("new").exists() && fs::read_dir(elsewhere.path()).unwrap().count() == 0);
    }
}
