//! `pontoon events --all`: prints the events of every node, and with `-f` polls for new ones.
//!
//! Lost events and nodes that do not answer appear in the same stream, as events of the kind `notice`, so that a
//! script that reads only stdout cannot overlook them.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use node_api::error::{Exit, UserError};
use node_api::events::{ClusterEvents, EventCursor, NodeEvent};
use node_api::output::Format;
use node_control::call;
use node_observe::rfc3339;
use serde_json::{Value, json};

use super::Context;
use super::events::{EventsArgs, line};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The source of notices about the connection to the daemon.
const NO_SOURCE: &str = "-";

pub fn execute(args: &EventsArgs, context: &Context) -> Result<Exit, UserError> {
    let mut page: ClusterEvents = context.call(call::ClusterEvents { cursor: EventCursor::default() })?;
    if context.out.format == Format::Tsv {
        context.out.print("at\tsource\tkind\twhat\ttext")?;
    }
    let print = |it: &NodeEvent| context.out.print(&line(&it.event, Some(&it.source), context.out.format));
    let mut silent = BTreeSet::new();
    loop {
        let (before, after) = notices(&page, &mut silent);
        let wanted = page.events.iter().filter(|it| args.wants(&it.event));
        before.iter().chain(wanted).chain(&after).try_for_each(print)?;
        if !args.follow {
            return Ok(Exit::Done);
        }
        let mut is_connected = true;
        page = loop {
            std::thread::sleep(POLL_INTERVAL);
            match context.call(call::ClusterEvents { cursor: page.cursor.clone() }) {
                Ok(next) => break next,
                // The cursor stays valid while the local daemon restarts.
                Err(error) if matches!(error.exit, Exit::Unreachable | Exit::TimedOut) => {
                    if std::mem::take(&mut is_connected) {
                        print(&notice(NO_SOURCE, "disconnected", &[("why", json!(error.what))]))?;
                    }
                }
                Err(error) => return Err(error),
            }
        };
        if !is_connected {
            print(&notice(NO_SOURCE, "reconnected", &[]))?;
        }
    }
}

/// Returns the notices to print before and after the events of `page`. `silent` holds the nodes whose silence has been
/// reported.
fn notices(page: &ClusterEvents, silent: &mut BTreeSet<String>) -> (Vec<NodeEvent>, Vec<NodeEvent>) {
    let was_silent = std::mem::replace(silent, page.unanswered.iter().map(|it| it.node.clone()).collect());
    let mut before: Vec<NodeEvent> =
        was_silent.difference(silent).map(|node| notice(node, "no-answer-ended", &[])).collect();
    for gap in &page.gaps {
        if gap.restarted {
            let why = "any unread events of the previous process are lost";
            before.push(notice(&gap.node, "restarted", &[("why", json!(why))]));
        }
        if gap.missed > 0 {
            before.push(notice(&gap.node, "missed", &[("events", json!(gap.missed))]));
        }
    }
    let newly_silent = page.unanswered.iter().filter(|it| !was_silent.contains(&it.node));
    (before, newly_silent.map(|it| notice(&it.node, "no-answer", &[("why", json!(it.why))])).collect())
}

fn notice(source: &str, what: &str, fields: &[(&str, Value)]) -> NodeEvent {
    let head = [("at", json!(rfc3339(SystemTime::now()))), ("kind", json!("notice")), ("what", json!(what))];
    let event = head.iter().chain(fields).map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    NodeEvent { source: source.to_owned(), event }
}

#[cfg(test)]
mod tests {
    use node_api::Unanswered;
    use node_api::events::EventGap;

    use super::*;

    #[test]
    fn silence_is_reported_once_and_gaps_always() {
        let mut silent = BTreeSet::new();
        let mut shown = |page: &ClusterEvents| -> Vec<String> {
            let (before, after) = notices(page, &mut silent);
            let name = |it: &NodeEvent| format!("{} {}", it.source, it.event["what"].as_str().unwrap());
            before.iter().chain(&after).map(name).collect()
        };
        let unanswered = vec![Unanswered::new("b", "it is unreachable")];
        let down = ClusterEvents { unanswered, ..ClusterEvents::default() };
        assert_eq!(shown(&down), ["b no-answer"]);
        assert!(shown(&down).is_empty());
        let gaps = vec![EventGap { node: "b".into(), missed: 2, restarted: true }];
        let back = ClusterEvents { gaps, ..ClusterEvents::default() };
        assert_eq!(shown(&back), ["b no-answer-ended", "b restarted", "b missed"]);
    }
}
