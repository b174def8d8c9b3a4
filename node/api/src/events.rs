//! The merged events of all nodes, and the cursor with which a reader polls for new ones.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The events of all nodes that follow a cursor.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterEvents {
    /// Oldest first, by the clocks of their nodes. The events of one node keep their order.
    pub events: Vec<NodeEvent>,
    /// Pass this to the next call, on any node, to receive only newer events.
    pub cursor: EventCursor,
    /// Events that followed the given cursor and are lost. Empty for the default cursor.
    pub gaps: Vec<EventGap>,
    /// A later call returns the events of these nodes, if they respond then.
    pub unanswered: Vec<Unanswered>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeEvent {
    /// The name of the node that emitted the event. Some events have a field `node`, which is their subject.
    pub source: String,
    /// `at`, `kind`, `what` and the fields of the event.
    #[serde(flatten)]
    pub event: Map<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventGap {
    pub node: String,
    /// The number of events that newer ones displaced before they were read.
    pub missed: u64,
    /// The node has restarted, so any unread events of its previous process are lost too.
    pub restarted: bool,
}

/// A member that did not answer a request to all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unanswered {
    pub node: String,
    pub why: String,
    /// It runs, and serves its tunnels without the change that it was asked to confirm.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub still_serving: bool,
}

impl Unanswered {
    pub fn new(node: impl Into<String>, why: impl Into<String>) -> Unanswered {
        Unanswered { node: node.into(), why: why.into(), still_serving: false }
    }
}

/// A position in the events of each node, by node ID. The default precedes all events.
///
/// Its text form, which JSON uses too, is safe in a URL. That of the default is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(into = "String", try_from = "String")]
#[schemars(with = "String")]
pub struct EventCursor(pub BTreeMap<u64, EventPosition>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventPosition {
    /// Distinguishes the processes of one node. Never 0.
    pub process: u64,
    /// The number of events that the process had emitted.
    pub count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid event cursor")]
pub struct InvalidCursor;

impl fmt::Display for EventCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (node, EventPosition { process, count })) in self.0.iter().enumerate() {
            write!(f, "{}{node:x}-{process:x}-{count:x}", if index == 0 { "" } else { "_" })?;
        }
        Ok(())
    }
}

impl FromStr for EventCursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<EventCursor, InvalidCursor> {
        let entry = |entry: &str| {
            let numbers: Option<Vec<u64>> =
                entry.split('-').map(|n| u64::from_str_radix(n, 16).ok()).collect();
            match numbers.as_deref() {
                Some(&[node, process, count]) => Ok((node, EventPosition { process, count })),
                _ => Err(InvalidCursor),
            }
        };
        text.split_terminator('_').map(entry).collect::<Result<_, _>>().map(EventCursor)
    }
}

impl From<EventCursor> for String {
    fn from(cursor: EventCursor) -> String {
        cursor.to_string()
    }
}

impl TryFrom<String> for EventCursor {
    type Error = InvalidCursor;

    fn try_from(text: String) -> Result<EventCursor, InvalidCursor> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips_and_rejects_other_text() {
        for text in ["", "1-ff-0", "1-a-2_1f-b-ffffffffffffffff"] {
            assert_eq!(text.parse::<EventCursor>().unwrap().to_string(), text);
        }
        for text in ["_", "1", "1-2", "1-2-3-4", "1-2-x", "1-2-3__", "1-2-10000000000000000"] {
            assert_eq!(text.parse::<EventCursor>(), Err(InvalidCursor), "{text}");
        }
    }
}
