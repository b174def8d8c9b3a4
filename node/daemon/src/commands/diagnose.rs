//! `pontoon diagnose`: gathers the recent connection attempts of all gateways. It needs no quorum.

use std::net::SocketAddr;

use node_api::Unanswered;
use node_api::diagnose::{Attempt, Attempts};
use node_control::{ControlResult, Handle, call};
use raft::state::Member;
use raft::transport::LinkError;

use crate::cluster::method;
use crate::daemon::Daemon;
use crate::proto::{AttemptsRequest, AttemptsResponse};

/// The most addresses of a site whose attempts are listed under its connection.
const ADDRESSES_MAX: usize = 4;

impl Handle<call::Attempts> for Daemon {
    async fn handle(&self, call::Attempts { peer }: call::Attempts) -> ControlResult<Attempts> {
        let state = self.member()?.state();
        // Logs print the port too. Attempts have none, because it changes within one.
        let address = peer.as_ref().and_then(|text| text.parse::<SocketAddr>().ok());
        let wanted = address.map(|address| address.ip().to_string()).or_else(|| peer.clone());
        let holder =
            wanted.as_ref().and_then(|text| state.record(state.lease(text.parse().ok()?)?.holder()?));
        let wanted = holder.map(|record| record.peer_id.to_string()).or(wanted);
        let mut parts = self.attempts_of_gateways(&wanted).await;
        if holder.is_some() {
            parts.iter_mut().for_each(|part| part.attempts.retain(|it| it.peer_id == wanted));
        }
        // An attempt that fails before its identity is known has no connection.
        let gateway = self.gateway.load().clone();
        let connection = wanted.as_ref().and_then(|name| gateway.connection(name));
        for address in connection.iter().flat_map(|it| it.remote_address.targets()).take(ADDRESSES_MAX) {
            for part in self.attempts_of_gateways(&Some(address.to_string())).await {
                let is_new = |it: &Attempt| it.peer_id.is_none() && it.connection != wanted;
                parts.push(Attempts {
                    attempts: part.attempts.into_iter().filter(is_new).collect(),
                    ..Attempts::default()
                });
            }
        }
        let denied = self.denied_traffic(wanted.as_deref()).await?;
        Ok(Attempts { denied, ..Attempts::merge(peer, parts) })
    }
}

impl Daemon {
    async fn attempts_of_gateways(&self, peer: &Option<String>) -> Vec<Attempts> {
        let request = |_: &Member| AttemptsRequest { peer: peer.clone() };
        let results = self.fan_out_results(self.all_gateways(), method::ATTEMPTS, request).await;
        results.into_iter().map(|(member, result)| attempts_of(member.name, result)).collect()
    }

    /// Registers the handler that returns this node's attempts.
    pub fn serve_attempts(&self) {
        let (observe, name) = (self.observe.clone(), self.config.name.clone());
        self.rpc.register(method::ATTEMPTS, move |_, request: AttemptsRequest| {
            let mut attempts = observe.attempts().list(&name, request.peer.as_deref());
            attempts.beyond_limits = observe.metrics().beyond_limits();
            // Serialization cannot fail: the document has only string keys and plain values.
            std::future::ready(AttemptsResponse {
                attempts: serde_json::to_vec(&attempts).unwrap_or_default(),
            })
        });
    }
}

/// Returns the attempts of one node, or an empty list that names the node as missing.
fn attempts_of(node: String, result: Result<AttemptsResponse, LinkError>) -> Attempts {
    let why = match result {
        Ok(response) => match serde_json::from_slice(&response.attempts) {
            Ok(attempts) => return attempts,
            Err(_) => "its response is invalid",
        },
        Err(LinkError::Failed(_)) => "it runs an older release, or is starting or stopping",
        Err(LinkError::Unreachable(_) | LinkError::TimedOut) => "it is unreachable",
    };
    Attempts { missing_nodes: vec![Unanswered::new(node, why)], ..Attempts::default() }
}
