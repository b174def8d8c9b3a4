//! `pontoon prepare`, which the unit runs as root before each start: gives the unit's user access to the paths in `node.toml`.
//!
//! It uses no path that the user could make name another file: one that leads, also by a link, through a directory that the
//! user can change.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{
    DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, fchown, lchown, symlink,
};
use std::path::{Path, PathBuf};

use node_api::error::UserError;
use node_config::NodeConfig;
use raft::store::identity::DataDir;
use raft::store::seal;

/// The copy of `storage.key_file` in the runtime directory. The unit removes it when the daemon stops.
const KEY_COPY: &str = "key_file.copy";
const READ: u32 = 0o4;
const WRITE: u32 = 0o2;
const SEARCH: u32 = 0o1;
const STICKY: u32 = 0o1000;
/// Maximum depth of symbolic links, as in Linux.
const LINKS_MAX: u32 = 40;

/// Prepares the paths of `config`, which was read from the absolute path `file`, and reports each change to `report`.
/// A failure for one path does not affect the others.
pub fn prepare(file: &Path, config: &NodeConfig, report: &dyn Fn(String)) -> Result<(), UserError> {
    let not_in_unit =
        || UserError::usage("this command is a step of pontoon.service").hint("systemctl start pontoon");
    let runtime_dir = runtime_dir().ok_or_else(not_in_unit)?;
    // systemd has given it to the unit's `User=` and `Group=`.
    let owner = fs::metadata(&runtime_dir).map_err(|error| not_in_unit().why(error))?;
    let user = User { uid: owner.uid(), gid: owner.gid(), runtime_dir, report };
    if !user.admits_config(file) {
        return Ok(());
    }
    node_control::ensure_not_running(&config.control_socket)?;
    let mut failures = Vec::new();
    let mut step = |path: &Path, action: &dyn Fn(&Path) -> io::Result<()>| {
        if !path.starts_with(seal::CREDENTIALS)
            && user.admits(path)
            && let Err(error) = action(path)
        {
            failures.push(format!("{}: {error}", path.display()));
        }
    };
    step(&config.data_dir, &|dir| user.give_data_dir(dir, file));
    // The socket itself is not followed: it is a link into the user's runtime directory.
    if let Some(dir) = config.control_socket.parent().filter(|dir| !user.owns(dir)) {
        step(dir, &|_| user.link_socket(&config.control_socket));
    }
    if let Some(key) = &config.storage_key {
        step(key, &|key| create_key(config).and_then(|()| user.copy_key(key)));
    }
    // Certificates elsewhere belong to another program, whose directories may hold further keys.
    let is_beside = |path: &&Path| path.parent() == file.parent() && !path.is_symlink();
    let api_files = config.api.iter().flat_map(|api| api.files.iter().flatten()).map(PathBuf::as_path);
    for path in api_files.filter(is_beside).chain([file]).chain(config.token_file.as_deref()) {
        step(path, &|path| user.allow(path, READ));
    }
    match failures.is_empty() {
        true => Ok(()),
        false => {
            Err(UserError::failed("cannot prepare all paths for the daemon's user").why(failures.join("; ")))
        }
    }
}

/// Replaces the paths of the socket and of the storage key by what `prepare` has provided for them.
pub(super) fn use_substitutes(config: &mut NodeConfig) {
    let Some(dir) = runtime_dir() else { return };
    if let Some(target) = link_into(&config.control_socket, &dir) {
        config.control_socket = target;
    }
    if config.storage_key.as_ref().is_some_and(|key| File::open(key).is_err()) && dir.join(KEY_COPY).exists()
    {
        config.storage_key = Some(dir.join(KEY_COPY));
    }
}

/// Returns the target of `link` if it is directly in `dir`. The socket's directory becomes writable, and an earlier daemon may
/// have left a link that leaves `dir` again.
fn link_into(link: &Path, dir: &Path) -> Option<PathBuf> {
    link.read_link().ok().filter(|target| target.parent() == Some(dir))
}

/// Creates a missing `storage.key_file`, unless the data directory was sealed with one.
pub(super) fn create_key(config: &NodeConfig) -> io::Result<()> {
    match &config.storage_key {
        Some(key) if !key.exists() && !DataDir::is_sealed(&config.data_dir) => {
            seal::Keyring::open(key, true, &config.data_dir).map(drop).map_err(io::Error::other)
        }
        _ => Ok(()),
    }
}

/// Returns the runtime directory of the systemd unit, or `None` outside the unit.
pub fn runtime_dir() -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("RUNTIME_DIRECTORY")?).next()
}

/// The user and group that the daemon will run as.
struct User<'a> {
    uid: u32,
    gid: u32,
    runtime_dir: PathBuf,
    report: &'a dyn Fn(String),
}

impl User<'_> {
    fn owns(&self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|it| it.uid() == self.uid)
    }

    /// Returns whether root can trust the paths in the configuration `file`.
    fn admits_config(&self, file: &Path) -> bool {
        if self.owns(file) || !self.admits(file) {
            return false;
        }
        let is_writable = fs::metadata(file).is_ok_and(|it| self.may_write(&it));
        if is_writable {
            (self.report)(format!("nothing is prepared: user {} can write {}", self.uid, file.display()));
        }
        !is_writable
    }

    /// Returns whether the mode lets the user write a file of another owner.
    fn may_write(&self, file: &fs::Metadata) -> bool {
        let rights = if file.gid() == self.gid { file.mode() >> 3 } else { file.mode() };
        rights & WRITE != 0
    }

    /// Returns whether root can safely use `path`. Reports a refusal, except below a directory of the user, which needs no help.
    fn admits(&self, path: &Path) -> bool {
        let is_controlled = self.controls(path);
        if is_controlled && !path.ancestors().skip(1).any(|dir| self.owns(dir)) {
            let path = path.display();
            (self.report)(format!(
                "{path} is not prepared: it leads through a directory that user {} can change",
                self.uid
            ));
        }
        !is_controlled
    }

    /// Returns whether the user can change which file `path` names.
    fn controls(&self, path: &Path) -> bool {
        self.controls_within(path, LINKS_MAX)
    }

    fn controls_within(&self, path: &Path, links_left: u32) -> bool {
        // With a final slash, `read_link` would follow the link.
        let path: &Path = &path.components().collect::<PathBuf>();
        let Some(dir) = path.parent() else { return false };
        // The directory comes first, so that the other checks follow only links that the user cannot change.
        if self.controls_within(dir, links_left) || self.can_replace(dir, path) {
            return true;
        }
        let follow =
            |target: PathBuf| links_left == 0 || self.controls_within(&dir.join(target), links_left - 1);
        path.read_link().is_ok_and(follow)
    }

    /// Returns whether the user can create or replace `entry` in `dir`.
    fn can_replace(&self, dir: &Path, entry: &Path) -> bool {
        let Ok(dir) = fs::metadata(dir) else { return false };
        let is_protected =
            dir.mode() & STICKY != 0 && entry.symlink_metadata().is_ok_and(|it| it.uid() != self.uid);
        dir.uid() == self.uid || (self.may_write(&dir) && !is_protected)
    }

    fn give_data_dir(&self, dir: &Path, config_file: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let real = dir.canonicalize()?;
        if !self.owns(&real) {
            let is_new = fs::read_dir(dir)?.flatten().all(|entry| entry.file_name() == "lost+found");
            let is_ours = is_new || dir.join("lock").is_file() || DataDir::is_sealed(dir);
            if !is_ours || config_file.canonicalize()?.starts_with(&real) {
                return Err(io::Error::other(
                    "it holds other files; data_dir must be a directory of its own",
                ));
            }
            self.give(&real)?;
            (self.report)(format!("{} now belongs to user {}", dir.display(), self.uid));
        }
        self.allow(dir, SEARCH)
    }

    /// Changes the owner of a tree. Its top comes last, so that the next start finishes an interrupted change.
    fn give(&self, path: &Path) -> io::Result<()> {
        if path.symlink_metadata()?.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| self.give(&entry?.path()))?;
        }
        lchown(path, Some(self.uid), Some(self.gid))
    }

    /// Makes `socket` a link into the runtime directory, because its own directory may be shared, such as `/run`.
    fn link_socket(&self, socket: &Path) -> io::Result<()> {
        let (target, dir) = (self.runtime_dir.join("control.sock"), socket.parent().unwrap_or(socket));
        if socket.read_link().ok().as_ref() != Some(&target) {
            fs::create_dir_all(dir)?;
            if socket.symlink_metadata().is_ok_and(|it| it.file_type().is_socket()) {
                fs::remove_file(socket)?;
            }
            // The marks move with the socket. After a downgrade, an outdated one would pass a restored log as intact.
            for entry in fs::read_dir(dir)?.flatten() {
                if entry.file_name().to_string_lossy().starts_with("high-water-") {
                    fs::remove_file(entry.path())?;
                }
            }
            symlink(&target, socket)?;
            (self.report)(format!("{} is now a link to {}", socket.display(), target.display()));
        }
        self.allow(dir, SEARCH)
    }

    /// Copies the key, which may be on a read-only medium. The copy has the same mode, so that the daemon can check it.
    fn copy_key(&self, key: &Path) -> io::Result<()> {
        let path = self.runtime_dir.join(KEY_COPY);
        // `create_new` fails if a file or link remains.
        let _ = fs::remove_file(&path);
        let original = File::open(key)?;
        let mut copy = File::options().write(true).create_new(true).mode(0o400).open(path)?;
        copy.set_permissions(Permissions::from_mode(original.metadata()?.mode() & 0o777))?;
        io::copy(&mut original.take(seal::LEN_MAX + 1), &mut copy)?;
        fchown(copy, Some(self.uid), Some(self.gid))
    }

    /// Gives the group `right` to `path`, and the right to search the directories above it, wherever the user lacks them.
    /// Another group keeps its rights, since the user may be a member of it.
    fn allow(&self, path: &Path, right: u32) -> io::Result<()> {
        let real = path.canonicalize()?;
        let above = path.ancestors().skip(1).chain(real.ancestors().skip(1));
        for (path, right) in above.map(|dir| (dir, SEARCH)).chain([(path, right)]) {
            let (found, for_group) = (fs::metadata(path)?, right << 3);
            let is_shared = found.gid() != 0 && found.mode() & for_group != 0;
            if found.uid() != self.uid && found.mode() & right == 0 && !is_shared {
                let mode = (found.mode() & 0o7707) | for_group;
                fs::set_permissions(path, Permissions::from_mode(mode))?;
                chown(path, None, Some(self.gid))?;
                (self.report)(format!("{} now has group {} and mode {mode:04o}", path.display(), self.gid));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_through_a_directory_that_the_user_can_change_is_controlled() {
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);
        for (dir, mode) in [("fixed", 0o755), ("open", 0o777), ("sticky", 0o1777)] {
            fs::create_dir(at(dir)).unwrap();
            fs::set_permissions(at(dir), Permissions::from_mode(mode)).unwrap();
            fs::write(at(dir).join("key"), "").unwrap();
        }
        for (link, target) in [
            ("open/back", "../fixed"),
            ("to-fixed", "fixed/key"),
            ("to-open", "open/key"),
            ("through-open", "open/back"),
            ("with-slash", "through-open/"),
            ("loop", "loop"),
        ] {
            symlink(target, at(link)).unwrap();
        }
        let user = User { uid: 64_999, gid: 64_999, runtime_dir: PathBuf::new(), report: &drop };
        for (path, is_controlled) in [
            ("fixed/key", false),
            ("fixed/missing/key", false),
            ("to-fixed", false),
            ("sticky/key", false),
            ("sticky/missing", true),
            ("open/key", true),
            ("to-open", true),
            ("through-open/key", true),
            ("through-open/", true),
            ("with-slash/key", true),
            ("loop", true),
        ] {
            assert_eq!(user.controls(&at(path)), is_controlled, "{path}");
        }
    }

    #[test]
    fn configuration_that_the_user_can_write_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let user = User { uid: 64_999, gid: 64_999, runtime_dir: PathBuf::new(), report: &drop };
        for (mode, is_admitted) in [(0o664, true), (0o666, false)] {
            fs::set_permissions(file.path(), Permissions::from_mode(mode)).unwrap();
            assert_eq!(user.admits_config(file.path()), is_admitted, "{mode:o}");
        }
    }

    #[test]
    fn socket_link_cannot_leave_the_runtime_directory() {
        for (target, is_used) in
            [("control.sock", true), ("../control.sock", false), ("link/control.sock", false)]
        {
            let dir = tempfile::tempdir().unwrap();
            let link = dir.path().join("socket");
            symlink(dir.path().join(target), &link).unwrap();
            assert_eq!(link_into(&link, dir.path()).is_some(), is_used, "{target}");
        }
    }
}
