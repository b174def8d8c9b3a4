//! The events of the kind `admin`: an administrator changed the log level, captured packets or exported keys.
//!
//! `via` names the node on which the command was given.

use crate::event::fields::{Fields, fields};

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

    pub(super) fn fields(&self) -> Fields {
        match self {
            AdminEvent::LogLevel { level, previous, via } => fields![level, previous, via],
            AdminEvent::CaptureStarted { peer, keys, via } => fields![peer, keys, via],
            AdminEvent::KeysExported { peer, via } => fields![peer, via],
            AdminEvent::CaptureStopped { peer, why, packets, dropped, keys_exported } => {
                fields![peer, why, packets, dropped, keys_exported]
            }
        }
    }
}
