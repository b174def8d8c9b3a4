//! The interface through which the control and HTTP servers use the daemon. Tests use a fake.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use node_api as api;
use node_api::error::UserError;
use node_observe::Observe;
use tokio::time::timeout;

use crate::console::ConsoleBackend;
use crate::{AuditArguments, BoxFuture, Call, Caller, Handle, Request, Response, Row, call};

pub type ControlResult<T> = Result<T, UserError>;

pub trait Backend: ConsoleBackend + Send + Sync + 'static {
    /// Passes a call to its handler; see `Dispatch`. It is neither authorized nor audited, unlike with `execute_as`.
    fn execute(&self, call: Call) -> BoxFuture<'_, ControlResult<Response>>;
    /// Runs `work`, the execution of an authorized call. With `arguments`, it is recorded in the audit trail.
    fn audited<'a>(
        &'a self,
        caller: &'a Caller,
        row: &'a Row,
        arguments: Option<AuditArguments>,
        work: BoxFuture<'a, ControlResult<Response>>,
    ) -> BoxFuture<'a, ControlResult<Response>>;
    /// Returns the valid API token with this SHA-256 hash. Fails while this node does not know the tokens.
    fn api_token(&self, hash: &[u8; 32]) -> ControlResult<Option<api::admin::ApiToken>>;
    /// Returns the TLS configuration for a connection to the HTTPS API at the address `local`.
    fn api_tls(&self, local: IpAddr) -> BoxFuture<'_, ControlResult<Arc<rustls::ServerConfig>>>;
    /// Executes `call::Restore` with the encoded backup that the connection has received.
    fn restore(&self, content: Secret) -> BoxFuture<'_, ControlResult<api::Initialized>>;
    /// Restarts the daemon in the uninitialized state. Called after the reply to `call::Leave` has been sent.
    fn restart_after_leave(&self);
    /// Restarts the daemon in the new cluster. Called after the reply to `call::Recover` has been sent.
    fn restart_after_recover(&self);
    /// Returns once the condition holds. The caller bounds the time by dropping the future.
    fn wait(&self, condition: api::Condition) -> BoxFuture<'_, ()>;
    /// Checks that the node is a caught-up member, knows the leader, and has steering and the TUN device up for its
    /// segments.
    fn ready(&self) -> BoxFuture<'_, Ready>;
    /// For `/readyz`: like `ready`, but a node with a lease needs no leader.
    fn ready_for_traffic(&self) -> BoxFuture<'_, Ready> {
        self.ready()
    }
    fn observe(&self) -> &Observe;
    /// Returns the key for secret fingerprints, which prevents guessing a weak secret from its fingerprint. It should
    /// be the same on all nodes, so that fingerprints are comparable.
    fn fingerprint_key(&self) -> Secret;
}

/// A node's readiness to receive traffic, with the first reason if it is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ready {
    Yes,
    No(String),
}

impl dyn Backend {
    /// Executes a request within the daemon's process.
    pub(crate) async fn call<R: Request>(&self, request: R) -> ControlResult<R::Response> {
        let response: Box<dyn Any> = self.execute(request.into()).await?;
        Ok(*response.downcast().expect("a handler returns the response type of its request"))
    }
}

impl<B: Backend> Handle<call::Wait> for B {
    async fn handle(&self, call::Wait { condition, timeout_ms }: call::Wait) -> ControlResult<api::Waited> {
        let started = Instant::now();
        match timeout(Duration::from_millis(timeout_ms), self.wait(condition)).await {
            Ok(()) => Ok(api::Waited { condition, waited_ms: api::millis(started.elapsed()) }),
            Err(_) => {
                let user_error = UserError::timed_out(format!("not {} yet", condition.name()));
                let needs_ready = matches!(condition, api::Condition::Ready | api::Condition::Serving);
                Err(match self.ready().await {
                    Ready::No(reason) if needs_ready => user_error.why(reason),
                    _ => user_error,
                }
                .hint("pontoon status"))
            }
        }
    }
}
