//! SIGHUP for a process that has work to do before it ends.

use std::mem::MaybeUninit;

use nix::sys::signal::{SigHandler, Signal, raise, signal};

/// Returns whether this process ignores SIGHUP, as under `nohup`. A handler would undo that.
pub fn is_ignored() -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action, the call only writes the current one. All zeros are a valid `sigaction` too.
    unsafe {
        libc::sigaction(libc::SIGHUP, std::ptr::null(), action.as_mut_ptr());
        action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// Ends this process as SIGHUP does without a handler. Returns in the first process of a container, which is exempt.
pub fn end_process() {
    // SAFETY: the default action runs no code in this process.
    if unsafe { signal(Signal::SIGHUP, SigHandler::SigDfl) }.is_ok() {
        let _ = raise(Signal::SIGHUP);
    }
}
