//! `pontoon audit`: lists who changed what, and who exported secrets.

use clap::Args;
use node_api::admin::{AuditRecord, AuditRecords};
use node_api::error::{Exit, UserError};
use node_api::output::{counted, shell_quoted};
use node_api::{rows, table};
use node_control::call;

use super::{Context, time};

#[derive(Debug, Args)]
pub struct AuditArgs {
    /// List only records from this time on, such as "2026-12-24 14:00", today or 2h
    #[arg(long, value_name = "TIME", value_parser = time::since)]
    since: Option<u64>,
}

pub fn execute(args: &AuditArgs, context: &Context) -> Result<Exit, UserError> {
    let trail = context.call(call::Audit { since_ms: args.since })?;
    context.out.document(&trail, text, |all| {
        rows!(for it in &all.records => at, id, node, caller, address, call, arguments, outcome, error, replicated)
    })?;
    if let Some(since) = &trail.complete_since {
        context.out.warn(&format!("the trail is full: records before {} may be missing", time::local(since)));
    }
    if !trail.confirmed {
        context.out.warn("no majority has confirmed the list: newer records may exist");
    }
    let local = trail.records.iter().filter(|record| !record.replicated).count() as u64;
    if local > 0 {
        let records = counted(local, "record");
        context
            .out
            .warn(&format!("only this node has {records}: replication needs a quorum and cluster version 3"));
    }
    Ok(Exit::Done)
}

fn text(trail: &AuditRecords) -> String {
    if trail.records.is_empty() {
        return "there is no audit record\n".to_owned();
    }
    let rows = table!(for it in &trail.records =>
        "time" = time::local(&it.at), "caller" = it.caller, "node" = it.node, "outcome" = it.outcome, "call" = call_text(it)
    );
    rows.table()
}

fn call_text(record: &AuditRecord) -> String {
    let arguments = record.arguments.iter().map(|(name, value)| format!(" {name}={}", shell_quoted(value)));
    let error = record.error.iter().map(|error| format!("  ({error})"));
    std::iter::once(record.call.clone()).chain(arguments).chain(error).collect()
}
