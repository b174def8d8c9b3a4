//! libc overrides for simulation: time advances only during waits, and randomness is derived from a seed.
//!
//! ```text
//!   Instant, SystemTime, SystemClock ─> clock_gettime ─┐
//!   tokio, when idle ─────────────────> epoll_wait ────┼─> this file, in a thread that has called `enter_simulation`
//!   OsRng, HashMap, openraft, tokio ──> getrandom ─────┤
//!   files on a full disk ─────────────> write ─────────┘
//! ```
//!
//! Overrides four libc functions by symbol name, in the `sim` program only. Code that makes these system calls without
//! libc, as `rustix` does, is not intercepted. Other threads of the program, and the process CPU clock, use the real
//! functions. Computation takes no simulated time on any clock.
//!
//! The global allocator is the C library's, and counts each thread's allocations for `costs`.
#![allow(unsafe_code)] // libc functions take and return raw pointers

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_uint, c_void};
use std::path::PathBuf;

const NS_PER_MS: u64 = 1_000_000;

/// Number of clock reads without a wait that counts as a busy loop, which would occupy a CPU in production.
const CLOCK_READS_MAX: u32 = 1_000_000;

thread_local! {
    /// Nanoseconds since the simulated machine booted; `None` if this thread is not simulated.
    static NOW: Cell<Option<u64>> = const { Cell::new(None) };
    /// UTC when the machine started, in nanoseconds.
    static STARTED: Cell<u64> = const { Cell::new(0) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    static LOOKS: Cell<u32> = const { Cell::new(0) };
    static FULL: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Counting;

// SAFETY: each method forwards its arguments to `System`. The counter needs no allocation and has no destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: guaranteed by the caller.
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: guaranteed by the caller.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Returns the number of this thread's allocations and reallocations so far.
pub fn allocations() -> u64 {
    ALLOCATIONS.get()
}

/// Switches this thread to simulated time and to randomness derived from `seed`.
pub fn enter_simulation(seed: u64) {
    RANDOM.set(seed);
    NOW.set(Some(0));
}

/// Sets the clocks of the machine that this thread currently simulates: its uptime and UTC, in milliseconds.
pub fn set_clocks(now_ms: u64, utc_ms: u64) {
    NOW.set(Some(now_ms * NS_PER_MS));
    STARTED.set(utc_ms.saturating_sub(now_ms) * NS_PER_MS);
    LOOKS.set(0);
}

/// Makes this thread's writes to files below `dir` fail for lack of space, until the next call.
pub fn set_full(dir: Option<PathBuf>) {
    FULL.set(dir);
}

/// Returns the real CPU time of this process.
pub fn processor_ms() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes one timespec through a valid pointer.
    unsafe { clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    time.tv_sec as u64 * 1_000 + time.tv_nsec as u64 / NS_PER_MS
}

/// Returns the next number of a seeded sequence (SplitMix64, Steele et al. 2014).
pub fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// # Safety
/// As for the libc function: `time` must point to a writable timespec.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some(now) = NOW.get().filter(|_| clock != libc::CLOCK_PROCESS_CPUTIME_ID) else {
        // SAFETY: forwards the same arguments to the system call.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int };
    };
    LOOKS.set(LOOKS.get().saturating_add(1));
    assert!(LOOKS.get() < CLOCK_READS_MAX, "busy loop: the clock is read repeatedly without waiting");
    let is_utc = clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE;
    let ns = match clock {
        // Code that paces itself by CPU time must behave identically in every run of a seed.
        libc::CLOCK_THREAD_CPUTIME_ID => 0,
        _ if is_utc => STARTED.get() + now,
        _ => now,
    };
    let (seconds, rest) = (ns / (1_000 * NS_PER_MS), ns % (1_000 * NS_PER_MS));
    // SAFETY: guaranteed by the caller.
    unsafe { *time = libc::timespec { tv_sec: seconds as libc::time_t, tv_nsec: rest as _ } };
    0
}

/// A simulation has no external events, so waiting only advances the time.
///
/// # Safety
/// As for the libc function: `events` must have space for `room` events.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut libc::epoll_event,
    room: c_int,
    timeout: c_int,
) -> c_int {
    let Some(now) = NOW.get() else {
        // SAFETY: forwards the same arguments; without a signal mask, `epoll_pwait` is equivalent.
        return unsafe { libc::epoll_pwait(epoll, events, room, timeout, std::ptr::null()) };
    };
    let ms = u64::try_from(timeout).expect("a simulated thread must not wait without a timeout");
    NOW.set(Some(now + ms * NS_PER_MS));
    // A runtime that is never idle also calls this, with a zero timeout.
    if ms > 0 {
        LOOKS.set(0);
    }
    0
}

/// # Safety
/// As for the libc function: `buffer` must have space for `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    if NOW.get().is_none() {
        // SAFETY: forwards the same arguments to the system call.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) as isize };
    }
    let mut state = RANDOM.get();
    for at in (0..len).step_by(8) {
        let number = next(&mut state).to_le_bytes();
        // SAFETY: writes at most `len - at` bytes at offset `at`, within the buffer that the caller guarantees.
        unsafe {
            let to = buffer.cast::<u8>().add(at);
            std::ptr::copy_nonoverlapping(number.as_ptr(), to, number.len().min(len - at));
        }
    }
    RANDOM.set(state);
    len as isize
}

/// # Safety
/// As for the libc function: `buffer` must hold `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(file: c_int, buffer: *const c_void, len: usize) -> isize {
    let contains =
        |dir| std::fs::read_link(format!("/proc/self/fd/{file}")).is_ok_and(|it| it.starts_with(dir));
    if FULL.try_with(|full| full.borrow().clone().is_some_and(contains)) == Ok(true) {
        // SAFETY: the pointer is to this thread's `errno`.
        unsafe { *libc::__errno_location() = libc::ENOSPC };
        return -1;
    }
    // SAFETY: forwards the same arguments to the system call.
    unsafe { libc::syscall(libc::SYS_write, file, buffer, len) as isize }
}
