//! The web console: static files under `/console/`, and the read-only JSON documents that they poll (docs/operate/console.md).
//!
//! ```text
//!   browser ──> /console/…       `assets`: no data, so no token
//!           └─> /console/api/…   `access` ──> `cache` ──> Backend ~~~~> other nodes
//! ```
//!
//! All open pages share one cached copy of the documents that are the same for all. Only new events and the rows of the
//! lists are gathered for each page.
//!
//! No route here changes anything. The page sends its actions to the HTTPS API, which checks the role of an API token.

mod access;
mod assets;
mod cache;
mod history;
mod lists;
mod query;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

pub use access::{Access, link};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use node_api as api;
use node_api::error::{Exit, UserError};
pub use query::{Order, PAGE_LEN, TunnelQuery, TunnelSearch};
use serde::Serialize;

use self::cache::Cached;
use self::history::History;
use super::{Backend, BoxFuture, ControlResult, call};

/// The part of `Backend` that only the console uses.
pub trait ConsoleBackend {
    fn console_settings(&self) -> Settings;
    /// Returns the state of the cluster without reading any SA. Waits for a silent node for a bounded time.
    fn console_snapshot(&self) -> BoxFuture<'_, ControlResult<api::Snapshot>>;
    /// Returns the use of each pool and connection in the whole cluster. It visits no SA.
    fn usage(&self) -> BoxFuture<'_, ControlResult<api::usage::Usage>>;
    fn tunnels(&self, query: TunnelQuery) -> BoxFuture<'_, ControlResult<api::Tunnels>>;
}

/// The settings of `node.toml` that concern the console.
#[derive(Clone, Debug)]
pub struct Settings {
    pub node: String,
    /// `None` if the HTTP server is off.
    pub listen: Option<SocketAddr>,
    /// The host of the printed URL, if the server listens on all addresses.
    pub advertise: IpAddr,
    pub token_file: Option<PathBuf>,
}

/// The state that all requests share.
pub(super) struct Console {
    backend: Arc<dyn Backend>,
    access: Access,
    history: History,
    snapshot: Cached<api::Snapshot>,
    usage: Cached<api::usage::Usage>,
    attempts: Cached<api::diagnose::Attempts>,
    connections: Cached<api::connections::Connections>,
}

impl Console {
    pub fn new(backend: Arc<dyn Backend>, access: Access) -> Arc<Console> {
        Arc::new(Console {
            backend,
            access,
            history: History::default(),
            snapshot: Cached::default(),
            usage: Cached::default(),
            attempts: Cached::default(),
            connections: Cached::default(),
        })
    }

    pub fn router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/console/api/snapshot", get(snapshot))
            .route("/console/api/history", get(samples))
            .route("/console/api/usage", get(usage))
            .route("/console/api/attempts", get(attempts))
            .route("/console/api/events", get(events))
            .route("/console/api/tunnels", get(tunnels))
            .route("/console/api/connections", get(connections))
            .route("/console/api/users", get(users))
            .route("/console/api/sessions", get(sessions))
            .route("/console/api/revisions", get(revisions))
            .route_layer(middleware::from_fn_with_state(self.clone(), guard))
            // Relative, like all URLs of the page, so that a reverse proxy may add a prefix.
            .route("/console", get(|| async { Redirect::temporary("console/") }))
            .route("/console/", get(assets::serve))
            .route("/console/{file}", get(assets::serve))
            .with_state(self.clone())
    }

    /// Samples the cluster for the charts, so that a page that is opened later has a past. Runs until dropped.
    pub async fn record_history(&self) {
        loop {
            tokio::time::sleep(history::INTERVAL).await;
            if let Ok(snapshot) = self.snapshot.get(self.backend.console_snapshot()).await {
                self.history.push(snapshot.sample.clone());
            }
        }
    }
}

async fn guard(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    // The HTTPS server has checked an API token. Every role may read these documents.
    if request.extensions().get::<crate::Caller>().is_some() {
        return next.run(request).await;
    }
    let admitted = console.access.admits(request.headers(), &console.backend.fingerprint_key()).await;
    match admitted {
        Ok(true) => next.run(request).await,
        Ok(false) => {
            let error = UserError::failed("the console needs a valid token").hint("pontoon console");
            ([(header::WWW_AUTHENTICATE, "Bearer")], json(StatusCode::UNAUTHORIZED, &error)).into_response()
        }
        // The details name a file, which is not for a client without a token.
        Err(_) => {
            let error = UserError::failed("this node cannot read its token file").hint("pontoon console");
            json(StatusCode::SERVICE_UNAVAILABLE, &error)
        }
    }
}

async fn snapshot(State(console): State<Arc<Console>>) -> Response {
    document(console.snapshot.get(console.backend.console_snapshot()).await.as_deref())
}

async fn samples(State(console): State<Arc<Console>>) -> Response {
    document(Ok(&console.history.samples()))
}

async fn usage(State(console): State<Arc<Console>>) -> Response {
    document(console.usage.get(console.backend.usage()).await.as_deref())
}

async fn attempts(State(console): State<Arc<Console>>) -> Response {
    document(console.attempts.get(console.backend.call(call::Attempts { peer: None })).await.as_deref())
}

async fn events(State(console): State<Arc<Console>>, uri: Uri) -> Response {
    let cursor = uri.query().unwrap_or("cursor=").strip_prefix("cursor=").and_then(|text| text.parse().ok());
    match cursor {
        Some(cursor) => document(console.backend.call(call::ClusterEvents { cursor }).await.as_ref()),
        None => failure(&UserError::usage("the only parameter is the cursor of an earlier response")),
    }
}

async fn tunnels(State(console): State<Arc<Console>>, uri: Uri) -> Response {
    match TunnelQuery::parse(uri.query().unwrap_or_default()) {
        Ok(query) => document(console.backend.tunnels(query).await.as_ref()),
        Err(error) => failure(&error),
    }
}

async fn connections(State(console): State<Arc<Console>>) -> Response {
    document(console.connections.get(console.backend.call(call::Connections)).await.as_deref())
}

async fn users(State(console): State<Arc<Console>>, uri: Uri) -> Response {
    document(lists::users(&*console.backend, uri.query().unwrap_or_default()).await.as_ref())
}

async fn sessions(State(console): State<Arc<Console>>, uri: Uri) -> Response {
    document(lists::sessions(&*console.backend, uri.query().unwrap_or_default()).await.as_ref())
}

async fn revisions(State(console): State<Arc<Console>>) -> Response {
    document(console.backend.call(call::ConfigHistory).await.as_ref())
}

fn document<T: Serialize>(result: Result<&T, &UserError>) -> Response {
    result.map_or_else(failure, |body| json(StatusCode::OK, &api::Document::new(body)))
}

fn failure(error: &UserError) -> Response {
    json(
        if error.exit == Exit::Usage { StatusCode::BAD_REQUEST } else { StatusCode::SERVICE_UNAVAILABLE },
        error,
    )
}

fn json(status: StatusCode, body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(body) => crate::https::json(status, body),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
