//! The layout of a write-ahead log segment.
//!
//! ```text
//!   frame    "PWL" | version | length (4) | CRC32C (4) | digest of previous frame (32) | records | zeros
//!            └──────────────────────────── one flush, in whole sectors ────────────────────────────────┘
//!   record   kind (1) | length (4) | data
//!              B  the log's owner and its metadata at the start of the segment: always the first record
//!              E  an entry, as in `store::record`            V  a vote            C  the committed id
//!              T  truncate the entries after this id         P  purge the entries up to this id
//! ```
//!
//! The checksum detects a damaged or incomplete frame. The digest chain (SHA-256 over a frame without its padding)
//! detects a missing, stale or misplaced one. Frames never share a sector, so a torn write cannot damage an
//! acknowledged frame.

use std::ops::Range;

use crypto::hash::sha256;
use prost::Message;

use crate::proto::store as pb;
use crate::state::{ClusterId, NodeId};
use crate::store::record::{RECORD_LEN_MAX, Record};
use crate::store::{Bounds, LogId, Vote};

const MAGIC: &[u8; 3] = b"PWL";
pub const VERSION: u8 = 1;
const HEAD_LEN: usize = 44;
const RECORD_HEAD_LEN: usize = 5;
/// The alignment of frames, in bytes.
pub const SECTOR: usize = 512;
/// The total size of the records in one frame, in bytes; enough for the longest entry.
pub const FRAME_LEN_MAX: usize = RECORD_LEN_MAX + (1 << 20);

pub type Digest = [u8; 32];

/// The digest that precedes the first frame of a log.
pub const GENESIS: Digest = [0; 32];

/// A complete frame with a valid checksum.
#[derive(Debug)]
pub struct Frame<'a> {
    pub version: u8,
    pub before: Digest,
    pub digest: Digest,
    pub records: &'a [u8],
    /// The size on disk in bytes, including padding.
    pub size: usize,
}

/// A decoded record.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    Begin(SegmentHeader),
    Entry(LogId),
    Vote(Vote),
    Committed(Option<LogId>),
    Truncate(Option<LogId>),
    Purge(LogId),
}

/// The first record of a segment. With it, older segments are needed for their entries only.
#[derive(Clone, Debug, PartialEq)]
pub struct SegmentHeader {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub segment: u64,
    pub bounds: Bounds,
    /// The index of the first entry, or the index that it would have.
    pub first: u64,
}

/// A frame under construction.
#[derive(Debug)]
pub struct Builder {
    bytes: Vec<u8>,
}

impl Builder {
    pub fn new(before: &Digest) -> Builder {
        let mut bytes = Vec::with_capacity(4 * SECTOR);
        bytes.extend_from_slice(MAGIC);
        bytes.push(VERSION);
        bytes.extend_from_slice(&[0; 8]);
        bytes.extend_from_slice(before);
        Builder { bytes }
    }

    /// Adds an entry, sealed by `store::record`.
    pub fn entry(&mut self, record: &[u8]) {
        self.put(b'E', record);
    }

    /// Adds a record other than an entry.
    pub fn change(&mut self, change: &Change) {
        let mark = |id: Option<LogId>| pb::WalMark { id }.encode_to_vec();
        match change {
            Change::Begin(begin) => self.put(b'B', &begin.message().encode_to_vec()),
            Change::Vote(vote) => self.put(b'V', &vote.encode_to_vec()),
            Change::Committed(id) => self.put(b'C', &mark(*id)),
            Change::Truncate(after) => self.put(b'T', &mark(*after)),
            Change::Purge(upto) => self.put(b'P', &mark(Some(*upto))),
            Change::Entry(_) => unreachable!("entries are added with Builder::entry"),
        }
    }

    fn put(&mut self, kind: u8, bytes: &[u8]) {
        self.bytes.push(kind);
        self.bytes.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
        self.bytes.extend_from_slice(bytes);
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.len() == HEAD_LEN
    }

    pub fn has_room(&self, record: &[u8]) -> bool {
        self.bytes.len() - HEAD_LEN + RECORD_HEAD_LEN + record.len() <= FRAME_LEN_MAX
    }

    /// Returns the frame, the range of its records, and its digest.
    pub fn finish(mut self) -> (Vec<u8>, Range<usize>, Digest) {
        let length = (self.bytes.len() - HEAD_LEN) as u32;
        self.bytes[4..8].copy_from_slice(&length.to_be_bytes());
        let checksum = checksum(&self.bytes);
        self.bytes[8..12].copy_from_slice(&checksum.to_be_bytes());
        let digest = sha256(&[&self.bytes]);
        let records = HEAD_LEN..self.bytes.len();
        self.bytes.resize(self.bytes.len().next_multiple_of(SECTOR), 0);
        (self.bytes, records, digest)
    }
}

impl<'a> Frame<'a> {
    /// Returns the frame at the start of `bytes`, if it is complete and valid.
    pub fn read(bytes: &'a [u8]) -> Option<Frame<'a>> {
        let head = bytes.first_chunk::<HEAD_LEN>()?;
        let number = |at: usize| u32::from_be_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let length = number(4) as usize;
        if &head[..3] != MAGIC || length > FRAME_LEN_MAX {
            return None;
        }
        let bytes = bytes.get(..HEAD_LEN + length)?;
        if number(8) != checksum(bytes) {
            return None;
        }
        let mut before = GENESIS;
        before.copy_from_slice(&head[12..]);
        Some(Frame {
            version: head[3],
            before,
            digest: sha256(&[bytes]),
            records: &bytes[HEAD_LEN..],
            size: bytes.len().next_multiple_of(SECTOR),
        })
    }
}

/// Returns whether `bytes` end before the frame at their start does, as in a copy of a file that was being written.
pub fn is_cut_short(bytes: &[u8]) -> bool {
    bytes.first_chunk::<HEAD_LEN>().is_none_or(|head| {
        let length = u32::from_be_bytes([head[4], head[5], head[6], head[7]]) as usize;
        let is_plausible = head.starts_with(MAGIC) && length <= FRAME_LEN_MAX;
        is_plausible && bytes.len() < HEAD_LEN + length && !is_valid_except_for_length(bytes)
    })
}

/// Returns whether the frame at the start of `bytes`, whose head is complete, is valid with the length that its records
/// add up to. Nothing is missing then, and a length beyond the end of the file is damage.
fn is_valid_except_for_length(bytes: &[u8]) -> bool {
    let mut rest = &bytes[HEAD_LEN..];
    while let Ok((kind, _, remainder)) = split(rest) {
        // The padding has begun.
        if kind == 0 {
            break;
        }
        rest = remainder;
    }
    let length = (bytes.len() - HEAD_LEN - rest.len()) as u32;
    let mut repaired = bytes.to_vec();
    repaired[4..8].copy_from_slice(&length.to_be_bytes());
    Frame::read(&repaired).is_some()
}

/// Computes the checksum of a frame, excluding the checksum field and the padding.
fn checksum(frame: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&frame[..8]), &frame[12..])
}

/// Decodes the records of a frame, each with the position of its data in the frame. The error describes the defect.
pub fn changes(records: &[u8]) -> Result<Vec<(Change, Span)>, &'static str> {
    let mut changes = Vec::new();
    let mut rest = records;
    while !rest.is_empty() {
        let (kind, bytes, remainder) = split(rest)?;
        let at = HEAD_LEN + records.len() - remainder.len() - bytes.len();
        changes.push((change(kind, bytes)?, Span { at, len: bytes.len() }));
        rest = remainder;
    }
    Ok(changes)
}

/// The position of a record's data in its frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub at: usize,
    pub len: usize,
}

/// Returns the kind and data of the first record in `rest`, and the remaining bytes.
fn split(rest: &[u8]) -> Result<(u8, &[u8], &[u8]), &'static str> {
    let truncated = "has a truncated record";
    let (head, rest) = rest.split_first_chunk::<RECORD_HEAD_LEN>().ok_or(truncated)?;
    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
    let (bytes, remainder) = rest.split_at_checked(length).ok_or(truncated)?;
    Ok((head[0], bytes, remainder))
}

fn change(kind: u8, bytes: &[u8]) -> Result<Change, &'static str> {
    let mark = || pb::WalMark::decode(bytes).map(|mark| mark.id).map_err(|_| "has a malformed log id");
    match kind {
        b'E' => Ok(Change::Entry(Record::decode(bytes)?.id)),
        b'V' => Vote::decode(bytes).map(Change::Vote).map_err(|_| "has a malformed vote"),
        b'C' => Ok(Change::Committed(mark()?)),
        b'T' => Ok(Change::Truncate(mark()?)),
        b'P' => Ok(Change::Purge(mark()?.ok_or("has a purge record without a log id")?)),
        b'B' => SegmentHeader::decode(bytes).map(Change::Begin),
        _ => Err("has a record of an unknown kind"),
    }
}

impl SegmentHeader {
    fn message(&self) -> pb::WalHeader {
        pb::WalHeader {
            cluster: self.cluster.0.to_vec(),
            node: self.node.0,
            segment: self.segment,
            first: self.first,
            purged: self.bounds.purged,
            last: self.bounds.last,
            vote: self.bounds.vote,
            committed: self.bounds.committed,
        }
    }

    fn decode(bytes: &[u8]) -> Result<SegmentHeader, &'static str> {
        let pb::WalHeader { cluster, node, segment, first, purged, last, vote, committed } =
            pb::WalHeader::decode(bytes).map_err(|_| "has a malformed segment header")?;
        let cluster = ClusterId(cluster.try_into().map_err(|_| "has an invalid cluster id")?);
        let bounds = Bounds { purged, last, vote, committed };
        Ok(SegmentHeader { cluster, node: NodeId(node), segment, first, bounds })
    }
}
