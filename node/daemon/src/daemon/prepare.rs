//! `pontoon prepare`, which the unit runs as root before each start: gives the unit's user access to the paths in `node.toml`.
//!
//! It changes no path that leads through a directory of that user, who could make it name another file.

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
const SEARCH: u32 = 0o1;

/// Prepares the paths of `config`, which was read from the absolute path `file`, and reports each change to `report`.
/// A failure for one path does not affect the others.
pub fn prepare(file: &Path, config: &NodeConfig, report: &dyn Fn(String)) -> Result<(), UserError> {
    let not_in_unit =
        || UserError::usage("this command is a step of pontoon.service").hint("systemctl start pontoon");
    let runtime_dir = runtime_dir().ok_or_else(not_in_unit)?;
    // systemd has given it to the unit's `User=` and `Group=`.
    let owner = fs::metadata(&runtime_dir).map_err(|error| not_in_unit().why(error))?;
    let user = User { uid: owner.uid(), gid: owner.gid(), runtime_dir, report };
    if user.controls(file) || user.owns(file) {
        return Ok(());
    }
    node_control::ensure_not_running(&config.control_socket)?;
    let mut failures = Vec::new();
    let mut step = |path: &Path, action: &dyn Fn(&Path) -> io::Result<()>| {
        if !user.controls(path)
            && !path.starts_with(seal::CREDENTIALS)
            && let Err(error) = action(path)
        {
            failures.push(format!("{}: {error}", path.display()));
        }
    };
    step(&config.data_dir, &|dir| user.give_data_dir(dir, file));
    step(&config.control_socket, &|socket| user.link_socket(socket));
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
    if let Some(target) = config.control_socket.read_link().ok().filter(|target| target.starts_with(&dir)) {
        config.control_socket = target;
    }
    if config.storage_key.as_ref().is_some_and(|key| File::open(key).is_err()) && dir.join(KEY_COPY).exists()
    {
        config.storage_key = Some(dir.join(KEY_COPY));
    }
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

    fn controls(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|dir| self.owns(dir))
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
