//! Limits writing, execution and signals with Landlock (landlock(7)).
//!
//! Reading is left to the file permissions, because name resolution reads whatever the host's NSS modules need.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, AccessFs, BitFlags, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    RulesetStatus, Scope, make_bitflags,
};
use rustix::fs::{Mode, OFlags};

/// Allows only changing the contents of the directories `own`, writing to existing files in `writable`, and executing this
/// program again. A path that does not exist gets no rights. Returns false if the kernel can enforce only a part.
pub fn restrict_files(own: &[PathBuf], writable: &[&str]) -> io::Result<bool> {
    super::check_not_fatal(&[
        libc::SYS_landlock_create_ruleset,
        libc::SYS_landlock_add_rule,
        libc::SYS_landlock_restrict_self,
    ])?;
    let write = AccessFs::WriteFile | AccessFs::Truncate;
    let change =
        write | make_bitflags!(AccessFs::{MakeReg | MakeDir | MakeSock | RemoveFile | RemoveDir | Refer});
    let programs = [Some(PathBuf::from("/proc/self/exe")), loader_dir()];
    let rules: Vec<_> = (own.iter().map(|dir| (dir.as_path(), change)))
        .chain(writable.iter().map(|path| (Path::new(path), write)))
        .chain(programs.iter().flatten().map(|path| (path.as_path(), AccessFs::Execute.into())))
        .filter_map(|(path, rights)| {
            Some((rustix::fs::open(path, OFlags::PATH, Mode::empty()).ok()?, rights))
        })
        .collect();
    // A rule belongs to an inode, and /proc creates a new one for a path that has left the cache. The descriptors
    // therefore stay open, also across `execve`.
    match enforce(rules.leak()).map_err(io::Error::other)? {
        RulesetStatus::NotEnforced => Err(io::Error::other("the kernel or the container does not offer it")),
        status => Ok(status == RulesetStatus::FullyEnforced),
    }
}

fn enforce(rules: &[(OwnedFd, BitFlags<AccessFs>)]) -> Result<RulesetStatus, RulesetError> {
    let handled = AccessFs::from_write(ABI::V3) | AccessFs::Execute;
    let mut ruleset = Ruleset::default().handle_access(handled)?.scope(Scope::Signal)?.create()?;
    for (path, rights) in rules {
        ruleset = ruleset.add_rule(PathBeneath::new(path, *rights))?;
    }
    Ok(ruleset.restrict_self()?.ruleset)
}

/// Returns the directory of the dynamic loader, which the kernel executes with this program. A rule for the file itself
/// would end with the next upgrade of the C library.
fn loader_dir() -> Option<PathBuf> {
    // SAFETY: `Dl_info` is valid when zeroed, and `dladdr` accepts any address. The name lives as long as the loader.
    let name = unsafe {
        let mut info: libc::Dl_info = std::mem::zeroed();
        let found = libc::dladdr(libc::getauxval(libc::AT_BASE) as *const libc::c_void, &raw mut info);
        (found != 0 && !info.dli_fname.is_null()).then(|| CStr::from_ptr(info.dli_fname))?
    };
    Some(Path::new(OsStr::from_bytes(name.to_bytes())).canonicalize().ok()?.parent()?.to_owned())
}
