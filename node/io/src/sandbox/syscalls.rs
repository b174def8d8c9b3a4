//! Limits the system calls to those that the daemon, its libraries and the C library's resolver make (seccomp(2)).
//!
//! The calls of the packet path are allowed whatever their arguments. Linux 5.11 and later cache such a result, and do not
//! run the filter for them.

use std::collections::BTreeMap;
use std::io;

use libc::*;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

#[rustfmt::skip]
const ALLOWED: &[c_long] = &[
    // Descriptors
    SYS_read, SYS_readv, SYS_pread64, SYS_preadv, SYS_write, SYS_writev, SYS_pwrite64, SYS_pwritev, SYS_lseek,
    SYS_close, SYS_dup, SYS_dup3, SYS_fcntl, SYS_pipe2, SYS_eventfd2, SYS_epoll_create1, SYS_epoll_ctl,
    SYS_epoll_pwait, SYS_epoll_pwait2, SYS_ppoll, SYS_pselect6,
    // Files
    SYS_openat, SYS_fstat, SYS_newfstatat, SYS_statx, SYS_statfs, SYS_fstatfs, SYS_faccessat, SYS_faccessat2,
    SYS_readlinkat, SYS_getdents64, SYS_getcwd, SYS_mkdirat, SYS_unlinkat, SYS_renameat2, SYS_fchmod,
    SYS_fchmodat, SYS_flock, SYS_ftruncate, SYS_fallocate, SYS_fsync, SYS_fdatasync, SYS_syncfs,
    // Sockets
    SYS_socketpair, SYS_bind, SYS_listen, SYS_accept4, SYS_connect, SYS_shutdown, SYS_getsockname,
    SYS_getpeername, SYS_getsockopt, SYS_setsockopt, SYS_sendto, SYS_sendmsg, SYS_sendmmsg, SYS_recvfrom,
    SYS_recvmsg, SYS_recvmmsg,
    // Memory
    SYS_brk, SYS_mmap, SYS_mremap, SYS_munmap, SYS_mprotect, SYS_madvise, SYS_msync, SYS_membarrier,
    // Threads
    SYS_futex, SYS_set_robust_list, SYS_set_tid_address, SYS_rseq, SYS_sched_yield, SYS_sched_getaffinity,
    SYS_getcpu, SYS_getpriority, SYS_setpriority, SYS_prctl, SYS_exit,
    // Signals and time
    SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack, SYS_restart_syscall, SYS_kill,
    SYS_tkill, SYS_tgkill, SYS_clock_gettime, SYS_clock_getres, SYS_gettimeofday, SYS_clock_nanosleep,
    SYS_nanosleep, SYS_timerfd_create, SYS_timerfd_settime,
    // The process
    SYS_execve, SYS_wait4, SYS_exit_group, SYS_getpid, SYS_getppid, SYS_gettid, SYS_getuid, SYS_geteuid,
    SYS_getgid, SYS_getegid, SYS_prlimit64, SYS_getrusage, SYS_getrandom, SYS_uname, SYS_sysinfo,
];

#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const ALLOWED_ON_ARCH: &[c_long] = &[
    SYS_renameat, SYS_sync_file_range, SYS_open, SYS_stat, SYS_lstat, SYS_access, SYS_readlink, SYS_mkdir,
    SYS_rmdir, SYS_unlink, SYS_rename, SYS_chmod, SYS_dup2, SYS_poll, SYS_epoll_wait, SYS_time,
    SYS_arch_prctl,
];

/// `renameat` and `sync_file_range`, for which the `libc` crate has no constants here.
#[cfg(target_arch = "aarch64")]
const ALLOWED_ON_ARCH: &[c_long] = &[38, 84];

/// Installs the filter. Any other call fails with ENOSYS, so that a library falls back to an older one, as from `clone3`,
/// whose arguments a filter cannot read.
pub fn restrict_syscalls() -> io::Result<()> {
    super::check_not_fatal(&[SYS_seccomp])?;
    seccompiler::apply_filter(&program().map_err(io::Error::other)?).map_err(io::Error::other)
}

fn program() -> Result<BpfProgram, BackendError> {
    let rule = |argument, test, value: c_int| {
        SeccompRule::new(vec![SeccompCondition::new(argument, SeccompCmpArgLen::Dword, test, value as u64)?])
    };
    let mut rules: BTreeMap<_, _> =
        ALLOWED.iter().chain(ALLOWED_ON_ARCH).map(|&call| (call, Vec::new())).collect();
    let thread = rule(0, SeccompCmpOp::MaskedEq(CLONE_THREAD as u64), CLONE_THREAD)?;
    let exit_helper = rule(0, SeccompCmpOp::Eq, CLONE_VM)?;
    rules.insert(SYS_clone, vec![thread, exit_helper]);
    let families = [AF_UNIX, AF_INET, AF_INET6, AF_NETLINK, AF_PACKET].into_iter();
    rules.insert(
        SYS_socket,
        families.map(|family| rule(0, SeccompCmpOp::Eq, family)).collect::<Result<_, _>>()?,
    );
    // This request types into the terminal from which the daemon was started.
    rules.insert(SYS_ioctl, vec![rule(1, SeccompCmpOp::Ne, TIOCSTI as c_int)?]);
    let refusal = SeccompAction::Errno(ENOSYS as u32);
    SeccompFilter::new(rules, refusal, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?.try_into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows the filter for `call`, and returns whether it allows it without loading an argument.
    fn is_cached(call: c_long) -> bool {
        let program = program().unwrap();
        // The check of the architecture precedes the load of the call's number.
        let mut at =
            program.iter().position(|it| (u32::from(it.code), it.k) == (BPF_LD | BPF_ABS, 0)).unwrap();
        loop {
            at += 1;
            let step = &program[at];
            at += match u32::from(step.code) {
                BPF_RET => return step.k == SECCOMP_RET_ALLOW,
                BPF_JMP => step.k as usize,
                code if code != BPF_JMP | BPF_JEQ => return false,
                _ => usize::from(if c_long::from(step.k) == call { step.jt } else { step.jf }),
            };
        }
    }

    #[test]
    fn kernel_can_cache_the_calls_of_the_packet_path() {
        for call in [
            SYS_recvmmsg,
            SYS_sendmmsg,
            SYS_read,
            SYS_writev,
            SYS_epoll_pwait,
            SYS_futex,
            SYS_clock_nanosleep,
        ] {
            assert!(is_cached(call), "{call}");
        }
        assert!(!is_cached(SYS_socket) && !is_cached(SYS_mount));
    }
}
