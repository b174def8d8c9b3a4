//! An outbound connection, which multiplexes requests and their responses.
//!
//! ```text
//!   call ──> queue ──> write ~~~~~> the other node
//!     ^                                  │
//!     └── waits <── read <~~~~~~~~~~~~~~~┘        closed if idle for too long
//! ```
//!
//! Callers hold a `Wire`, and `run` drives the I/O. When the connection closes, all pending requests fail. The error
//! states whether the request may have been sent; it was not if it never reached the queue.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crypto::Secret;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::activity::Activity;
use super::frame::{self, FrameError};
use super::message::{Body, Frame, Ping};
use super::pacing::Pacer;
use super::{Append, BoxFuture, Lane, Link, LinkError, Reply, Request};
use crate::store::Vote;
use crate::store::snapshot::SnapshotFile;

/// The number of frames queued for writing, beyond which callers wait.
const QUEUE_LEN: usize = 256;

/// A request of at least this many bytes is a long transfer.
pub const TRANSFER_LEN_MIN: usize = 32 * 1024;

/// Small frames are coalesced up to about this many bytes.
const WRITE_LEN: usize = 64 * 1024;

/// The id of frames that belong to no request.
pub const NO_REQUEST: u64 = 0;

/// The timeouts for detecting a dead connection.
#[derive(Clone, Copy, Debug)]
pub struct Liveness {
    /// The interval between pings.
    pub ping_interval: Duration,
    /// The idle time after which the connection is closed.
    pub dead_after: Duration,
}

/// An outbound connection, which may already be closed.
#[derive(Debug)]
pub struct Wire {
    lane: Lane,
    outgoing: mpsc::Sender<Secret>,
    /// `None` when the connection has ended.
    waiting: Mutex<Option<HashMap<u64, oneshot::Sender<Body>>>>,
    next_id: AtomicU64,
    ended: watch::Sender<Option<Arc<str>>>,
    /// One snapshot at a time.
    snapshot: tokio::sync::Mutex<()>,
    /// The time for which one burst of a paced transfer may occupy the link.
    burst: Duration,
    /// The latest call was an append of committed entries. A leader has one append in flight to each member.
    is_catching_up: AtomicBool,
    /// Long transfers in progress.
    transfers: AtomicUsize,
}

impl Wire {
    /// Returns a new wire and the queue to pass to `run`.
    pub fn new(lane: Lane, burst: Duration) -> (Arc<Wire>, mpsc::Receiver<Secret>) {
        let (outgoing, queue) = mpsc::channel(QUEUE_LEN);
        let wire = Wire {
            lane,
            outgoing,
            waiting: Mutex::new(Some(HashMap::new())),
            next_id: AtomicU64::new(NO_REQUEST + 1),
            ended: watch::Sender::new(None),
            snapshot: tokio::sync::Mutex::new(()),
            burst,
            is_catching_up: AtomicBool::new(false),
            transfers: AtomicUsize::new(0),
        };
        (Arc::new(wire), queue)
    }

    pub fn is_open(&self) -> bool {
        self.ended.borrow().is_none()
    }

    /// Returns whether a snapshot or a long request is in progress.
    pub fn is_transferring(&self) -> bool {
        self.transfers.load(Ordering::Relaxed) > 0
    }

    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up.load(Ordering::Relaxed)
    }

    pub fn burst_time(&self) -> Duration {
        self.burst
    }

    /// Closes the connection. Only the first reason is kept.
    pub fn end(&self, why: &str) {
        self.ended.send_if_modified(|ended| match ended {
            Some(_) => false,
            None => {
                *ended = Some(why.into());
                true
            }
        });
        // Dropping the senders fails all pending requests.
        drop(self.waiting().take());
    }

    /// Drives the I/O until the connection closes, and returns the reason. `stall_allowance` extends `liveness.dead_after`.
    pub async fn run(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        mut queue: mpsc::Receiver<Secret>,
        liveness: Liveness,
        stall_allowance: impl Fn() -> Duration,
        pacer: Option<Pacer<'_>>,
    ) -> Arc<str> {
        let _ended_with_us = CloseGuard(self);
        let (read, mut write) = tokio::io::split(stream);
        let activity = Activity::start();
        let mut read = activity.track(read);
        let mut ended = self.ended.subscribe();
        tokio::select! {
            error = self.read_all(&mut read) => self.end(&error.to_string()),
            error = write_all(&mut write, &mut queue, pacer) => self.end(&error),
            () = self.check_liveness(&activity, liveness, stall_allowance) => {}
            _ = ended.wait_for(Option::is_some) => {}
        }
        self.ended.borrow().clone().unwrap_or_else(|| "ended".into())
    }

    async fn read_all(&self, stream: &mut (impl AsyncRead + Unpin)) -> FrameError {
        loop {
            match frame::read(stream, frame::len_max(self.lane)).await {
                Ok((id, body)) => {
                    // Unsolicited pongs and late responses have no waiter.
                    let waiter = self.waiting().as_mut().and_then(|waiting| waiting.remove(&id));
                    if let Some(waiter) = waiter {
                        let _ = waiter.send(body);
                    }
                }
                Err(error) => return error,
            }
        }
    }

    async fn check_liveness(
        &self,
        activity: &Activity,
        liveness: Liveness,
        stall_allowance: impl Fn() -> Duration,
    ) {
        loop {
            crate::timing::next_tick(liveness.ping_interval).await;
            let silence = activity.idle();
            if silence >= liveness.dead_after + stall_allowance() {
                self.end(&format!("silent for {} ms", silence.as_millis()));
                return;
            }
            // This lane has no unsolicited pongs, so a recent response proves both directions.
            if self.lane == Lane::Urgent && silence < liveness.ping_interval / 2 {
                continue;
            }
            if let Some(ping) = frame::encode(Frame::new(NO_REQUEST, Body::Ping(Ping::default())), WRITE_LEN)
            {
                // A ping can be dropped or delayed behind long frames; `serve` sends keepalives for that case.
                let _ = self.outgoing.try_send(ping);
            }
        }
    }

    /// Sends a request and waits for its response.
    pub async fn request(&self, body: Body, timeout: Duration) -> Result<Body, LinkError> {
        let deadline = Instant::now() + timeout;
        let (id, response) = self.register_request()?;
        let _forgotten_with_us = PendingRequest { wire: self, id };
        let _transfer = (body.encoded_len() >= TRANSFER_LEN_MIN).then(|| Transferring::begin(self));
        let sent = tokio::time::timeout_at(deadline, self.send(id, body)).await;
        sent.map_err(|_| LinkError::Unreachable("the send queue is full".into()))??;
        match tokio::time::timeout_at(deadline, response).await {
            Ok(Ok(Body::Failed(why))) => Err(LinkError::Failed(why)),
            Ok(Ok(body)) => Ok(body),
            Ok(Err(_)) => Err(LinkError::Failed(self.close_reason())),
            Err(_) => Err(LinkError::TimedOut),
        }
    }

    /// Waits until the peer has read everything queued so far, or the connection ends.
    pub async fn round_trip(&self) -> Result<(), LinkError> {
        let (id, pong) = self.register_request()?;
        self.send(id, Body::Ping(Ping::default())).await?;
        pong.await.map(drop).map_err(|_| LinkError::Failed(self.close_reason()))
    }

    /// Allocates a request id and the receiver for its response.
    pub fn register_request(&self) -> Result<(u64, oneshot::Receiver<Body>), LinkError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (waiter, response) = oneshot::channel();
        match self.waiting().as_mut() {
            Some(waiting) => waiting.insert(id, waiter),
            None => return Err(LinkError::Unreachable(self.close_reason())),
        };
        Ok((id, response))
    }

    /// Queues a frame. On error, nothing was sent.
    pub async fn send(&self, id: u64, body: Body) -> Result<(), LinkError> {
        let bytes = frame::encode(Frame::new(id, body), frame::len_max(self.lane))
            .ok_or_else(|| LinkError::Unreachable("the request exceeds the frame size limit".into()))?;
        let queued = self.outgoing.send(bytes).await;
        queued.map_err(|_| LinkError::Unreachable(self.close_reason()))
    }

    pub fn cancel_request(&self, id: u64) {
        if let Some(waiting) = self.waiting().as_mut() {
            waiting.remove(&id);
        }
    }

    pub fn close_reason(&self) -> String {
        self.ended.borrow().as_deref().unwrap_or("ended").to_owned()
    }

    fn waiting(&self) -> MutexGuard<'_, Option<HashMap<u64, oneshot::Sender<Body>>>> {
        self.waiting.lock()
    }
}

impl Link for Wire {
    fn call(&self, request: Request, timeout: Duration) -> BoxFuture<'_, Result<Reply, LinkError>> {
        Box::pin(async move {
            let is_catching_up = matches!(&request, Request::Append(append) if is_committed(append));
            self.is_catching_up.store(is_catching_up, Ordering::Relaxed);
            let response = self.request(Body::from(&request), timeout).await?;
            Reply::try_from(response).map_err(|error| LinkError::Failed(error.to_string()))
        })
    }

    fn echo(&self, len: usize, timeout: Duration) -> BoxFuture<'_, Result<(), LinkError>> {
        Box::pin(async move {
            // The ping would wait behind the transfer, which has its own timeout.
            if self.is_transferring() {
                return Ok(());
            }
            self.request(Body::Ping(Ping { padding: vec![0; len] }), timeout).await.map(drop)
        })
    }

    fn send_snapshot(&self, vote: Vote, snapshot: SnapshotFile) -> BoxFuture<'_, Result<Vote, LinkError>> {
        Box::pin(async move {
            let _alone = self.snapshot.lock().await;
            let _transfer = Transferring::begin(self);
            super::snapshot::send(self, vote, snapshot, self.burst).await
        })
    }
}

/// Returns whether `append` has entries, and all are committed.
fn is_committed(append: &Append) -> bool {
    append
        .entries
        .last()
        .zip(append.committed)
        .is_some_and(|(last, committed)| last.id.index <= committed.index)
}

/// Writes queued frames, coalescing small ones. Returns the reason when it stops.
pub async fn write_all(
    stream: &mut (impl AsyncWrite + Unpin),
    queue: &mut mpsc::Receiver<Secret>,
    mut pacer: Option<Pacer<'_>>,
) -> String {
    while let Some(first) = queue.recv().await {
        let mut bytes = first;
        if bytes.len() < WRITE_LEN {
            bytes = gather(&bytes, queue);
        }
        let written = async {
            let rest = match &mut pacer {
                Some(pacer) => pacer.write_bursts(stream, bytes.as_bytes()).await?,
                None => bytes.as_bytes(),
            };
            stream.write_all(rest).await?;
            stream.flush().await
        };
        if let Err(error) = written.await {
            return error.to_string();
        }
    }
    "the connection is no longer in use".into()
}

/// Appends further queued frames to `first` until the buffer reaches `WRITE_LEN`.
fn gather(first: &Secret, queue: &mut mpsc::Receiver<Secret>) -> Secret {
    let mut bytes = first.as_bytes().to_vec();
    while bytes.len() < WRITE_LEN
        && let Ok(next) = queue.try_recv()
    {
        bytes.extend_from_slice(next.as_bytes());
    }
    Secret::from(bytes)
}

/// Counts a long transfer until dropped.
struct Transferring<'a>(&'a Wire);

impl Transferring<'_> {
    fn begin(wire: &Wire) -> Transferring<'_> {
        wire.transfers.fetch_add(1, Ordering::Relaxed);
        Transferring(wire)
    }
}

impl Drop for Transferring<'_> {
    fn drop(&mut self) {
        self.0.transfers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Closes the wire when its task ends for any reason.
struct CloseGuard<'a>(&'a Wire);

impl Drop for CloseGuard<'_> {
    fn drop(&mut self) {
        self.0.end("stopped");
    }
}

/// Unregisters a request on drop, so that a cancelled call leaks nothing.
struct PendingRequest<'a> {
    wire: &'a Wire,
    id: u64,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.wire.cancel_request(self.id);
    }
}
