//! `pontoon events`: prints this node's events, one per line. `-f` continues until interrupted.

use std::ops::ControlFlow;

use clap::Args;
use node_api::SCHEMA;
use node_api::error::{Exit, UserError};
use node_api::output::{Format, tsv_field};
use node_observe::format_event_line;
use serde_json::{Map, Value};

use super::Context;

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Keep printing new events
    #[arg(short, long)]
    pub follow: bool,
    /// Show the events of every node, each with the name of its node; implied by --api
    #[arg(long)]
    pub all: bool,
    /// Show only these kinds of event
    #[arg(long, value_delimiter = ',', value_parser = ["handover", "ike", "raft", "config", "health", "balance", "admin"])]
    pub kind: Vec<String>,
}

impl EventsArgs {
    pub(super) fn wants(&self, event: &Map<String, Value>) -> bool {
        let kind = event.get("kind").and_then(Value::as_str).unwrap_or_default();
        self.kind.is_empty() || self.kind.iter().any(|wanted| wanted == kind)
    }
}

pub fn execute(args: &EventsArgs, context: &Context) -> Result<Exit, UserError> {
    if args.all || context.global.remote.api.is_some() {
        return super::events_all::execute(args, context);
    }
    let mut client = context.client()?;
    if context.out.format == Format::Tsv {
        context.out.print("at\tkind\twhat\ttext")?;
    }
    client.events(args.follow, context.timeout(), |event| {
        if args.wants(&event) {
            context.out.print(&line(&event, None, context.out.format))?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Exit::Done)
}

/// Formats an event. `source` is the name of its node, for `--all`.
pub fn line(event: &Map<String, Value>, source: Option<&str>, format: Format) -> String {
    let text = |key: &str| event.get(key).and_then(Value::as_str).unwrap_or("-");
    let start = std::iter::once(text("at")).chain(source);
    match format {
        // One object per line, so that a consumer can parse events as they arrive.
        Format::Json => {
            let mut object = Map::new();
            object.insert("schema".into(), SCHEMA.into());
            object.extend(source.map(|node| ("source".to_owned(), node.into())));
            object.extend(event.clone());
            Value::Object(object).to_string()
        }
        Format::Tsv => start
            .chain([text("kind"), text("what"), &format_event_line(event)])
            .map(tsv_field)
            .collect::<Vec<_>>()
            .join("\t"),
        Format::Table => start.chain([format_event_line(event).as_str()]).collect::<Vec<_>>().join("  "),
    }
}
