//! One epoll instance per worker thread, and a waker with which other threads interrupt its wait.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::Arc;

/// Maximum number of sources reported per wait. The next wait reports the rest.
const EVENTS_MAX: usize = 16;

/// The token reserved for the waker.
const WAKER: u64 = u64::MAX;

/// Waits until any of several sources is readable (level-triggered).
#[derive(Debug)]
pub struct Poller {
    epoll: OwnedFd,
    waker: Waker,
}

/// Interrupts the wait of its poller. Cheap to clone and usable from any thread.
#[derive(Clone, Debug)]
pub struct Waker(Arc<OwnedFd>);

/// The result of a wait.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ready {
    tokens: [u32; EVENTS_MAX],
    len: usize,
    /// True if the waker was used since the last wait.
    pub woken: bool,
}

impl Ready {
    /// Returns the tokens of the readable sources.
    pub fn tokens(&self) -> &[u32] {
        &self.tokens[..self.len]
    }
}

impl Poller {
    pub fn new() -> io::Result<Poller> {
        // SAFETY: no pointers are passed; the returned descriptor is checked, new and has no other owner.
        let epoll = unsafe { owned(libc::epoll_create1(libc::EPOLL_CLOEXEC)) }?;
        // SAFETY: as above.
        let event = unsafe { owned(libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK)) }?;
        let poller = Poller { epoll, waker: Waker(Arc::new(event)) };
        poller.register(poller.waker.0.as_raw_fd(), WAKER)?;
        Ok(poller)
    }

    /// Reports `token` whenever the source is readable. Closing the source deregisters it.
    pub fn add(&self, source: BorrowedFd<'_>, token: u32) -> io::Result<()> {
        self.register(source.as_raw_fd(), u64::from(token))
    }

    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Waits until a source is readable, the waker is used or `timeout_ms` elapses; `None` waits indefinitely. A signal
    /// may end the wait early.
    pub fn wait(&self, timeout_ms: Option<u32>) -> io::Result<Ready> {
        let timeout = timeout_ms.map_or(-1, |ms| i32::try_from(ms).unwrap_or(i32::MAX));
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX];
        // SAFETY: the kernel writes at most EVENTS_MAX events to an array of that length.
        let number = unsafe {
            libc::epoll_wait(self.epoll.as_raw_fd(), events.as_mut_ptr(), EVENTS_MAX as libc::c_int, timeout)
        };
        let mut ready = Ready::default();
        if number < 0 {
            let error = io::Error::last_os_error();
            return if error.kind() == io::ErrorKind::Interrupted { Ok(ready) } else { Err(error) };
        }
        for event in &events[..number as usize] {
            if event.u64 == WAKER {
                self.waker.reset();
                ready.woken = true;
            } else {
                ready.tokens[ready.len] = event.u64 as u32;
                ready.len += 1;
            }
        }
        Ok(ready)
    }

    fn register(&self, fd: libc::c_int, token: u64) -> io::Result<()> {
        let mut event = libc::epoll_event { events: libc::EPOLLIN as u32, u64: token };
        // SAFETY: the kernel reads one event through a valid pointer and checks both descriptors.
        let result = unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), libc::EPOLL_CTL_ADD, fd, &mut event) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

impl Waker {
    /// Ends the current wait, or the next one if none is in progress. Multiple calls before a wait count as one.
    pub fn wake(&self) {
        let one = 1u64;
        // SAFETY: the kernel reads eight bytes through a valid pointer. The call fails only if the counter is full, in
        // which case the poller wakes anyway.
        unsafe { libc::write(self.0.as_raw_fd(), (&raw const one).cast(), size_of::<u64>()) };
    }

    fn reset(&self) {
        let mut count = 0u64;
        // SAFETY: the kernel writes eight bytes through a valid pointer. The call fails only if the counter is already
        // zero.
        unsafe { libc::read(self.0.as_raw_fd(), (&raw mut count).cast(), size_of::<u64>()) };
    }
}

/// Takes ownership of a descriptor returned by a system call, or returns the call's error.
///
/// # Safety
/// A non-negative `fd` must be new and have no other owner.
unsafe fn owned(fd: libc::c_int) -> io::Result<OwnedFd> {
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: guaranteed by the caller.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn source_is_reported_while_readable() {
        let poller = Poller::new().unwrap();
        let (near, mut far) = UnixStream::pair().unwrap();
        poller.add(near.as_fd(), 7).unwrap();
        assert!(poller.wait(Some(0)).unwrap().tokens().is_empty());
        far.write_all(b"x").unwrap();
        for _ in 0..2 {
            let ready = poller.wait(Some(1_000)).unwrap();
            assert_eq!((ready.tokens(), ready.woken), (&[7][..], false));
        }
    }

    #[test]
    fn waker_ends_wait_from_another_thread() {
        let poller = Poller::new().unwrap();
        let waker = poller.waker();
        let thread = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(20));
            waker.wake();
            waker.wake();
        });
        let started = Instant::now();
        assert!(poller.wait(Some(10_000)).unwrap().woken);
        assert!(started.elapsed() < Duration::from_secs(9));
        thread.join().unwrap();
        poller.wait(Some(0)).unwrap();
        assert!(!poller.wait(Some(0)).unwrap().woken);
    }

    #[test]
    fn sources_beyond_events_max_are_reported_later() {
        let poller = Poller::new().unwrap();
        let pairs: Vec<_> = (0..40).map(|_| UnixStream::pair().unwrap()).collect();
        for (token, (near, far)) in pairs.iter().enumerate() {
            poller.add(near.as_fd(), token as u32).unwrap();
            (&*far).write_all(b"x").unwrap();
        }
        let mut seen = std::collections::HashSet::new();
        for _ in 0..10 {
            seen.extend(poller.wait(Some(0)).unwrap().tokens().iter().copied());
        }
        assert_eq!(seen.len(), 40);
    }
}
