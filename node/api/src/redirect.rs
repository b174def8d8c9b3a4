//! The documents of `pontoon redirect`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::SaSelection;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Redirect {
    /// An address or a DNS name.
    pub to: String,
    /// `None` selects all peers.
    pub selection: Option<SaSelection>,
}

/// The rules in force after the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Redirected {
    pub redirects: Vec<Redirect>,
    /// Established IKE SAs under these rules whose peers follow redirects.
    pub supported: u64,
    /// The others, which stay.
    pub unsupported: u64,
    /// The target is a name by which this gateway identifies itself, so it may lead back here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_own_name: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<crate::Unanswered>,
}

impl std::fmt::Display for Redirect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.selection {
            Some(SaSelection::Peer(id)) => write!(f, "peer {id:?} to {}", self.to),
            Some(SaSelection::Connection(name)) => write!(f, "connection {name} to {}", self.to),
            None => write!(f, "all peers to {}", self.to),
        }
    }
}
