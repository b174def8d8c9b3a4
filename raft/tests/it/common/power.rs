//! An in-memory disk that can lose power.
//!
//! ```text
//!   now       the contents that programs see       safe     the contents that were synced
//!   pending   the operations since then, in order; any subset may have reached the disk
//! ```
//!
//! The model is stricter than most file systems: a name is durable only once its directory is synced, and contents once
//! the file is. Writes reach the disk in any order, and a write in progress can be torn at any byte.

use std::collections::BTreeMap;

/// The identity of a file or directory, independent of its name.
pub type Inode = u64;
pub const ROOT: Inode = 1;

#[derive(Clone, Debug)]
pub enum Op {
    Link { folder: Inode, name: String, inode: Inode },
    Unlink { folder: Inode, name: String },
    Rename { from: (Inode, String), to: (Inode, String) },
    Write { file: Inode, at: usize, bytes: Vec<u8> },
    SetSize { file: Inode, size: usize },
}

/// The outcome of a pending operation after a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    Done,
    Lost,
    /// Only the bytes of a write before this offset reached the disk.
    Before(usize),
    /// Only the bytes from this offset on reached the disk.
    After(usize),
}

#[derive(Clone, Debug)]
pub enum Node {
    File(Vec<u8>),
    Folder(BTreeMap<String, Inode>),
}

#[derive(Clone, Debug)]
pub struct MemoryDisk {
    now: BTreeMap<Inode, Node>,
    safe: BTreeMap<Inode, Node>,
    pending: Vec<Op>,
}

impl MemoryDisk {
    /// Creates a disk with an empty root directory.
    pub fn new() -> MemoryDisk {
        let nodes = BTreeMap::from([(ROOT, Node::Folder(BTreeMap::new()))]);
        MemoryDisk { now: nodes.clone(), safe: nodes, pending: Vec::new() }
    }

    pub fn node(&self, inode: Inode) -> Option<&Node> {
        self.now.get(&inode)
    }

    pub fn names(&self, folder: Inode) -> Option<&BTreeMap<String, Inode>> {
        match self.now.get(&folder)? {
            Node::Folder(names) => Some(names),
            Node::File(_) => None,
        }
    }

    pub fn contents(&self, file: Inode) -> Option<&[u8]> {
        match self.now.get(&file)? {
            Node::File(bytes) => Some(bytes),
            Node::Folder(_) => None,
        }
    }

    /// Creates an empty file or directory.
    pub fn make(&mut self, folder: Inode, name: &str, node: Node) -> Inode {
        let inode = 1 + self.now.keys().next_back().copied().unwrap_or(ROOT);
        self.now.insert(inode, node.clone());
        self.safe.insert(inode, node);
        self.execute(Op::Link { folder, name: name.to_owned(), inode });
        inode
    }

    pub fn execute(&mut self, op: Op) {
        apply(&mut self.now, &op, OpOutcome::Done);
        self.pending.push(op);
    }

    pub fn sync(&mut self, inode: Inode) {
        for op in self.take_pending(inode) {
            apply(&mut self.safe, &op, OpOutcome::Done);
        }
    }

    /// Fails a sync as Linux does: the pending writes never reach the disk but stay visible to programs.
    pub fn fail_sync(&mut self, inode: Inode) {
        self.take_pending(inode);
    }

    fn take_pending(&mut self, inode: Inode) -> Vec<Op> {
        let (matching, others) =
            std::mem::take(&mut self.pending).into_iter().partition(|op| op.affects(inode));
        self.pending = others;
        matching
    }

    pub fn pending(&self) -> &[Op] {
        &self.pending
    }

    /// Returns the disk after a power loss in which the pending operations had these outcomes.
    pub fn cut(&self, results: &[OpOutcome]) -> MemoryDisk {
        assert_eq!(results.len(), self.pending.len());
        let mut safe = self.safe.clone();
        for (op, outcome) in self.pending.iter().zip(results) {
            apply(&mut safe, op, *outcome);
        }
        MemoryDisk { now: safe.clone(), safe, pending: Vec::new() }
    }

    /// Enumerates the possible results of a power loss now: every done/lost combination of the latest operations, with
    /// the older ones all done or all lost; and each write torn at each kind of offset, with the others all done or all
    /// lost.
    pub fn outcomes(&self) -> Vec<Vec<OpOutcome>> {
        const EACH: usize = 5;
        let count = self.pending.len();
        let older = count.saturating_sub(EACH);
        let alike = if older > 0 { &[OpOutcome::Done, OpOutcome::Lost][..] } else { &[OpOutcome::Done] };
        let mut outcomes = Vec::new();
        for old in alike {
            for chosen in 0..1_u32 << (count - older) {
                let each = (0..count - older)
                    .map(|at| [OpOutcome::Lost, OpOutcome::Done][(chosen >> at & 1) as usize]);
                outcomes.push([vec![*old; older], each.collect()].concat());
            }
        }
        for (torn, op) in self.pending.iter().enumerate() {
            for offset in op.tear_offsets() {
                for (outcome, others) in [OpOutcome::Before(offset), OpOutcome::After(offset)]
                    .into_iter()
                    .flat_map(|outcome| [(outcome, OpOutcome::Done), (outcome, OpOutcome::Lost)])
                {
                    let mut results = vec![others; count];
                    results[torn] = outcome;
                    outcomes.push(results);
                }
            }
        }
        outcomes
    }
}

impl Op {
    fn affects(&self, inode: Inode) -> bool {
        match self {
            Op::Link { folder, .. } | Op::Unlink { folder, .. } => *folder == inode,
            Op::Rename { from, to } => from.0 == inode || to.0 == inode,
            Op::Write { file, .. } | Op::SetSize { file, .. } => *file == inode,
        }
    }

    /// Returns the offsets at which to tear a write: around each sector boundary, and inside the first and last sector.
    fn tear_offsets(&self) -> Vec<usize> {
        let Op::Write { at, bytes, .. } = self else { return Vec::new() };
        let first = at.next_multiple_of(512) - at;
        let sectors =
            (first..bytes.len()).step_by(512).flat_map(|sector| [sector.max(1) - 1, sector, sector + 1]);
        let inside = [1, 4, 8, 12, 44, 49, bytes.len() / 2, bytes.len() - 1];
        let mut offsets: Vec<usize> =
            sectors.chain(inside).filter(|at| (1..bytes.len()).contains(at)).collect();
        offsets.sort_unstable();
        offsets.dedup();
        offsets
    }
}

/// Applies `op`. It has no effect if it depends on an earlier operation that was lost.
fn apply(nodes: &mut BTreeMap<Inode, Node>, op: &Op, outcome: OpOutcome) {
    if outcome == OpOutcome::Lost {
        return;
    }
    let mut names = |folder: &Inode, change: &mut dyn FnMut(&mut BTreeMap<String, Inode>)| {
        if let Some(Node::Folder(names)) = nodes.get_mut(folder) {
            change(names);
        }
    };
    match op {
        Op::Link { folder, name, inode } => names(folder, &mut |names| {
            names.insert(name.clone(), *inode);
        }),
        Op::Unlink { folder, name } => names(folder, &mut |names| {
            names.remove(name);
        }),
        Op::Rename { from, to } => {
            let mut inode = None;
            names(&from.0, &mut |names| inode = names.remove(&from.1));
            if let Some(inode) = inode {
                names(&to.0, &mut |names| {
                    names.insert(to.1.clone(), inode);
                });
            }
        }
        Op::SetSize { file, size } => {
            if let Some(Node::File(content)) = nodes.get_mut(file) {
                content.resize(*size, 0);
            }
        }
        Op::Write { file, at, bytes } => {
            let range = match outcome {
                OpOutcome::Before(end) => 0..end,
                OpOutcome::After(begin) => begin..bytes.len(),
                OpOutcome::Done | OpOutcome::Lost => 0..bytes.len(),
            };
            if let Some(Node::File(content)) = nodes.get_mut(file) {
                let end = at + range.end;
                content.resize(content.len().max(end), 0);
                content[at + range.start..end].copy_from_slice(&bytes[range]);
            }
        }
    }
}
