//! Carries a large configuration in parts, in the log and in snapshots.
//!
//! One entry of many megabytes would delay every IKE exchange behind it. Parts are committed one at a time, so other
//! commands pass between them, and the last part activates the revision. The state holds at most one unfinished upload,
//! which the next upload or revision replaces.

use std::sync::{Arc, OnceLock};

use crypto::Secret;
use imbl::Vector;

use super::limits::{PART_LEN_MAX, UPLOAD_LEN_MAX};
use super::outcome::Refusal;

/// Consecutive bytes of an encoded configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    /// Distinguishes the parts of concurrent uploads.
    pub upload: u64,
    pub offset: u64,
    /// The length of all parts together, in bytes.
    pub total: u64,
    pub bytes: Secret,
}

/// The parts that have arrived so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Upload(Vector<Arc<Hashed<Part>>>);

/// An immutable value with the hashes of its snapshot records, which are computed once.
#[derive(Debug)]
pub(super) struct Hashed<T> {
    pub value: T,
    pub hashes: OnceLock<Vec<u8>>,
}

/// A version equals only itself, so that a comparison of two states reads no value.
impl<T> PartialEq for Hashed<T> {
    fn eq(&self, other: &Hashed<T>) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Part {
    pub(super) fn split(upload: u64, whole: &[u8]) -> impl Iterator<Item = Part> {
        let total = whole.len() as u64;
        let parts = (0..total).step_by(PART_LEN_MAX).zip(whole.chunks(PART_LEN_MAX));
        parts.map(move |(offset, bytes)| Part { upload, offset, total, bytes: Secret::from_slice(bytes) })
    }

    fn end(&self) -> u64 {
        self.offset.saturating_add(self.bytes.len() as u64)
    }
}

impl Upload {
    /// Adds a part. Returns the whole if this was the last one.
    pub fn push(&mut self, part: &Part) -> Result<Option<Secret>, Refusal> {
        if !(1..=PART_LEN_MAX).contains(&part.bytes.len())
            || part.total > UPLOAD_LEN_MAX as u64
            || part.end() > part.total
        {
            return Err(Refusal::TooLarge);
        }
        let follows =
            |last: &Part| (last.upload, last.total, last.end()) == (part.upload, part.total, part.offset);
        if part.offset == 0 {
            self.0.clear();
        } else if !self.0.last().is_some_and(|last| follows(&last.value)) {
            return Err(Refusal::UploadReplaced);
        }
        self.0.push_back(Hashed::new(part.clone()));
        if part.end() < part.total {
            return Ok(None);
        }
        let parts = std::mem::take(&mut self.0);
        let parts: Vec<&[u8]> = parts.iter().map(|part| part.value.bytes.as_bytes()).collect();
        Ok(Some(Secret::from(parts.concat())))
    }

    pub fn parts(&self) -> impl Iterator<Item = &Hashed<Part>> {
        self.0.iter().map(Arc::as_ref)
    }
}

impl<T> Hashed<T> {
    pub fn new(value: T) -> Arc<Hashed<T>> {
        Arc::new(Hashed { value, hashes: OnceLock::new() })
    }
}
