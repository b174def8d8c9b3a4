//! `pontoon diagnose`: gathers the recent connection attempts of all gateways. It needs no quorum.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use node_api::Unanswered;
use node_api::diagnose::Attempts;
use node_control::{ControlResult, Handle, call};
use raft::state::{Member, NodeId};
use raft::transport::LinkError;

use crate::cluster::rpc::{Method, Rpc};
use crate::daemon::Daemon;
use crate::proto::{AttemptsRequest, AttemptsResponse};

/// Time to wait for each node.
const GATHER_TIMEOUT: Duration = Duration::from_secs(2);

impl Handle<call::Attempts> for Daemon {
    async fn handle(&self, call::Attempts { peer }: call::Attempts) -> ControlResult<Attempts> {
        self.member()?;
        // Logs print the port too. Attempts have none, because it changes within one.
        let address = peer.as_ref().and_then(|text| text.parse::<SocketAddr>().ok());
        let wanted = address.map(|address| address.ip().to_string()).or_else(|| peer.clone());
        let ask = |member: Member| attempts_of(&self.rpc, member.id, member.name, wanted.clone());
        let parts = join_all(self.all_gateways().into_iter().map(ask)).await;
        let denied = self.denied_traffic(wanted.as_deref()).await?;
        Ok(Attempts { denied, ..Attempts::merge(peer, parts) })
    }
}

impl Daemon {
    /// Registers the handler that returns this node's attempts.
    pub fn serve_attempts(&self) {
        let (observe, name) = (self.observe.clone(), self.config.name.clone());
        self.rpc.register(Method::Attempts, move |_, request: AttemptsRequest| {
            let attempts = observe.attempts().list(&name, request.peer.as_deref());
            // Serialization cannot fail: the document has only string keys and plain values.
            std::future::ready(AttemptsResponse {
                attempts: serde_json::to_vec(&attempts).unwrap_or_default(),
            })
        });
    }
}

/// Returns the attempts of one node, or an empty list that names the node as missing.
async fn attempts_of(rpc: &Rpc, id: NodeId, node: String, peer: Option<String>) -> Attempts {
    let request = AttemptsRequest { peer };
    let why = match rpc.call::<AttemptsResponse>(id, Method::Attempts, &request, GATHER_TIMEOUT).await {
        Ok(response) => match serde_json::from_slice(&response.attempts) {
            Ok(attempts) => return attempts,
            Err(_) => "its response is invalid",
        },
        Err(LinkError::Failed(_)) => "it runs an older release, or is starting or stopping",
        Err(LinkError::Unreachable(_) | LinkError::TimedOut) => "it is unreachable",
    };
    Attempts { missing_nodes: vec![Unanswered { node, why: why.to_owned() }], ..Attempts::default() }
}
