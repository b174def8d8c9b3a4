//! A simulated process: drives the daemon's `Node`, and runs the administrator's `init`, `join` and `leave` on it.
//!
//! ```text
//!   log ─┬─ member ─────────────────────────────────┬─> joined ──> started ──> member
//!        └─ uninitialized ── bootstraps or joins ───┘      └── leave ──> log closed, directory cleared ──> restart
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use node_daemon::cluster::mesh::MeshPort;
use node_daemon::daemon::node::{ExitReason, Node};
use raft::join::JoinServer;
use raft::{Cluster, Opened};

use super::joins::Joins;
use super::profile::scaled;

/// Timeout of `pontoon leave`. `LEAVE_RETRY_DELAY` is the pause before the administrator repeats it.
pub const LEAVE_TIMEOUT_MS: u64 = 10_000;
const LEAVE_RETRY_DELAY: Duration = Duration::from_millis(300);

/// The start-up and exit state of a process.
#[derive(Default)]
pub struct Progress {
    pub member: OnceLock<Member>,
    pub exit: OnceLock<ExitReason>,
    leaving: AtomicBool,
}

/// A started cluster member.
#[derive(Clone)]
pub struct Member {
    pub cluster: Cluster,
    pub node: Arc<Node>,
    pub join_server: JoinServer,
}

impl Progress {
    /// Makes `node` a member and runs it until it exits. With `bootstrap`, an uninitialized node creates the cluster.
    pub async fn run(&self, node: Arc<Node>, opened: Opened, port: MeshPort, joins: Joins, bootstrap: bool) {
        let cluster = match opened {
            Opened::Member(cluster) => cluster,
            Opened::Uninitialized(uninitialized) if bootstrap => {
                let initialized = uninitialized.init("sim", node.member_info(), node.clock.utc()).await;
                let cluster = initialized.expect("no fault is injected during bootstrap");
                joins.create_token(&cluster).await;
                cluster
            }
            Opened::Uninitialized(uninitialized) => {
                node.remove_leftovers();
                joins.join(uninitialized, &node.member_info(), node.config.is_witness()).await
            }
        };
        let start = async {
            if node.start_member(node.member_context(cluster.clone()), Ok(port)).await.is_ok() {
                self.member.get_or_init(|| Member {
                    cluster,
                    node: node.clone(),
                    join_server: node.join_server(),
                });
            }
        };
        let exit = async {
            let reason = node.until_exit(std::future::pending()).await;
            tracing::warn!(?reason, "exiting");
            // The machine detects a failed disk itself. A restart would hide any other failure of Raft from the checker.
            if !matches!(reason, ExitReason::LogStopped(_)) || self.member.get().is_none() {
                node.shut_down(&reason).await.expect("clear the data directory");
                self.exit.get_or_init(|| reason);
            }
        };
        tokio::join!(start, exit);
    }

    /// Returns a task that repeats `pontoon leave` until it succeeds, or `None` if the node is not a member or already
    /// leaving.
    pub fn leave(&self, node: Arc<Node>) -> Option<impl Future<Output = ()> + Send + use<>> {
        let context = node.leave_context(&node.cluster()?);
        (!self.leaving.swap(true, Ordering::Relaxed)).then_some(async move {
            while context.leave(Duration::from_millis(scaled(LEAVE_TIMEOUT_MS)), &[]).await.is_err() {
                tokio::time::sleep(LEAVE_RETRY_DELAY).await;
            }
            node.reset_after_leave();
        })
    }
}
