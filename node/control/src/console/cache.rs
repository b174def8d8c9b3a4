//! Shares one recent result among all open pages.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::ControlResult;

/// A result is reused for this long. It is shorter than the page's polling interval, so one page sees no result twice.
const FRESH: Duration = Duration::from_millis(900);

pub(super) struct Cached<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Default for Cached<T> {
    fn default() -> Cached<T> {
        Cached(Mutex::new(None))
    }
}

impl<T> Cached<T> {
    /// Returns the last result if it is fresh, and otherwise runs `gather`. Concurrent callers wait for that run.
    pub async fn get(&self, gather: impl Future<Output = ControlResult<T>>) -> ControlResult<Arc<T>> {
        let mut last = self.0.lock().await;
        if let Some((_, value)) = last.as_ref().filter(|(at, _)| at.elapsed() < FRESH) {
            return Ok(value.clone());
        }
        let value = Arc::new(gather.await?);
        *last = Some((Instant::now(), value.clone()));
        Ok(value)
    }
}
