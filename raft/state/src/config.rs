//! The gateway configuration and its revision history.
//!
//! The text is stored as the administrator wrote it, together with the contents of the files that it references. The
//! proposer validates it and each node parses it; the state treats it as opaque. A rollback creates a new revision with
//! the content of an older one, so the history is append-only.
//!
//! Invariants: revisions are numbered consecutively from 1; the last one is active; at most `HISTORY_MAX` are retained,
//! and fewer if they are large.

use std::collections::BTreeMap;
use std::sync::Arc;

use crypto::Secret;
use crypto::hash::sha256;
use imbl::OrdMap;
use ipsec::types::Millis;

use super::command::Command;
use super::limits::{
    COMMENT_LEN_MAX, CONFIGURATION_LEN_MAX, FILES_LEN_MAX, FILES_MAX, HISTORY_LEN_MAX, HISTORY_MAX,
    LARGE_FILES_MAX, LARGE_LEN_MAX, PART_LEN_MAX,
};
use super::members::ensure;
use super::outcome::Refusal;
use super::upload::{Hashed, Part, Upload};

/// One revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Configuration {
    /// Starts at 1; zero means that nothing is configured yet.
    pub revision: u64,
    pub toml: String,
    /// File contents, keyed by the name used in `toml`.
    pub files: BTreeMap<String, Secret>,
    pub comment: String,
    /// UTC.
    pub at: Millis,
    /// The user who applied the revision, for display.
    pub by: String,
}

/// A command that activates a new revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Configure {
    /// The active revision that the proposer saw; zero for the first.
    pub expected_revision: u64,
    pub toml: String,
    pub files: BTreeMap<String, Secret>,
    pub comment: String,
    pub at: Millis,
    pub by: String,
}

#[derive(Clone, Debug, Default)]
pub struct Configurations {
    history: OrdMap<u64, Arc<Hashed<Revision>>>,
    pub(super) upload: Upload,
}

#[derive(Debug)]
pub(super) struct Revision {
    pub configuration: Arc<Configuration>,
    /// The size of the text and the files, in bytes.
    len: usize,
}

impl Configure {
    /// Returns the commands that activate this revision in a cluster of `version`. Each must be committed before the
    /// next is proposed.
    pub fn commands(self, version: u32) -> Vec<Command> {
        let is_small =
            self.toml.len() + files_len(&self.files) <= PART_LEN_MAX && self.files.len() <= FILES_MAX;
        let whole = Command::Configure(self);
        if is_small || version < 2 {
            return vec![whole];
        }
        let bytes = Secret::from(whole.encode());
        let upload =
            sha256(&[bytes.as_bytes()]).into_iter().take(8).fold(0, |id, byte| id << 8 | u64::from(byte));
        Part::split(upload, bytes.as_bytes()).map(Command::ConfigurePart).collect()
    }
}

impl Configurations {
    /// Returns the active revision.
    pub fn current(&self) -> Option<&Arc<Configuration>> {
        self.history.get_max().map(|(_, stored)| &stored.value.configuration)
    }

    pub fn revision(&self) -> u64 {
        self.current().map_or(0, |configuration| configuration.revision)
    }

    pub fn get(&self, revision: u64) -> Option<&Arc<Configuration>> {
        self.history.get(&revision).map(|stored| &stored.value.configuration)
    }

    /// Returns the retained revisions, oldest first. The last one is active.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &Arc<Configuration>> {
        self.stored().map(|stored| &stored.value.configuration)
    }

    pub(super) fn stored(&self) -> impl DoubleEndedIterator<Item = &Hashed<Revision>> {
        self.history.values().map(Arc::as_ref)
    }

    /// Returns the new revision.
    pub(super) fn configure(&mut self, configure: &Configure) -> Result<u64, Refusal> {
        let fits = configure.toml.len() <= CONFIGURATION_LEN_MAX
            && configure.files.len() <= FILES_MAX
            && files_len(&configure.files) <= FILES_LEN_MAX;
        self.activate(configure.clone(), fits)
    }

    /// Returns the new revision if `part` is the last one.
    pub(super) fn add_part(&mut self, part: &Part) -> Result<Option<u64>, Refusal> {
        let Some(whole) = self.upload.push(part)? else { return Ok(None) };
        // Only parts of different uploads with the same identifier could fail to decode.
        let Ok(Command::Configure(configure)) = Command::decode(whole.as_bytes()) else {
            return Err(Refusal::UploadReplaced);
        };
        let fits = configure.toml.len() + files_len(&configure.files) <= LARGE_LEN_MAX
            && configure.files.len() <= LARGE_FILES_MAX;
        let revision = self.activate(configure, fits)?;
        while self.stored().map(|stored| stored.value.len).sum::<usize>() > HISTORY_LEN_MAX {
            self.drop_oldest();
        }
        Ok(Some(revision))
    }

    fn activate(&mut self, configure: Configure, fits: bool) -> Result<u64, Refusal> {
        let Configure { expected_revision, toml, files, comment, at, by } = configure;
        let current = self.revision();
        if expected_revision != current {
            return Err(Refusal::ConfigurationChanged { current });
        }
        if !fits || comment.len() > COMMENT_LEN_MAX || by.len() > COMMENT_LEN_MAX {
            return Err(Refusal::TooLarge);
        }
        let revision = current + 1;
        self.restore(Configuration { revision, toml, files, comment, at, by }).expect("the revision is new");
        if self.history.len() > HISTORY_MAX {
            self.drop_oldest();
        }
        self.upload = Upload::default();
        Ok(revision)
    }

    fn drop_oldest(&mut self) {
        let oldest = self.revision() + 1 - self.history.len() as u64;
        assert!(self.history.remove(&oldest).is_some(), "revisions have no gap");
    }

    /// Restores a revision from a snapshot.
    pub(super) fn restore(&mut self, configuration: Configuration) -> Result<(), &'static str> {
        let revision = configuration.revision;
        let len = configuration.toml.len() + files_len(&configuration.files);
        let stored = Hashed::new(Revision { configuration: Arc::new(configuration), len });
        ensure(self.history.insert(revision, stored).is_none(), "a duplicate revision")
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        ensure(self.history.len() <= HISTORY_MAX, "too many revisions")?;
        let Some(&(first, _)) = self.history.get_min() else { return Ok(()) };
        ensure(first > 0, "a revision numbered zero")?;
        ensure(self.revision() - first + 1 == self.history.len() as u64, "a gap in the revisions")?;
        ensure(first == 1 || self.history.len() > 1, "a revision that was dropped too early")?;
        ensure(
            self.history.iter().all(|(&key, it)| key == it.value.configuration.revision),
            "a revision stored under the wrong number",
        )
    }
}

/// Returns the size of the files with their names, in bytes.
fn files_len(files: &BTreeMap<String, Secret>) -> usize {
    files.iter().map(|(name, contents)| name.len() + contents.len()).sum()
}
