//! Serves HTTP connections within fixed limits, so that clients cannot use up the node's file descriptors.
//!
//! Each connection carries one request. At the limit the oldest connection is closed to make room, so that idle
//! connections cannot lock out a health check either.

use std::collections::VecDeque;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use node_observe::Observe;
use raft_base::task::SpawnBoxed;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use crate::BoxFuture;
use crate::accept::accept;

/// Maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 64;
/// A connection is not evicted before this age, so that a burst of requests queues instead of failing.
const EVICTION_AGE: Duration = Duration::from_millis(100);
/// Time for a client to send its complete request header.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the whole exchange, including a client that reads slowly.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request header in bytes.
const HEADER_LEN_MAX: usize = 64 << 10;

/// The reason why a connection was closed early.
pub(crate) enum Dropped {
    Timeout,
    Error,
}

/// The work for one connection.
type Exchange = BoxFuture<'static, Result<(), Dropped>>;

/// Serves until the future is dropped, which closes all connections.
pub(crate) async fn serve(
    listener: TcpListener,
    observe: &Observe,
    exchange: &(dyn Fn(TcpStream) -> Exchange + Sync),
) {
    let mut tasks = JoinSet::new();
    let mut oldest_first: VecDeque<(Instant, AbortHandle)> = VecDeque::new();
    loop {
        let (stream, _) = accept("HTTP", || listener.accept()).await;
        while tasks.try_join_next().is_some() {}
        oldest_first.retain(|(_, task)| !task.is_finished());
        if tasks.len() >= CONNECTIONS_MAX
            && let Some((since, oldest)) = oldest_first.front()
        {
            tokio::select! {
                biased;
                _ = tasks.join_next() => {}
                () = sleep_until(*since + EVICTION_AGE) => {
                    oldest.abort();
                    observe.metrics().http_dropped("limit", 1);
                    tasks.join_next().await;
                }
            }
        }
        let (exchange, observe) = (exchange(stream), observe.clone());
        let task = tasks.spawn_boxed(async move { finish(CONNECTION_TIMEOUT, exchange, &observe).await });
        oldest_first.push_back((Instant::now(), task));
    }
}

/// Serves a connection without TLS.
pub(crate) fn plain(stream: TcpStream, router: Router) -> Exchange {
    let connection = builder().serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    Box::pin(async { Ok(connection.await?) })
}

pub(crate) fn builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_LEN_MAX)
        .keep_alive(false);
    builder
}

/// Runs `exchange` for at most `limit`, and counts an early end.
pub(crate) async fn finish(limit: Duration, exchange: Exchange, observe: &Observe) {
    match timeout(limit, exchange).await {
        Ok(Ok(())) => {}
        Ok(Err(Dropped::Error)) => observe.metrics().http_dropped("error", 1),
        Ok(Err(Dropped::Timeout)) | Err(_) => observe.metrics().http_dropped("timeout", 1),
    }
}

impl From<hyper::Error> for Dropped {
    fn from(error: hyper::Error) -> Dropped {
        if error.is_timeout() { Dropped::Timeout } else { Dropped::Error }
    }
}
