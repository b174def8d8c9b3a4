//! Creates the demo's private namespaces, without external programs.
//!
//! ```text
//!   unshare(user, network, mount)  ->  uid_map, gid_map  ->  everything private  ->  an empty /run
//! ```
//!
//! In its own user namespace the process is root, which suffices for devices, addresses and TUN. Real root skips the
//! user namespace, because some systems forbid it. The namespaces disappear with their last process. See namespaces(7)
//! and user_namespaces(7).

use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{getegid, geteuid};
use node_api::error::{StartError, UserError};

/// Directory of the control sockets: the default path, on a private file system.
pub const RUN_DIR: &str = "/run/pontoon";

/// The kind of sandbox, which determines how other processes can enter it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sandbox {
    /// A private user namespace, which needs no root.
    UserNamespace,
    /// Real root, without a user namespace.
    Root,
}

/// Moves this process into new namespaces. Must be called while it is single-threaded.
pub fn enter() -> Result<Sandbox, UserError> {
    check_tun_access()?;
    let (user, group) = (geteuid(), getegid());
    let namespaces = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS;
    let sandbox = match user.is_root().then(|| unshare(namespaces)) {
        Some(Ok(())) => Sandbox::Root,
        // Root without capabilities, as in many containers, is treated as an unprivileged user.
        Some(Err(_)) | None => {
            unshare(namespaces | CloneFlags::CLONE_NEWUSER).map_err(|error| namespace_error(error.into()))?;
            become_root(user.as_raw(), group.as_raw()).map_err(namespace_error)?;
            Sandbox::UserNamespace
        }
    };
    mount_private_run().map_err(namespace_error)?;
    Ok(sandbox)
}

impl Sandbox {
    /// Returns the prefix that runs a command in the namespaces of process `pid`.
    pub fn nsenter_prefix(self, pid: u32) -> String {
        match self {
            Sandbox::UserNamespace => format!("nsenter -t {pid} --user --net --mount --preserve-credentials"),
            Sandbox::Root => format!("nsenter -t {pid} --net --mount"),
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Sandbox::UserNamespace => "nothing is kept, no root needed",
            Sandbox::Root => "nothing is kept",
        }
    }
}

fn check_tun_access() -> Result<(), UserError> {
    match fs::File::options().read(true).write(true).open("/dev/net/tun") {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(UserError::failed("the demo needs permission to open /dev/net/tun")
                .why(error)
                .hint("sudo pontoon demo"))
        }
        Err(error) => Err(StartError::tun("tun0", error).user_error()),
    }
}

/// Maps the user and group to root in the new namespace. An unprivileged user must deny `setgroups` to map a group.
fn become_root(user: u32, group: u32) -> io::Result<()> {
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("0 {group} 1"))
}

fn mount_private_run() -> io::Result<()> {
    let (none, root): (Option<&str>, &str) = (None, "/");
    mount(none, root, none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), flags, Some("mode=0755"))?;
    fs::create_dir(Path::new(RUN_DIR))
}

fn namespace_error(error: io::Error) -> UserError {
    let why = match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOSPC) => "the limit user.max_user_namespaces has been reached".to_owned(),
        Some(Errno::EPERM | Errno::EACCES) => {
            "user namespaces are forbidden by a sysctl, a security module or a container's seccomp filter"
                .to_owned()
        }
        _ => error.to_string(),
    };
    let user_error = UserError::failed("the demo cannot create namespaces on this machine").why(why);
    if geteuid().is_root() {
        return user_error.hint("in a container: start it with --cap-add SYS_ADMIN --device /dev/net/tun");
    }
    user_error.hint("sudo pontoon demo")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_error_has_cause_and_hint() {
        for (errno, why) in [(libc::EPERM, "forbidden"), (libc::ENOSPC, "max_user_namespaces")] {
            let user_error = namespace_error(io::Error::from_raw_os_error(errno));
            assert!(user_error.why.as_deref().is_some_and(|text| text.contains(why)), "{user_error}");
            assert_eq!(user_error.tries.len(), 1);
        }
    }

    #[test]
    fn nsenter_prefix_matches_sandbox_kind() {
        assert!(Sandbox::UserNamespace.nsenter_prefix(7).starts_with("nsenter -t 7 --user"));
        assert!(!Sandbox::Root.nsenter_prefix(7).contains("--user"));
    }
}
