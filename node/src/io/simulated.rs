//! A kernel for simulations: time that passes only when somebody waits for it, and randomness that follows from a seed.
//!
//! ```text
//!   Instant, SystemTime, SystemClock ─> clock_gettime ─┐
//!   tokio, when it has nothing to do ─> epoll_wait ────┼─> this file, in a thread that has called `begin`
//!   OsRng, HashMap, openraft, tokio ──> getrandom ─────┘
//! ```
//!
//! It takes the place of three functions of the C library, by their names, in the one program that it is compiled into:
//! `testbed/src/sim/main.rs`. No part of a node knows of it, and neither does the library `node`. Other threads of that
//! program, and the clock of the process, get the real thing. To compute takes a thread no time here, by any clock.
#![allow(unsafe_code)] // functions of the C library take and give pointers

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};

const NS_PER_MS: u64 = 1_000_000;

/// Whoever looks at the clock so often without waiting spins: in the real world that costs a processor.
const LOOKS_MAX: u32 = 1_000_000;

thread_local! {
    /// Nanoseconds since the start of the machine; `None`: this thread lives in the real world.
    static NOW: Cell<Option<u64>> = const { Cell::new(None) };
    /// UTC when the machine started, in nanoseconds.
    static STARTED: Cell<u64> = const { Cell::new(0) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    static LOOKS: Cell<u32> = const { Cell::new(0) };
}

/// From now on this thread lives in a simulation, whose randomness follows from `seed`.
pub fn begin(seed: u64) {
    RANDOM.set(seed);
    NOW.set(Some(0));
}

/// Which machine this thread is at the moment: the milliseconds since its start, and its UTC then.
pub fn be(now_ms: u64, utc_ms: u64) {
    NOW.set(Some(now_ms * NS_PER_MS));
    STARTED.set(utc_ms.saturating_sub(now_ms) * NS_PER_MS);
    LOOKS.set(0);
}

/// Processor time that this process has taken, which is real.
pub fn processor_ms() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: writes one timespec to a valid place.
    unsafe { clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    time.tv_sec as u64 * 1_000 + time.tv_nsec as u64 / NS_PER_MS
}

/// The next number of a seeded sequence (SplitMix64, Steele and others 2014).
pub fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// # Safety
/// As the C library's: `time` points to a timespec that may be written.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some(now) = NOW.get().filter(|_| clock != libc::CLOCK_PROCESS_CPUTIME_ID) else {
        // SAFETY: the same arguments, for the real function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int };
    };
    LOOKS.set(LOOKS.get().saturating_add(1));
    assert!(LOOKS.get() < LOOKS_MAX, "somebody spins until some time has come");
    let is_utc = clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE;
    let ns = match clock {
        // Who paces himself by it must do the same in each run of a seed.
        libc::CLOCK_THREAD_CPUTIME_ID => 0,
        _ if is_utc => STARTED.get() + now,
        _ => now,
    };
    let (seconds, rest) = (ns / (1_000 * NS_PER_MS), ns % (1_000 * NS_PER_MS));
    // SAFETY: promised by the caller.
    unsafe { *time = libc::timespec { tv_sec: seconds as libc::time_t, tv_nsec: rest as _ } };
    0
}

/// Nothing comes from outside of a simulation: to wait is to let the time pass.
///
/// # Safety
/// As the C library's: `events` has room for `room` events.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut libc::epoll_event,
    room: c_int,
    timeout: c_int,
) -> c_int {
    let Some(now) = NOW.get() else {
        // SAFETY: the same arguments; without a set of signals it is the same function.
        return unsafe { libc::epoll_pwait(epoll, events, room, timeout, std::ptr::null()) };
    };
    let ms = u64::try_from(timeout).expect("somebody in a simulation waits for ever");
    NOW.set(Some(now + ms * NS_PER_MS));
    // A runtime that is never idle comes here too, without waiting.
    if ms > 0 {
        LOOKS.set(0);
    }
    0
}

/// # Safety
/// As the C library's: `octets` has room for `len` octets.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(octets: *mut c_void, len: usize, flags: c_uint) -> isize {
    if NOW.get().is_none() {
        // SAFETY: the same arguments, for the real function.
        return unsafe { libc::syscall(libc::SYS_getrandom, octets, len, flags) as isize };
    }
    let mut state = RANDOM.get();
    for at in (0..len).step_by(8) {
        let number = next(&mut state).to_le_bytes();
        // SAFETY: at most what is left from `at` on is written, to where the caller has promised room.
        unsafe {
            let to = octets.cast::<u8>().add(at);
            std::ptr::copy_nonoverlapping(number.as_ptr(), to, number.len().min(len - at));
        }
    }
    RANDOM.set(state);
    len as isize
}
