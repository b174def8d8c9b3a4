//! The checkpoint file, written often and without fsync. It survives a process crash but not necessarily a power loss,
//! after which the checkpoints may be older.
//!
//! Each line has an SPI and a sequence number, both in hex. Changes are appended, so the last line of an SPI counts,
//! and zero removes its checkpoint. Once most lines are outdated, the file is rewritten and renamed into place.
//!
//! Each write starts with a line `until TIME`: no Child SA in the file has a later `established_at`. Earlier releases
//! skip that line, and remove it with their first write.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use ipsec::types::{ChildSpi, EspSeq, Millis};

/// The file is rewritten when it has this many lines more than twice the number of checkpoints.
const SPARE_LINES: usize = 4_096;

const UNTIL: &str = "until ";

/// Checkpoints in the format of the file.
pub(super) struct Lines {
    pub text: Vec<u8>,
    pub count: usize,
}

impl Lines {
    /// Does without `fmt`, which would take longer than all other work on a checkpoint.
    pub fn of(checkpoints: &[(ChildSpi, EspSeq)]) -> Lines {
        let mut text = Vec::with_capacity(16 * checkpoints.len());
        let mut put = |number: u64, digits: u32, end: u8| {
            text.extend((0..digits).rev().map(|at| b"0123456789abcdef"[(number >> (4 * at)) as usize & 15]));
            text.push(end);
        };
        for (child, edge) in checkpoints {
            put(child.0.into(), 8, b' ');
            put(edge.0, edge.0.checked_ilog2().unwrap_or(0) / 4 + 1, b'\n');
        }
        Lines { text, count: checkpoints.len() }
    }

    /// Puts the `until` line first, where it also covers an incomplete write.
    pub fn until(self, until: Millis) -> Lines {
        let line = format!("{UNTIL}{:x}\n", until.0);
        Lines { text: [line.into_bytes(), self.text].concat(), count: self.count + 1 }
    }
}

/// Writes one file.
#[derive(Debug)]
pub(super) struct Writer {
    pub path: PathBuf,
    /// `None` if the file's content is unknown: before the first write, and after a failed one.
    lines: Option<usize>,
}

impl Writer {
    pub fn new(path: PathBuf) -> Writer {
        Writer { path, lines: None }
    }

    /// Returns whether the last write has succeeded.
    pub fn is_current(&self) -> bool {
        self.lines.is_some()
    }

    /// Appends `changed`, or replaces the file with `all`, of which there are `count`.
    pub fn write<'a>(
        &mut self,
        changed: &Lines,
        count: usize,
        all: impl FnOnce() -> &'a Lines,
    ) -> io::Result<()> {
        let lines = self.lines.take().map(|lines| lines + changed.count);
        match lines.filter(|lines| *lines <= 2 * count + SPARE_LINES) {
            Some(lines) => {
                let mut file = std::fs::OpenOptions::new().append(true).open(&self.path)?;
                file.write_all(&changed.text)?;
                self.lines = Some(lines);
            }
            None => {
                // Not `raft::file::replace`: while a sync waits for the disk, the stored checkpoints would age (I7).
                let (all, fresh) = (all(), self.path.with_extension("marks.new"));
                std::fs::write(&fresh, &all.text)?;
                std::fs::rename(&fresh, &self.path)?;
                self.lines = Some(all.count);
            }
        }
        Ok(())
    }
}

/// Reads a file, ignoring a missing one, invalid lines, and a last line that was not completed.
/// Also returns its latest `until` time, which is unlimited for the checkpoints of an earlier release.
pub(super) fn read(path: &Path) -> (HashMap<ChildSpi, EspSeq>, Millis) {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines = || text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    let until = lines().filter_map(|line| u64::from_str_radix(line.strip_prefix(UNTIL)?, 16).ok()).max();
    let undated = if text.is_empty() { 0 } else { u64::MAX };
    (lines().filter_map(parse).collect(), Millis(until.unwrap_or(undated)))
}

pub(crate) fn parse(line: &str) -> Option<(ChildSpi, EspSeq)> {
    let (child, edge) = line.split_once(' ')?;
    Some((ChildSpi(u32::from_str_radix(child, 16).ok()?), EspSeq(u64::from_str_radix(edge, 16).ok()?)))
}
