//! Gives one process a wall clock that tests can shift, using libfaketime. The monotonic clock is unaffected, as when
//! an administrator or NTP sets the time.

use std::path::{Path, PathBuf};
use std::process::Command;

use testbed_support::outcome::{Context, Result, Stop};

/// Clocks shift by whole hours, so that `unshift` can correct the process's timestamps.
const HOUR_US: i64 = 3_600_000_000;

/// Debian's path for the thread-safe variant.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// Finds libfaketime, or skips the test.
fn library() -> Result<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib").context("/usr/lib")?.flatten().map(|entry| entry.path());
    let found = folders.map(|folder| folder.join(LIBRARY)).find(|file| file.is_file());
    found.ok_or_else(|| Stop::Skipped("libfaketime is not installed".into()))
}

/// Skips the test if libfaketime is not installed.
pub fn require() -> Result {
    library().map(drop)
}

/// Makes the process that `command` starts use the clock offset in `file`.
pub fn attach(command: &mut Command, file: &Path) -> Result {
    if !file.exists() {
        set_offset(file, 0)?;
    }
    // Where it can, libfaketime creates a semaphore in /dev/shm. A confined daemon that executes itself could not open it.
    let script = r#"mount -t tmpfs -o ro none /dev/shm && exec env LD_PRELOAD="$0" "$@""#;
    let inner = std::mem::replace(command, Command::new("unshare"));
    command
        .args(["--mount", "sh", "-c", script])
        .arg(library()?)
        .arg(inner.get_program())
        .args(inner.get_args())
        .envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .env("FAKETIME_TIMESTAMP_FILE", file)
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("FAKETIME_CACHE_DURATION", "1");
    Ok(())
}

/// Sets a clock's offset, forwards or backwards. The process sees it within a second.
pub fn set_offset(file: &Path, hours: i32) -> Result {
    // Rename, so that the file is never partly written.
    let fresh = file.with_extension("new");
    std::fs::write(&fresh, format!("{hours:+}h\n")).context(fresh.display())?;
    std::fs::rename(&fresh, file).context(file.display())
}

/// Removes any whole-hour offset from a timestamp by mapping it into the hour around `now_us`: 55 minutes before it and
/// 5 after. The run must be shorter than that.
pub fn unshift(at_us: u64, now_us: u64) -> u64 {
    let off = at_us as i64 - now_us as i64;
    let hours = (off + HOUR_US * 11 / 12).div_euclid(HOUR_US);
    (at_us as i64 - hours * HOUR_US) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unshift_removes_whole_hours() {
        let now = 1_800_000_000_000_000;
        for off_us in [0, 5, 3_000_000_000] {
            for hours in [-2, 0, 1] {
                let stamp = (now as i64 - off_us + hours * HOUR_US) as u64;
                assert_eq!(unshift(stamp, now), now - off_us as u64, "{off_us} {hours}");
            }
        }
    }
}
