//! The checkpoint file, written often and without fsync. It survives a process crash but not necessarily a power loss,
//! after which the checkpoints may be older.
//!
//! Each line has an SPI and a sequence number, both in hex. Changes are appended, so the last line of an SPI counts,
//! and zero removes its checkpoint. Once most lines are outdated, the file is rewritten and renamed into place.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use ipsec::types::{ChildSpi, EspSeq};

/// The file is rewritten when it has this many lines more than twice the number of checkpoints.
const SPARE_LINES: usize = 4_096;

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
    pub fn write(
        &mut self,
        changed: &[(ChildSpi, EspSeq)],
        count: usize,
        all: impl FnOnce() -> Vec<(ChildSpi, EspSeq)>,
    ) -> io::Result<()> {
        let lines = self.lines.take().map(|lines| lines + changed.len());
        match lines.filter(|lines| *lines <= 2 * count + SPARE_LINES) {
            Some(lines) => {
                let mut file = std::fs::OpenOptions::new().append(true).open(&self.path)?;
                file.write_all(text(changed).as_bytes())?;
                self.lines = Some(lines);
            }
            None => {
                // Not `raft::file::replace`: while a sync waits for the disk, the stored checkpoints would age (I7).
                let (all, fresh) = (all(), self.path.with_extension("marks.new"));
                std::fs::write(&fresh, text(&all))?;
                std::fs::rename(&fresh, &self.path)?;
                self.lines = Some(all.len());
            }
        }
        Ok(())
    }
}

/// Reads a file, ignoring a missing one, invalid lines, and a last line that was not completed.
pub(super) fn read(path: &Path) -> HashMap<ChildSpi, EspSeq> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.split_inclusive('\n').filter_map(|line| parse(line.strip_suffix('\n')?)).collect()
}

pub(super) fn text(checkpoints: &[(ChildSpi, EspSeq)]) -> String {
    checkpoints.iter().fold(String::new(), |mut text, (child, edge)| {
        // Writing into a String cannot fail.
        let _ = writeln!(text, "{child} {:x}", edge.0);
        text
    })
}

pub(crate) fn parse(line: &str) -> Option<(ChildSpi, EspSeq)> {
    let (child, edge) = line.split_once(' ')?;
    Some((ChildSpi(u32::from_str_radix(child, 16).ok()?), EspSeq(u64::from_str_radix(edge, 16).ok()?)))
}
