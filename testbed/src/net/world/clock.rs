//! A wall clock of its own for one process, which a test can turn: libfaketime between the program and its libc. Only the time
//! of day is another one; the monotonic clock goes on, as it does where an administrator or NTP sets the clock.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::outcome::{Context, Result, Stop};

/// Turned by whole hours, so that stamps of such a process can be put right: see `in_place`.
const HOUR_US: i64 = 3_600_000_000;

/// Where Debian has it: the one for programs with threads.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// Skips by name where libfaketime is not installed.
fn library() -> Result<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib").context("/usr/lib")?.flatten().map(|entry| entry.path());
    let found = folders.map(|folder| folder.join(LIBRARY)).find(|file| file.is_file());
    found.ok_or_else(|| Stop::Skipped("libfaketime is not installed".into()))
}

/// Skips by name where there is nothing to turn a clock with.
pub fn require() -> Result {
    library().map(drop)
}

/// Gives the process that `command` starts the clock that `file` describes.
pub fn give(command: &mut Command, file: &Path) -> Result {
    if !file.exists() {
        turn(file, 0)?;
    }
    command
        .env("LD_PRELOAD", library()?)
        .env("FAKETIME_TIMESTAMP_FILE", file)
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("FAKETIME_CACHE_DURATION", "1");
    Ok(())
}

/// Turns a clock, forwards or back; the process sees it within a second.
pub fn turn(file: &Path, hours: i32) -> Result {
    // Renamed, so that it is never half.
    let fresh = file.with_extension("new");
    std::fs::write(&fresh, format!("{hours:+}h\n")).context(fresh.display())?;
    std::fs::rename(&fresh, file).context(file.display())
}

/// The moment that a stamp means, whatever whole hours the clock was off: the one in the hour before `now_us`, which has to be
/// longer than the run. Some minutes of it are left for what is stamped now.
pub fn in_place(at_us: u64, now_us: u64) -> u64 {
    let off = at_us as i64 - now_us as i64;
    let hours = (off + HOUR_US * 11 / 12).div_euclid(HOUR_US);
    (at_us as i64 - hours * HOUR_US) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_hours_are_taken_back() {
        let now = 1_800_000_000_000_000;
        for off_us in [0, 5, 3_000_000_000] {
            for hours in [-2, 0, 1] {
                let stamp = (now as i64 - off_us + hours * HOUR_US) as u64;
                assert_eq!(in_place(stamp, now), now - off_us as u64, "{off_us} {hours}");
            }
        }
    }
}
