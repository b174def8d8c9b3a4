//! The control API and the web console over HTTPS (docs/operate/api.md).
//!
//! ```text
//!   TLS ──> `guard`: token ──┬──> /v1/…  `calls`: role, arguments ──> audit record ──> handler
//!                            └──> /console/api/…
//! ```
//!
//! A connection has the limits of `http_connections` until it presents a valid token. It then counts towards the limit
//! of that token's role, so that neither unauthenticated clients nor a lower role can interrupt a call.

mod calls;
mod openapi;
mod remote;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
pub use calls::decode;
pub(crate) use calls::json;
use crypto::hash::sha256;
use hyper::body::Incoming;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use node_api::error::{Exit, UserError};
pub use openapi::openapi;
pub use remote::Remote;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use self::calls::failure;
use crate::http_connections::{self, Dropped, HEADER_TIMEOUT};
use crate::{Backend, Caller};

/// Maximum number of concurrent requests of each role.
const REQUESTS_MAX: usize = 32;
/// Time for an authenticated request, which may wait for a drain.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The start of every successful response that is a JSON object.
const DOCUMENT_START: &[u8] = br#"{"schema":1,"#;

struct Site {
    backend: Arc<dyn Backend>,
    /// One for each role.
    slots: [Arc<Semaphore>; 3],
}

/// Counts a request until both its connection and its call have ended.
type Slot = Arc<OwnedSemaphorePermit>;

#[derive(Clone)]
struct Connection {
    client: IpAddr,
    authenticated: mpsc::Sender<Slot>,
}

/// Serves until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, backend: Arc<dyn Backend>, console: Router) {
    let slots = std::array::from_fn(|_| Arc::new(Semaphore::new(REQUESTS_MAX)));
    let site = Arc::new(Site { backend: backend.clone(), slots });
    let router = Router::new()
        .route("/", get(|| async { Redirect::temporary("console/") }))
        .fallback(calls::serve)
        .with_state(backend.clone())
        .merge(console)
        .layer(middleware::from_fn_with_state(site, guard));
    http_connections::serve(listener, backend.observe(), &|stream| {
        Box::pin(exchange(stream, backend.clone(), router.clone()))
    })
    .await;
}

/// Serves a connection until it ends, or until it is authenticated and continues in a task of its own.
async fn exchange(stream: TcpStream, backend: Arc<dyn Backend>, router: Router) -> Result<(), Dropped> {
    let ip = |end: std::io::Result<SocketAddr>| end.map(|it| it.ip().to_canonical()).or(Err(Dropped::Error));
    let (local, client) = (ip(stream.local_addr())?, ip(stream.peer_addr())?);
    stream.set_nodelay(true).or(Err(Dropped::Error))?;
    let acceptor = TlsAcceptor::from(backend.api_tls(local).await.or(Err(Dropped::Error))?);
    let handshake = timeout(HEADER_TIMEOUT, acceptor.accept(stream)).await;
    let stream = handshake.or(Err(Dropped::Timeout))?.or(Err(Dropped::Error))?;
    let ((authenticated, mut slot), router) = (mpsc::channel(1), TowerToHyperService::new(router));
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(Connection { client, authenticated: authenticated.clone() });
        router.call(request)
    });
    let mut connection =
        Box::pin(http_connections::builder().serve_connection(TokioIo::new(stream), service));
    let slot = tokio::select! {
        ended = &mut connection => return Ok(ended?),
        Some(slot) = slot.recv() => slot,
    };
    raft_base::task::spawn(async move {
        http_connections::finish(
            REQUEST_TIMEOUT,
            Box::pin(async { Ok(connection.await?) }),
            backend.observe(),
        )
        .await;
        drop(slot);
    });
    Ok(())
}

/// Demands a token for everything but the console's static files. A refusal is only counted (I11).
async fn guard(State(site): State<Arc<Site>>, mut request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let is_static = matches!(path, "/" | "/console")
        || path.strip_prefix("/console/").is_some_and(|it| !it.contains('/'));
    let admitted = if is_static { Ok(()) } else { admit(&site, &mut request) };
    let response = match admitted {
        Ok(()) => next.run(request).await,
        Err((status, error)) => {
            ([(header::WWW_AUTHENTICATE, "Bearer")], failure(status, &error)).into_response()
        }
    };
    let reason = match response.status() {
        StatusCode::UNAUTHORIZED => "token",
        StatusCode::FORBIDDEN => "forbidden",
        StatusCode::TOO_MANY_REQUESTS => "limit",
        _ => return response,
    };
    site.backend.observe().metrics().api_refused(reason, 1);
    response
}

/// Adds the `Caller` and the `Slot` to a request that has a valid token.
fn admit(site: &Site, request: &mut Request) -> Result<(), (StatusCode, UserError)> {
    // A foreign page cannot set `Authorization` without CORS, but a proxy in between might add it.
    if request.headers().get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none") {
        let error = UserError::new(Exit::Dangerous, "refused: the request comes from another site");
        return Err((StatusCode::FORBIDDEN, error));
    }
    let unauthorized = || (StatusCode::UNAUTHORIZED, invalid_token());
    let hash = sha256(&[bearer(request.headers()).ok_or_else(unauthorized)?.as_bytes()]);
    let token = site.backend.api_token(&hash).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error))?;
    let token = token.ok_or_else(unauthorized)?;
    let slot = site.slots[token.role as usize].clone().try_acquire_owned().map(Slot::new).map_err(|_| {
        let error = UserError::failed(format!("more than {REQUESTS_MAX} concurrent requests of this role"));
        (StatusCode::TOO_MANY_REQUESTS, error)
    })?;
    let connection = request.extensions_mut().remove::<Connection>().expect("`exchange` has added it");
    // The channel has room, because a connection carries one request.
    let _ = connection.authenticated.try_send(slot.clone());
    request.extensions_mut().insert(slot);
    request.extensions_mut().insert(Caller::Token { token, hash, address: connection.client });
    Ok(())
}

/// Returns the token of an `Authorization` header (RFC 6750, 2.1).
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim_start())
}

pub fn invalid_token() -> UserError {
    UserError::new(Exit::Dangerous, "refused: the API token is missing, wrong, expired or revoked")
        .hint("pontoon api token create NAME --role ROLE   (on a node)")
}
