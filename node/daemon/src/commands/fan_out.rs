//! Uses `Rpc::fan_out` for a command, and explains each missing response to the administrator.

use std::time::Duration;

use node_api::Unanswered;
use node_api::error::UserError;
use node_control::ControlResult;
use prost::Message;
use raft::state::{Member, NodeId};
use raft::transport::LinkError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::method::{Json, Method};
use crate::daemon::Daemon;
use crate::failover::liveness::PeerState;
use crate::proto::{DocumentRequest, DocumentResponse};

/// The explanation for a node that does not know a method.
pub const OLDER_RELEASE: &str = "it runs an older release";

/// Time allowed to a node whose heartbeats arrive.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed to a node whose heartbeats do not arrive, so that a dead node hardly delays the others.
const SILENT_TIMEOUT: Duration = Duration::from_millis(100);

/// Interval at which a call in progress checks whether its node has become silent.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(50);

impl Daemon {
    /// Returns all members, sorted by name. Empty before `init` or `join`.
    pub(super) fn all_members(&self) -> Vec<Member> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let mut members: Vec<Member> = cluster.state().members().iter().cloned().collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// Like `all_members`, without the witnesses.
    pub(super) fn all_gateways(&self) -> Vec<Member> {
        self.all_members().into_iter().filter(|member| !member.witness).collect()
    }

    /// Calls `method` on each of `members`, which may include this node. Returns the responses in the same order, and
    /// the members that gave none.
    pub(super) async fn fan_out<Q: Message, A: Message + Default>(
        &self,
        members: Vec<Member>,
        method: Method<Q, A>,
        request: impl Fn(&Member) -> Q,
    ) -> (Vec<(Member, A)>, Vec<Unanswered>) {
        let (mut responses, mut unanswered) = (Vec::new(), Vec::new());
        for (member, result) in self.fan_out_results(members, method, request).await {
            let why = match result {
                Ok(response) => {
                    responses.push((member, response));
                    continue;
                }
                Err(LinkError::Failed(_)) if !method.is_known_to(&member) => OLDER_RELEASE,
                Err(LinkError::Failed(_)) => "the request failed",
                Err(LinkError::Unreachable(_)) => "it is unreachable",
                Err(LinkError::TimedOut) => "it did not respond in time",
            };
            unanswered.push(Unanswered::new(member.name, why));
        }
        (responses, unanswered)
    }

    /// Like `fan_out`, for a caller that explains the errors itself.
    pub(super) async fn fan_out_results<Q: Message, A: Message + Default>(
        &self,
        members: Vec<Member>,
        method: Method<Q, A>,
        request: impl Fn(&Member) -> Q,
    ) -> Vec<(Member, Result<A, LinkError>)> {
        let requests = members.iter().map(|member| (member.id, request(member))).collect();
        let results = self.rpc.fan_out(method, requests, ALIVE_TIMEOUT, |node| self.until_silent(node)).await;
        members.into_iter().zip(results).collect()
    }

    /// Like `fan_out`, for a method that `serve_documents` handles. Returns the documents with their nodes' names. A
    /// node that returns an error counts as unanswered.
    pub(super) async fn fan_out_documents<Q: Serialize, A: DeserializeOwned>(
        &self,
        members: Vec<Member>,
        method: Method<Json<Q>, Json<A>>,
        document: impl Fn(&Member) -> Q,
    ) -> (Vec<(String, A)>, Vec<Unanswered>) {
        // Serialization cannot fail: documents have only string keys and plain values.
        let request = |member: &Member| DocumentRequest {
            document: serde_json::to_vec(&document(member)).unwrap_or_default(),
            via: self.config.name.clone(),
        };
        let (responses, mut unanswered) = self.fan_out(members, method.envelope(), request).await;
        let mut documents = Vec::new();
        for (Member { name: node, .. }, response) in responses {
            match serde_json::from_slice::<ControlResult<A>>(&response.result) {
                Ok(Ok(document)) => documents.push((node, document)),
                Ok(Err(error)) => unanswered.push(Unanswered::new(node, error.what)),
                Err(_) => unanswered.push(Unanswered::new(node, "its response is invalid")),
            }
        }
        (documents, unanswered)
    }

    /// Registers the handler of a method whose request and response are JSON documents. `answer` also receives the name
    /// of the node on which the command was given.
    pub(super) fn serve_documents<Q, A, F>(
        &self,
        method: Method<Json<Q>, Json<A>>,
        answer: impl Fn(Q, String) -> F + Send + Sync + 'static,
    ) where
        Q: DeserializeOwned + 'static,
        A: Serialize + 'static,
        F: Future<Output = ControlResult<A>> + Send + 'static,
    {
        self.rpc.register(method.envelope(), move |_, DocumentRequest { document, via }: DocumentRequest| {
            let answer = serde_json::from_slice::<Q>(&document).ok().map(|document| answer(document, via));
            async move {
                let result = match answer {
                    Some(answer) => answer.await,
                    None => Err(UserError::failed("it does not understand the request")),
                };
                DocumentResponse { result: serde_json::to_vec(&result).unwrap_or_default() }
            }
        });
    }

    async fn until_silent(&self, node: NodeId) {
        while self.peer_monitor.state(node).is_none_or(|state| state == PeerState::Alive) {
            tokio::time::sleep(LIVENESS_INTERVAL).await;
        }
        tokio::time::sleep(SILENT_TIMEOUT).await;
    }
}
