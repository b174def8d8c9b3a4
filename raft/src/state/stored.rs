//! One version of a record, with the results that are computed when first needed.
//!
//! An assignment gives every Child SA of its segments a new block. Copying those records while the entry is applied
//! would delay a takeover by microseconds per SA, on every node. The copy is therefore made when the record is first
//! read. It depends only on the previous version and the epoch, so no reader can tell the difference. A node that does
//! not own a segment seldom reads its records, so several assignments may be pending.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use ipsec::record::IkeRecord;
use ipsec::types::Epoch;

use super::blocks;

/// The most assignments that are deferred for one record.
const PENDING_MAX: usize = 7;

#[derive(Debug)]
pub(super) struct StoredRecord {
    record: OnceLock<Arc<IkeRecord>>,
    /// Set until `record` is computed from it.
    renewal: Mutex<Option<Box<Renewal>>>,
    /// The record's contribution to the state digest.
    pub hash: OnceLock<[u8; 32]>,
}

/// An earlier version, and the epochs that have started since.
#[derive(Clone, Debug)]
struct Renewal {
    base: Arc<StoredRecord>,
    epochs: [Epoch; PENDING_MAX],
    len: usize,
}

impl StoredRecord {
    pub fn new(mut record: IkeRecord) -> Arc<StoredRecord> {
        record.children.shrink_to_fit();
        let record = OnceLock::from(Arc::new(record));
        Arc::new(StoredRecord { record, renewal: Mutex::new(None), hash: OnceLock::new() })
    }

    /// Returns the version that follows `previous` at the start of `epoch`.
    pub fn renewed(previous: Arc<StoredRecord>, epoch: Epoch) -> Arc<StoredRecord> {
        let pending = previous.renewal.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut renewal = pending.filter(|pending| pending.len < PENDING_MAX).unwrap_or_else(|| {
            // Computing the previous version now keeps chains of versions from forming.
            previous.get();
            Box::new(Renewal { base: previous, epochs: [epoch; PENDING_MAX], len: 0 })
        });
        renewal.epochs[renewal.len] = epoch;
        renewal.len += 1;
        let renewal = Mutex::new(Some(renewal));
        Arc::new(StoredRecord { record: OnceLock::new(), renewal, hash: OnceLock::new() })
    }

    pub fn get(&self) -> &Arc<IkeRecord> {
        self.record.get_or_init(|| {
            let renewal = self.renewal.lock().unwrap_or_else(PoisonError::into_inner).take();
            let Renewal { base, epochs, len } =
                *renewal.expect("a record without a value has a previous version");
            let mut record = IkeRecord::clone(base.get());
            epochs[..len].iter().for_each(|&epoch| blocks::renew(&mut record, epoch));
            Arc::new(record)
        })
    }
}
