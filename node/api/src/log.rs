//! The documents of `pontoon log`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Unanswered;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LevelChange {
    Keep,
    Set(String),
    /// Return to the level with which the node started.
    Reset,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLevels {
    pub nodes: Vec<LogLevel>,
    pub unanswered: Vec<Unanswered>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLevel {
    pub node: String,
    pub level: String,
    /// The level before the command.
    pub previous: String,
    /// The level with which the node started.
    pub initial: String,
}
