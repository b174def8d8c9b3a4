//! `pontoon segments`: shows segment ownership and traffic. The table merges runs of equal segments; JSON and TSV list
//! all 256.

use std::time::Duration;

use clap::{Args, Subcommand};
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, or_dash};
use node_api::{MovedSegment, SegmentRow, Segments, rows, variant_name};
use node_config::units::{format_bytes, grouped};
use node_control::call;

use super::Context;

/// Extra time allowed for a move, since the owner may be busy moving other segments.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct SegmentsArgs {
    #[command(subcommand)]
    command: Option<SegmentsCommand>,
}

#[derive(Debug, Subcommand)]
enum SegmentsCommand {
    /// Move a segment to a node
    Move {
        /// Segment number, 0 to 255
        segment: u8,
        /// Name or id of the new owner
        node: String,
    },
}

pub fn execute(args: SegmentsArgs, context: &Context) -> Result<Exit, UserError> {
    if let Some(SegmentsCommand::Move { segment, node }) = args.command {
        let moved =
            context.client()?.call(call::MoveSegment { segment, node }, context.timeout() + MOVE_TIMEOUT)?;
        return context.finish(&moved, moved_text, |it| rows!(it => segment, from, to, took_ms));
    }
    let segments = context.call(call::Segments)?;
    context.finish(&segments, text, rows)
}

pub fn moved_text(moved: &MovedSegment) -> String {
    let MovedSegment { segment, from, to, took_ms } = moved;
    match from.as_deref() {
        Some(from) if from == to => format!("{to} already owns segment {segment}; nothing was done\n"),
        Some(from) => format!(
            "segment {segment} moved from {from} to {to} in {took_ms} ms\nundo:  pontoon segments move {segment} {from}\n"
        ),
        None => format!("segment {segment} moved to {to} in {took_ms} ms\n"),
    }
}

pub fn text(segments: &Segments) -> String {
    let mut table = Rows::new(&["segments", "owner", "standby", "epoch>", "ike sas>", "state", "traffic>"]);
    let alike = |a: &SegmentRow, b: &SegmentRow| {
        (&a.owner, &a.standby, a.epoch, a.state) == (&b.owner, &b.standby, b.epoch, b.state)
    };
    for run in segments.segments.chunk_by(alike) {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
        let range = match run.len() {
            1 => first.segment.to_string(),
            _ => format!("{}-{}", first.segment, last.segment),
        };
        let bytes_per_s: Option<u64> = run.iter().map(|row| row.bytes_per_s).sum();
        table.push(vec![
            range,
            or_dash(&first.owner),
            or_dash(&first.standby),
            first.epoch.to_string(),
            grouped(run.iter().map(|row| row.ike_sas).sum()),
            variant_name(&first.state),
            or_dash(&bytes_per_s.map(|bytes| format!("{}/s", format_bytes(bytes)))),
        ]);
    }
    table.table()
}

fn rows(segments: &Segments) -> Rows {
    rows!(for it in &segments.segments =>
        segment, owner, standby, epoch, state, ike_sas, bytes_per_s, packets_per_s
    )
}
