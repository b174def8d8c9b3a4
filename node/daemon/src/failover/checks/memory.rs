//! The file `checks` in the data directory: what has succeeded on this network, and whether the node is evacuated.
//!
//! Without it, a node that restarts behind a dead port would take its failures for a network that never passed probes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Size;

const FILE: &str = "checks";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    pub evacuated: bool,
    pub sides: [Proven; 2],
}

/// The checks that have succeeded on one side.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Proven {
    pub probes: BTreeMap<IpAddr, Size>,
    pub routes: BTreeSet<String>,
}

impl Memory {
    pub fn read(data_dir: &Path) -> Memory {
        let read = std::fs::read(data_dir.join(FILE)).and_then(|text| Ok(serde_json::from_slice(&text)?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read which network checks have succeeded; starting with none");
            }
            Memory::default()
        })
    }

    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        raft::file::replace(&data_dir.join(FILE), &serde_json::to_vec(self)?, raft::file::PUBLIC)
    }

    /// Removes the file of a former membership, if there is one.
    pub fn remove(data_dir: &Path) {
        let _ = std::fs::remove_file(data_dir.join(FILE));
    }
}
