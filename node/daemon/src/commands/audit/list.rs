//! `pontoon audit` in the daemon: lists the committed records together with this node's backlog.

use std::collections::BTreeMap;

pub(super) use node_api::admin::AuditRecord as Document;
use node_api::admin::AuditRecords;
use node_control::config::{blocking, is_confirmed};
use node_control::{ControlResult, Handle, call};
use raft::state::limits::AUDIT_RECORDS_MAX;
use raft::state::{AuditArgument, AuditRecord, State};

use super::details::call_of;
use crate::commands::timestamp;
use crate::daemon::Daemon;

impl Handle<call::Audit> for Daemon {
    async fn handle(&self, call::Audit { since_ms }: call::Audit) -> ControlResult<AuditRecords> {
        let confirmed = is_confirmed(self).await;
        // In this order, so that a record which is committed meanwhile is in at least one of the two.
        let (backlog, state) = (self.audit.backlog.records().await, self.member()?.state());
        blocking(move || {
            let since = since_ms.unwrap_or(0);
            let mut all: BTreeMap<_, _> = state.audit().iter().map(|it| (it.key(), (it, true))).collect();
            all.extend(backlog.iter().map(|it| (it.key(), (it, false))));
            let records = all.range((since, 0)..).map(|(_, &(record, replicated))| {
                let outcome = match call_of(record).and_then(|key| all.get(&key)) {
                    Some((call, _)) => call.outcome.clone(),
                    None => has_left(&state, record).then(|| "done".into()),
                };
                let document = describe(record, replicated);
                Document { outcome: outcome.unwrap_or(document.outcome), ..document }
            });
            let complete_since = complete_since(&state).filter(|start| *start > since).map(timestamp);
            AuditRecords { records: records.collect(), confirmed, complete_since }
        })
        .await
    }
}

/// Returns true for the record of a successful `leave`, whose node could no longer commit the outcome.
fn has_left(state: &State, record: &AuditRecord) -> bool {
    record.call == "leave"
        && record.outcome.is_none()
        && state.members().by_name(&record.node).is_none_or(|member| member.joined_at.0 > record.at)
}

/// Returns the time of the oldest record in a full table, or the later time if both are full.
fn complete_since(state: &State) -> Option<u64> {
    let start = |by_operator: bool| {
        let table = || state.audit().iter().filter(|record| record.by_operator == by_operator);
        table().next().filter(|_| table().count() >= AUDIT_RECORDS_MAX).map(|oldest| oldest.at)
    };
    start(false).max(start(true))
}

pub(super) fn describe(record: &AuditRecord, replicated: bool) -> Document {
    let AuditRecord { at, id, node, caller, address, call, arguments, outcome, error, .. } = record.clone();
    let mut by_name = BTreeMap::<String, String>::new();
    for AuditArgument { name, value } in arguments {
        // An import can change one user several times.
        by_name.entry(name).and_modify(|earlier| earlier.extend(["; ", value.as_str()])).or_insert(value);
    }
    Document {
        at: timestamp(at),
        id: format!("{id:016x}"),
        node,
        caller,
        address,
        call,
        arguments: by_name,
        outcome: outcome.unwrap_or_else(|| "unknown".into()),
        error,
        replicated,
    }
}
