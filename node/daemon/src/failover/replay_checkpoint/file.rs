//! The checkpoint file, written often and without fsync. It survives a process crash but not necessarily a power loss,
//! after which the checkpoints may be older.
//!
//! Each line has an SPI and a sequence number, both in hex. Changes are appended, so the last line of an SPI counts,
//! and zero removes its checkpoint. Once most lines are outdated, the file is rewritten and renamed into place.
//!
//! A line `@GENERATION`, in hex too, precedes each checkpoint. Releases before cluster version 6 skip it, and write none.
//! 0.4.0 writes lines `until TIME` instead: no Child SA in its file has a later `established_at`.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use ipsec::esp::{Checkpoint, Generation};
use ipsec::types::{ChildSpi, EspSeq, Millis};

/// The file is rewritten when it has this many checkpoints more than twice the current ones.
const SPARE_CHECKPOINTS: usize = 4_096;

const GENERATION: &str = "@";
const UNTIL: &str = "until ";

/// Checkpoints in the format of the file.
pub(super) struct Lines {
    pub text: Vec<u8>,
    /// The number of checkpoints.
    pub count: usize,
}

impl Lines {
    /// Does without `fmt`, which would take longer than all other work on a checkpoint.
    pub fn of(checkpoints: &[Checkpoint]) -> Lines {
        let mut text = Vec::with_capacity(26 * checkpoints.len());
        let mut put = |start: &str, number: u64, digits: u32, end: u8| {
            text.extend_from_slice(start.as_bytes());
            text.extend((0..digits).rev().map(|at| b"0123456789abcdef"[(number >> (4 * at)) as usize & 15]));
            text.push(end);
        };
        for Checkpoint { child, generation, edge } in checkpoints {
            if *generation != Generation::ANY {
                put(GENERATION, generation.0.into(), 8, b'\n');
            }
            put("", child.0.into(), 8, b' ');
            put("", edge.0, edge.0.checked_ilog2().unwrap_or(0) / 4 + 1, b'\n');
        }
        Lines { text, count: checkpoints.len() }
    }
}

/// Writes one file.
#[derive(Debug)]
pub(super) struct Writer {
    pub path: PathBuf,
    /// The checkpoints in the file. `None` if they are unknown: before the first write, and after a failed one.
    stored: Option<usize>,
}

impl Writer {
    pub fn new(path: PathBuf) -> Writer {
        Writer { path, stored: None }
    }

    /// Returns whether the last write has succeeded.
    pub fn is_current(&self) -> bool {
        self.stored.is_some()
    }

    /// Appends `changed`, or replaces the file with `all`, of which there are `count`.
    pub fn write<'a>(
        &mut self,
        changed: &Lines,
        count: usize,
        all: impl FnOnce() -> &'a Lines,
    ) -> io::Result<()> {
        let stored = self.stored.take().map(|stored| stored + changed.count);
        match stored.filter(|stored| *stored <= 2 * count + SPARE_CHECKPOINTS) {
            Some(stored) => {
                let mut file = std::fs::OpenOptions::new().append(true).open(&self.path)?;
                file.write_all(&changed.text)?;
                self.stored = Some(stored);
            }
            None => {
                // Not `raft::file::replace`: while a sync waits for the disk, the stored checkpoints would age (I7).
                let (all, fresh) = (all(), self.path.with_extension("marks.new"));
                std::fs::write(&fresh, &all.text)?;
                std::fs::rename(&fresh, &self.path)?;
                self.stored = Some(all.count);
            }
        }
        Ok(())
    }
}

/// Returns the checkpoints of a file, and its latest `until` time. A missing file is empty.
pub(super) fn read(path: &Path) -> (HashMap<ChildSpi, Checkpoint>, Option<Millis>) {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let until = text.lines().filter_map(|line| u64::from_str_radix(line.strip_prefix(UNTIL)?, 16).ok()).max();
    (parse(&text), until.map(Millis))
}

/// Returns the last checkpoint of each SPI, ignoring invalid lines and a last line that was not completed.
pub(crate) fn parse(text: &str) -> HashMap<ChildSpi, Checkpoint> {
    let hex = |digits| u32::from_str_radix(digits, 16).ok();
    let mut checkpoints = HashMap::new();
    let mut generation = Generation::ANY;
    for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
        if let Some((spi, edge)) = line.split_once(' ')
            && let (Some(spi), Ok(edge)) = (hex(spi), u64::from_str_radix(edge, 16))
        {
            checkpoints
                .insert(ChildSpi(spi), Checkpoint { child: ChildSpi(spi), generation, edge: EspSeq(edge) });
        }
        generation = line.strip_prefix(GENERATION).and_then(hex).map_or(Generation::ANY, Generation);
    }
    checkpoints
}
