//! Irreversible restrictions that a process places on itself: capabilities, Landlock, seccomp and core dumps.
//!
//! Except for core dumps, each applies to the calling thread and to the threads that it creates later, and outlasts `execve`.

mod files;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod syscalls;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

pub use files::restrict_files;
use nix::errno::Errno;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};
use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities, set_no_new_privs};
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
pub use syscalls::restrict_syscalls;

/// Fails, because there is no list of system calls for this architecture.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub fn restrict_syscalls() -> io::Result<()> {
    Err(io::Error::other("there is no filter for this architecture"))
}

/// Disables core dumps, and tracing by other processes of the same user. Call it again after `execve`.
pub fn disable_core_dumps() -> io::Result<()> {
    // The limit alone does not stop a dump to a pipe.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?)
}

/// Drops all capabilities but `kept`. With `no_new_privs`, not even root regains one by `execve`.
pub fn limit_capabilities(kept: CapabilitySet) -> io::Result<()> {
    set_no_new_privs(true)?;
    let mut sets = capabilities(None)?;
    for set in [&mut sets.effective, &mut sets.permitted, &mut sets.inheritable] {
        *set &= kept;
    }
    Ok(set_capabilities(None, sets)?)
}

/// Runs `serve` in a child process without capabilities. The other end of its socket becomes this process's standard input,
/// so that it outlasts `execve`. Fails if this process has several threads.
pub fn fork_unprivileged(serve: impl FnOnce(UnixStream) -> io::Result<()>) -> io::Result<()> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other("the process already has several threads"));
    }
    let (parent, child) = UnixStream::pair()?;
    // SAFETY: there is no other thread, so no lock is held and the child may run any code.
    if unsafe { fork() }?.is_child() {
        drop(parent);
        let served = limit_capabilities(CapabilitySet::empty()).and_then(|()| serve(child));
        std::process::exit(served.is_err().into());
    }
    // SAFETY: both descriptors are open, and the standard input stays so.
    Errno::result(unsafe { libc::dup2(parent.as_raw_fd(), libc::STDIN_FILENO) })?;
    Ok(())
}

/// Fails if an inherited seccomp filter kills a process for one of `calls`, as that of an earlier release's unit does.
fn check_not_fatal(calls: &[libc::c_long]) -> io::Result<()> {
    // SAFETY: the child makes only raw system calls, which their invalid arguments leave without effect.
    let child = unsafe {
        let ForkResult::Parent { child } = fork()? else {
            for &call in calls {
                libc::syscall(call, -1_isize, -1_isize, -1_isize, -1_isize);
            }
            libc::_exit(0)
        };
        child
    };
    match waitpid(child, None) {
        Ok(WaitStatus::Signaled(..)) => {
            Err(io::Error::other("the system call filter of the unit or container forbids it"))
        }
        _ => Ok(()),
    }
}
