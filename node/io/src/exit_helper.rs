//! A child process that makes the kernel close this process's sockets before it frees its memory.
//!
//! The other nodes detect a crash by the closed sockets. Linux first frees the memory of an exiting process, in a time
//! that grows with the number of tunnels, unless another process shares that memory. The helper shares the memory and
//! no socket, and sleeps until a pipe from this process closes. If both are killed, the detection is only slower.
//!
//! `node_daemon::daemon::crash_detection` describes the whole mechanism.

use std::ffi::{c_int, c_void};
use std::io::{self, PipeWriter};
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::NonNull;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

const STACK_LEN: usize = 16 * 1_024;

/// The running helper. Dropping this ends it.
#[derive(Debug)]
pub struct ExitHelper {
    pid: Pid,
    memory: NonNull<Memory>,
    _pipe: PipeWriter,
}

/// All the memory that the helper uses.
#[repr(C, align(16))]
struct Memory {
    stack: [u8; STACK_LEN],
    /// The reading and the writing end.
    pipe: [RawFd; 2],
}

impl ExitHelper {
    /// Starts the helper. Call this before opening sockets or installing signal handlers, which it would inherit.
    pub fn start() -> io::Result<ExitHelper> {
        let (reader, writer) = io::pipe()?;
        let pipe = [reader.as_raw_fd(), writer.as_raw_fd()];
        let memory = NonNull::from(Box::leak(Box::new(Memory { stack: [0; STACK_LEN], pipe })));
        // SAFETY: `pipe` directly follows the stack, so its address is both the aligned top of that stack and the
        // argument of `wait_for_parent`. Only the helper uses this memory until `drop` has reaped it.
        let pid = unsafe {
            let top = memory.as_ptr().byte_add(STACK_LEN).cast::<c_void>();
            libc::clone(wait_for_parent, top, libc::CLONE_VM, top)
        };
        Ok(ExitHelper { pid: Pid::from_raw(Errno::result(pid)?), memory, _pipe: writer })
    }
}

impl Drop for ExitHelper {
    fn drop(&mut self) {
        // A child without an exit signal is reaped only here, so the ID is still the helper's.
        let _ = kill(self.pid, Signal::SIGKILL);
        if waitpid(self.pid, Some(WaitPidFlag::__WCLONE)).is_ok() {
            // SAFETY: the pointer is from a `Box`, and the helper has exited.
            drop(unsafe { Box::from_raw(self.memory.as_ptr()) });
        }
    }
}

extern "C" fn wait_for_parent(pipe: *mut c_void) -> c_int {
    let mut byte = 0u8;
    // SAFETY: `pipe` points to `Memory::pipe`. The helper has the thread-local storage of its parent and must not write
    // to it, so it makes only raw system calls, and only ones that do not fail.
    unsafe {
        let [reader, writer] = *pipe.cast::<[RawFd; 2]>();
        libc::syscall(libc::SYS_close, writer);
        libc::syscall(libc::SYS_prctl, libc::PR_SET_NAME, c"exit-helper".as_ptr());
        libc::syscall(libc::SYS_read, reader, &raw mut byte, 1usize);
    }
    0
}

#[cfg(test)]
mod tests {
    use nix::sys::wait::{Id, WaitStatus, waitid};

    use super::*;

    #[test]
    fn helper_exits_when_its_pipe_closes_and_is_reaped_on_drop() {
        let mut helper = ExitHelper::start().unwrap();
        let (pid, exit) = (helper.pid, WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT | WaitPidFlag::__WCLONE);
        assert_eq!(waitid(Id::Pid(pid), exit | WaitPidFlag::WNOHANG), Ok(WaitStatus::StillAlive));
        helper._pipe = io::pipe().unwrap().1;
        assert_eq!(waitid(Id::Pid(pid), exit), Ok(WaitStatus::Exited(pid, 0)));
        drop(helper);
        assert_eq!(waitid(Id::Pid(pid), exit), Err(Errno::ECHILD));
    }
}
