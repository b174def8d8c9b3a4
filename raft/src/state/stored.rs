//! One version of a record, with the results that are computed when first needed.
//!
//! An assignment gives every Child SA of its segments a new block. Copying those records while the entry is applied
//! would delay a takeover by microseconds per SA, on every node. The copy is therefore made when the record is first
//! read. It depends only on the previous version and the epoch, so no reader can tell the difference.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use ipsec::record::IkeRecord;
use ipsec::types::Epoch;

use super::blocks;

#[derive(Debug)]
pub(super) struct StoredRecord {
    record: OnceLock<Arc<IkeRecord>>,
    /// The previous version and the new epoch, until `record` is computed from them.
    renewal: Mutex<Option<(Arc<StoredRecord>, Epoch)>>,
    /// The record's contribution to the state digest.
    pub hash: OnceLock<[u8; 32]>,
}

impl StoredRecord {
    pub fn new(mut record: IkeRecord) -> Arc<StoredRecord> {
        record.children.shrink_to_fit();
        let record = OnceLock::from(Arc::new(record));
        Arc::new(StoredRecord { record, renewal: Mutex::new(None), hash: OnceLock::new() })
    }

    /// Returns the version that follows `previous` at the start of `epoch`.
    pub fn renewed(previous: Arc<StoredRecord>, epoch: Epoch) -> Arc<StoredRecord> {
        // Computing the previous version now keeps chains of versions from forming.
        previous.get();
        let renewal = Mutex::new(Some((previous, epoch)));
        Arc::new(StoredRecord { record: OnceLock::new(), renewal, hash: OnceLock::new() })
    }

    pub fn get(&self) -> &Arc<IkeRecord> {
        self.record.get_or_init(|| {
            let renewal = self.renewal.lock().unwrap_or_else(PoisonError::into_inner).take();
            let (previous, epoch) = renewal.expect("a record without a value has a previous version");
            let mut record = IkeRecord::clone(previous.get());
            blocks::renew(&mut record, epoch);
            Arc::new(record)
        })
    }
}
