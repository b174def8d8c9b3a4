//! The audit trail: the most recent administrative calls.
//!
//! A record is committed before its call runs, and again with the outcome. Either command may be repeated or arrive
//! late. Operators' records have a limit of their own, so that they cannot displace those of administrators.

use std::sync::Arc;

use imbl::OrdMap;
use prost::Message as _;

use super::State;
use super::limits::{AUDIT_RECORD_LEN_MAX, AUDIT_RECORDS_MAX};
use super::outcome::Refusal;
use crate::proto::admin::AuditRecord;

#[derive(Clone, Debug, Default)]
pub struct AuditTrail {
    /// The records of administrators, and those of operators.
    pub(super) tables: [OrdMap<(u64, u64), Arc<AuditRecord>>; 2],
}

impl AuditTrail {
    /// Returns the records of administrators and then those of operators, each oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &AuditRecord> {
        self.tables.iter().flat_map(|table| table.values()).map(|record| &**record)
    }

    /// Adds a record, or completes one that has no outcome.
    pub(super) fn record(&mut self, record: AuditRecord) -> Result<(), Refusal> {
        if record.encoded_len() > AUDIT_RECORD_LEN_MAX {
            return Err(Refusal::TooLarge);
        }
        let table = &mut self.tables[usize::from(record.by_operator)];
        match (table.get(&record.key()), table.get_min()) {
            (Some(known), _) if known.outcome.is_some() => return Ok(()),
            (None, Some(&(oldest, _))) if table.len() >= AUDIT_RECORDS_MAX => drop(table.remove(&oldest)),
            _ => {}
        }
        table.insert(record.key(), Arc::new(record));
        Ok(())
    }
}

impl AuditRecord {
    /// Identifies the record, and sorts by time.
    pub fn key(&self) -> (u64, u64) {
        (self.at, self.id)
    }
}

impl State {
    pub fn audit(&self) -> &AuditTrail {
        &self.audit
    }
}
