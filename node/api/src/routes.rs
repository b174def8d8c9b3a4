//! The documents of `pontoon routes`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The children that have a `link`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Routes {
    pub children: Vec<ChildRoutes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChildRoutes {
    pub connection: String,
    pub child: String,
    /// The local link address with its prefix length.
    pub link: String,
    /// The node that has the link address; `None` while the child has no SA.
    pub owner: Option<String>,
    pub priority: u32,
    /// The learned prefixes that are sent into the child.
    pub announced: Vec<String>,
    /// The prefixes that are only guarded.
    pub withdrawn: Vec<String>,
}
