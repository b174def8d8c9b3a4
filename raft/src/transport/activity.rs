//! Tracks when a connection last delivered bytes.
//!
//! Liveness counts bytes, not frames: on a slow link one frame can take longer than any timeout.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;

/// The time of the last read from one connection.
pub struct Activity(Mutex<Instant>);

/// A reader that updates an `Activity`.
pub struct Tracked<'a, R> {
    reader: R,
    activity: &'a Activity,
    bytes: Option<&'a AtomicU64>,
}

impl<'a, R> Tracked<'a, R> {
    /// Also adds the bytes that are read to this counter.
    pub fn counted(self, bytes: Option<&'a AtomicU64>) -> Tracked<'a, R> {
        Tracked { bytes, ..self }
    }
}

impl Activity {
    pub fn start() -> Activity {
        Activity(Mutex::new(Instant::now()))
    }

    pub fn track<R>(&self, reader: R) -> Tracked<'_, R> {
        Tracked { reader, activity: self, bytes: None }
    }

    /// Restarts the idle time.
    pub fn touch(&self) {
        *self.0.lock() = Instant::now();
    }

    pub fn idle(&self) -> Duration {
        self.0.lock().elapsed()
    }

    /// Resolves when nothing was read for `limit`.
    pub async fn idle_for(&self, limit: Duration) {
        while let Some(left) = limit.checked_sub(self.idle()) {
            tokio::time::sleep(left).await;
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Tracked<'_, R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.reader).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.activity.touch();
            if let Some(bytes) = self.bytes {
                bytes.fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
            }
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn partial_frame_restarts_idle_time() {
        let (mut sender, receiver) = tokio::io::duplex(16);
        let activity = Activity::start();
        let last_read = || *activity.0.lock();
        let mut reader = activity.track(receiver);
        let limit = Duration::from_millis(5);
        activity.idle_for(limit).await;
        assert!(activity.idle() >= limit);

        let before = last_read();
        sender.write_all(&[1]).await.unwrap();
        let incomplete = tokio::time::timeout(limit, reader.read_exact(&mut [0; 4])).await.is_err();
        assert!(incomplete && last_read() > before);

        let before = last_read();
        drop(sender);
        assert_eq!(reader.read(&mut [0; 4]).await.unwrap(), 0);
        assert_eq!(last_read(), before, "end of stream is not activity");
    }
}
