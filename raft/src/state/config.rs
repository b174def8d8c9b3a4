//! The gateway configuration and its revision history.
//!
//! The text is stored as the administrator wrote it, together with the contents of the files that it references. The
//! proposer validates it and each node parses it; the state treats it as opaque. A rollback creates a new revision with
//! the content of an older one, so the history is append-only.
//!
//! Invariants: revisions are numbered consecutively from 1; the last one is active; at most `HISTORY_MAX` are retained.

use std::collections::BTreeMap;
use std::sync::Arc;

use crypto::Secret;
use imbl::OrdMap;
use ipsec::types::Millis;

use super::limits::{COMMENT_LEN_MAX, CONFIGURATION_LEN_MAX, FILES_LEN_MAX, FILES_MAX, HISTORY_MAX};
use super::members::ensure;
use super::outcome::Refusal;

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
    history: OrdMap<u64, Arc<Configuration>>,
}

impl Configurations {
    /// Returns the active revision.
    pub fn current(&self) -> Option<&Arc<Configuration>> {
        self.history.get_max().map(|(_, configuration)| configuration)
    }

    pub fn revision(&self) -> u64 {
        self.current().map_or(0, |configuration| configuration.revision)
    }

    pub fn get(&self, revision: u64) -> Option<&Arc<Configuration>> {
        self.history.get(&revision)
    }

    /// Returns the retained revisions, oldest first. The last one is active.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &Arc<Configuration>> {
        self.history.values()
    }

    /// Returns the new revision.
    pub(super) fn configure(&mut self, configure: &Configure) -> Result<u64, Refusal> {
        let current = self.revision();
        if configure.expected_revision != current {
            return Err(Refusal::ConfigurationChanged { current });
        }
        let files_len: usize =
            configure.files.iter().map(|(name, contents)| name.len() + contents.len()).sum();
        let fits = configure.toml.len() <= CONFIGURATION_LEN_MAX
            && configure.files.len() <= FILES_MAX
            && files_len <= FILES_LEN_MAX
            && configure.comment.len() <= COMMENT_LEN_MAX
            && configure.by.len() <= COMMENT_LEN_MAX;
        if !fits {
            return Err(Refusal::TooLarge);
        }
        let revision = current + 1;
        let configuration = Configuration {
            revision,
            toml: configure.toml.clone(),
            files: configure.files.clone(),
            comment: configure.comment.clone(),
            at: configure.at,
            by: configure.by.clone(),
        };
        self.history.insert(revision, Arc::new(configuration));
        if self.history.len() > HISTORY_MAX {
            let oldest = revision - HISTORY_MAX as u64;
            assert!(self.history.remove(&oldest).is_some(), "revisions have no gap");
        }
        Ok(revision)
    }

    /// Restores a revision from a snapshot.
    pub(super) fn restore(&mut self, configuration: Configuration) -> Result<(), &'static str> {
        let revision = configuration.revision;
        ensure(self.history.insert(revision, Arc::new(configuration)).is_none(), "a duplicate revision")
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        ensure(self.history.len() <= HISTORY_MAX, "too many revisions")?;
        let Some(&(first, _)) = self.history.get_min() else { return Ok(()) };
        ensure(first > 0, "a revision numbered zero")?;
        ensure(self.revision() - first + 1 == self.history.len() as u64, "a gap in the revisions")?;
        ensure(first == 1 || self.history.len() == HISTORY_MAX, "a revision that was dropped too early")?;
        ensure(
            self.history.iter().all(|(&key, it)| key == it.revision),
            "a revision stored under the wrong number",
        )
    }
}
