//! Gives tasks that start before this node has joined a cluster access to the cluster once it has.

use raft::Cluster;
use tokio::sync::watch;

/// This node's cluster, set when it becomes a member. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct MemberWatch(watch::Sender<Option<Cluster>>);

impl MemberWatch {
    /// Returns the cluster, or `None` while this node is not a member.
    pub fn get(&self) -> Option<Cluster> {
        self.0.borrow().clone()
    }

    pub fn set(&self, cluster: Cluster) {
        self.0.send_replace(Some(cluster));
    }

    /// Waits until this node is a member.
    pub async fn wait(&self) -> Cluster {
        let mut receiver = self.0.subscribe();
        let member = receiver.wait_for(Option::is_some).await;
        member.ok().and_then(|cluster| cluster.clone()).expect("`self` keeps the channel open")
    }
}
