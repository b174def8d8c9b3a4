//! The events of the kind `admin`: an administrator changed the log level, captured packets or exported keys.
//!
//! `via` names the node on which the command was given.

use serde_json::{Value, json};

#[derive(Clone, Debug, PartialEq)]
pub enum AdminEvent {
    LogLevel {
        level: String,
        previous: String,
        via: String,
    },
    CaptureStarted {
        peer: String,
        keys: bool,
        via: String,
    },
    /// This node has exported the first keys of a capture. `CaptureStopped` has the total.
    KeysExported {
        peer: String,
        via: String,
    },
    CaptureStopped {
        peer: String,
        why: &'static str,
        packets: u64,
        dropped: u64,
        /// The number of IKE SAs and Child SAs whose keys were exported.
        keys_exported: u64,
    },
}

impl AdminEvent {
    pub(super) fn what(&self) -> &'static str {
        match self {
            AdminEvent::LogLevel { .. } => "log-level",
            AdminEvent::CaptureStarted { .. } => "capture-started",
            AdminEvent::KeysExported { .. } => "keys-exported",
            AdminEvent::CaptureStopped { .. } => "capture-stopped",
        }
    }

    pub(super) fn fields(&self) -> Vec<(&'static str, Value)> {
        match self {
            AdminEvent::LogLevel { level, previous, via } => {
                vec![("level", json!(level)), ("previous", json!(previous)), ("via", json!(via))]
            }
            AdminEvent::CaptureStarted { peer, keys, via } => {
                vec![("peer", json!(peer)), ("keys", json!(keys)), ("via", json!(via))]
            }
            AdminEvent::KeysExported { peer, via } => vec![("peer", json!(peer)), ("via", json!(via))],
            AdminEvent::CaptureStopped { peer, why, packets, dropped, keys_exported } => vec![
                ("peer", json!(peer)),
                ("why", json!(why)),
                ("packets", json!(packets)),
                ("dropped", json!(dropped)),
                ("keys_exported", json!(keys_exported)),
            ],
        }
    }
}
