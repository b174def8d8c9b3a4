//! A model of the log's expected contents after a sequence of operations.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crypto::Secret;
use crypto::hash::sha256;
use raft::state::{ClusterId, NodeId};
use raft::store::identity::{DataDir, Identity, Phase};
use raft::store::{Bounds, DiskLog, Entry, LogId, LogStore, Payload, Peer, Vote};

#[derive(Clone, Debug)]
pub enum Operation {
    /// The log id and payload length of each entry.
    Append(Vec<(LogId, usize)>),
    Vote(Vote),
    Truncate(LogId),
    Purge(LogId),
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
    pub entries: BTreeMap<u64, (LogId, usize)>,
}

/// The contents of a real log.
pub struct LogContents {
    pub bounds: Bounds,
    pub entries: Vec<Entry>,
}

impl LogContents {
    pub fn read(log: &DiskLog) -> LogContents {
        LogContents { bounds: log.bounds(), entries: log.read(0..u64::MAX).unwrap() }
    }
}

impl Model {
    /// Applies the shortest prefix of `operations` that includes the acknowledged ones and yields `found`. Returns its
    /// length.
    pub fn advance(
        &mut self,
        operations: &[Operation],
        acknowledged: usize,
        found: &LogContents,
    ) -> Option<usize> {
        for (at, operation) in operations.iter().enumerate() {
            if at >= acknowledged && self.matches(found) {
                return Some(at);
            }
            self.apply(operation);
        }
        self.matches(found).then_some(operations.len())
    }

    pub fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Append(entries) => {
                self.entries.extend(entries.iter().map(|(id, len)| (id.index, (*id, *len))));
                self.last = entries.last().map(|(id, _)| *id);
            }
            Operation::Vote(vote) => self.vote = Some(*vote),
            Operation::Truncate(after) => {
                self.entries.retain(|index, _| *index <= after.index);
                self.last = Some(*after);
            }
            Operation::Purge(upto) => {
                self.entries.retain(|index, _| *index > upto.index);
                self.purged = Some(*upto);
                self.last = self.last.max(Some(*upto));
            }
        }
    }

    fn matches(&self, found: &LogContents) -> bool {
        let Bounds { purged, last, vote, .. } = found.bounds;
        (purged, last, vote) == (self.purged, self.last, self.vote)
            && found.entries.len() == self.entries.len()
            && found
                .entries
                .iter()
                .zip(self.entries.values())
                .all(|(found, (id, len))| *found == entry(*id, *len))
    }
}

/// Returns an entry whose payload is derived from its id, so that a misplaced or partial payload is detected.
pub fn entry(id: LogId, len: usize) -> Entry {
    let mut block = sha256(&[&id.term.to_be_bytes(), &id.index.to_be_bytes()]);
    let mut bytes = Vec::with_capacity(len + 32);
    while bytes.len() < len {
        bytes.extend_from_slice(&block);
        block[0] = block[0].wrapping_add(1);
    }
    bytes.truncate(len);
    Entry { id, payload: Payload::Command(Arc::new(Secret::from(bytes))) }
}

pub fn identity(phase: Phase) -> Identity {
    Identity {
        cluster: ClusterId([3; 16]),
        cluster_name: "c1".into(),
        node: NodeId(1),
        me: Peer::default(),
        phase,
    }
}

pub fn bind(dir: &Path, phase: Phase) {
    DataDir::acquire(dir, None).unwrap().bind(&identity(phase)).unwrap();
}
