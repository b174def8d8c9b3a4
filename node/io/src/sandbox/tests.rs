//! Tests of what the restrictions refuse. Each confines a thread of its own.

use std::net::ToSocketAddrs;
use std::process::Command;
use std::{fs, thread};

use super::*;

fn confined(restrict: impl FnOnce() -> io::Result<()> + Send, test: impl FnOnce() + Send) {
    thread::scope(|scope| {
        scope.spawn(|| restrict().map_or_else(|error| println!("skipped: {error}"), |()| test()));
    });
}

#[test]
fn only_own_directories_change_and_only_this_program_runs() {
    let dir = tempfile::tempdir().unwrap();
    let [own, other, setting] = ["own", "other", "setting"].map(|name| dir.path().join(name));
    fs::create_dir(&own).and(fs::write(&other, "kept")).and(fs::write(&setting, "0")).unwrap();
    fs::copy("/bin/true", own.join("program")).unwrap();
    let restrict = || restrict_files(std::slice::from_ref(&own), &[setting.to_str().unwrap()]).map(drop);
    confined(restrict, || {
        raft_base::file::replace(&own.join("file"), b"text", raft_base::file::SECRET).unwrap();
        raft_base::file::create_dir(&own.join("nested/dir")).unwrap();
        fs::write(&setting, "1").unwrap();
        let refused = [
            fs::write(&other, "changed"),
            fs::write(dir.path().join("new"), ""),
            fs::remove_file(&setting),
            std::os::unix::fs::symlink(&other, own.join("link")),
            Command::new("/bin/true").status().map(drop),
            Command::new(own.join("program")).status().map(drop),
        ];
        assert_eq!(
            refused.map(|it| it.err().and_then(|error| error.raw_os_error())),
            [Some(libc::EACCES); 6]
        );
        assert_eq!(fs::read(&other).unwrap(), b"kept");
        assert!(Command::new("/proc/self/exe").arg("--list").output().unwrap().status.success());
    });
}

#[test]
fn filter_allows_threads_and_the_resolver_but_no_child_or_namespace() {
    confined(restrict_syscalls, || {
        assert!(thread::spawn(|| ("localhost", 0).to_socket_addrs().unwrap().count()).join().unwrap() > 0);
        crate::exit_helper::ExitHelper::start().unwrap();
        let dir = tempfile::tempdir().unwrap();
        raft_base::file::create_dir(&dir.path().join("own")).unwrap();
        raft_base::file::replace(&dir.path().join("own/file"), b"text", raft_base::file::SECRET).unwrap();
        assert_eq!(Command::new("/bin/true").status().unwrap_err().raw_os_error(), Some(libc::ENOSYS));
        assert_eq!(nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS), Err(Errno::ENOSYS));
        let socket = socket2::Socket::new(libc::AF_UNSPEC.into(), socket2::Type::DGRAM, None);
        assert_eq!(socket.unwrap_err().raw_os_error(), Some(libc::ENOSYS));
    });
}
