//! Accepts connections across errors such as EMFILE, without spinning and without flooding the log.

use std::io;
use std::time::Duration;

/// The pending connection stays in the backlog after EMFILE, so an immediate retry would fail again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Calls `attempt` until it succeeds. A run of failures is logged once, under the name `listener`.
pub async fn accept<T, F>(listener: &'static str, attempt: impl Fn() -> F) -> T
where
    F: Future<Output = io::Result<T>>,
{
    let mut failed = false;
    loop {
        match attempt().await {
            Ok(connection) => return connection,
            Err(error) if !failed => tracing::warn!(listener, %error, "cannot accept connections; retrying"),
            Err(_) => {}
        }
        failed = true;
        tokio::time::sleep(RETRY_AFTER).await;
    }
}
