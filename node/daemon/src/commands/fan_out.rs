//! Sends one RPC to several members at once, and explains each missing response.

use std::time::Duration;

use futures_util::future::join_all;
use node_api::Unanswered;
use node_api::error::UserError;
use node_control::ControlResult;
use prost::Message;
use raft::state::Member;
use raft::transport::LinkError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::rpc::Method;
use crate::daemon::Daemon;
use crate::failover::liveness::PeerState;
use crate::proto::{DocumentRequest, DocumentResponse};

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
        method: Method,
        request: impl Fn(&Member) -> Q,
    ) -> (Vec<(Member, A)>, Vec<Unanswered>) {
        let mut calls = Vec::new();
        for member in members {
            let request = request(&member);
            calls.push(self.call_member::<Q, A>(member, method, request));
        }
        let (mut responses, mut unanswered) = (Vec::new(), Vec::new());
        for outcome in join_all(calls).await {
            match outcome {
                Ok(response) => responses.push(response),
                Err(missing) => unanswered.push(missing),
            }
        }
        (responses, unanswered)
    }

    /// Like `fan_out`, for a method that `serve_documents` handles. Returns the documents with their nodes' names. A
    /// node that returns an error counts as unanswered.
    pub(super) async fn fan_out_documents<Q: Serialize, A: DeserializeOwned>(
        &self,
        members: Vec<Member>,
        method: Method,
        document: impl Fn(&Member) -> Q,
    ) -> (Vec<(String, A)>, Vec<Unanswered>) {
        // Serialization cannot fail: documents have only string keys and plain values.
        let request = |member: &Member| DocumentRequest {
            document: serde_json::to_vec(&document(member)).unwrap_or_default(),
            via: self.config.name.clone(),
        };
        let (responses, mut unanswered) = self.fan_out::<_, DocumentResponse>(members, method, request).await;
        let mut documents = Vec::new();
        for (Member { name: node, .. }, response) in responses {
            match serde_json::from_slice::<ControlResult<A>>(&response.result) {
                Ok(Ok(document)) => documents.push((node, document)),
                Ok(Err(error)) => unanswered.push(Unanswered { node, why: error.what }),
                Err(_) => unanswered.push(Unanswered { node, why: "its response is invalid".to_owned() }),
            }
        }
        (documents, unanswered)
    }

    /// Registers the handler of a method whose request and response are JSON documents. `answer` also receives the name
    /// of the node on which the command was given.
    pub(super) fn serve_documents<Q, A, F>(
        &self,
        method: Method,
        answer: impl Fn(Q, String) -> F + Send + Sync + 'static,
    ) where
        Q: DeserializeOwned + 'static,
        A: Serialize + 'static,
        F: Future<Output = ControlResult<A>> + Send + 'static,
    {
        self.rpc.register(method, move |_, DocumentRequest { document, via }: DocumentRequest| {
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

    async fn call_member<Q: Message, A: Message + Default>(
        &self,
        member: Member,
        method: Method,
        request: Q,
    ) -> Result<(Member, A), Unanswered> {
        let silent = async {
            while self.peer_monitor.state(member.id).is_none_or(|state| state == PeerState::Alive) {
                tokio::time::sleep(LIVENESS_INTERVAL).await;
            }
            tokio::time::sleep(SILENT_TIMEOUT).await;
        };
        let response = tokio::select! {
            response = self.rpc.call::<A>(member.id, method, &request, ALIVE_TIMEOUT) => response,
            () = silent => Err(LinkError::TimedOut),
        };
        let why = match response {
            Ok(response) => return Ok((member, response)),
            // The releases that support only cluster version 1 know none of the methods that are used here.
            Err(LinkError::Failed(_)) if member.max_version < 2 => "it runs an older release",
            Err(LinkError::Failed(_)) => "the request failed",
            Err(LinkError::Unreachable(_)) => "it is unreachable",
            Err(LinkError::TimedOut) => "it did not respond in time",
        };
        Err(Unanswered { node: member.name, why: why.to_owned() })
    }
}
