//! Opens a node that has no links to other nodes. The tests of `raft` and `node`, and the testbed, include this file by
//! path, which keeps it out of the product.

use std::path::Path;
use std::sync::Arc;

use raft::Options;
use raft::state::NodeId;
use raft::store::Peer;
use raft::timing::Timing;
use raft::transport::{Lane, Link, Links};

/// Returns the options of such a node, with the default storage engine.
pub fn options(dir: &Path, timing: Timing) -> Options {
    let (data_dir, links) = (dir.to_owned(), Arc::new(NoLinks));
    Options { data_dir, storage_key_file: None, mark_dir: None, engine: Default::default(), timing, links }
}

struct NoLinks;

impl Links for NoLinks {
    fn link(&self, _: NodeId, _: &Peer, _: Lane) -> Option<Arc<dyn Link>> {
        None
    }
}
