//! Transfers a snapshot from the leader to a node that lags behind the retained log.
//!
//! ```text
//!   leader: file ─ unseal ─> pieces of 8 KiB ~~~ own connection ~~~> reseal ─> file ─ verified ─> Raft
//! ```
//!
//! Both sides stream, with a bounded queue of pieces between the disk and the connection. At the end, the receiver
//! compares the length and digest and decodes the whole state before passing it to Raft. A corrupt snapshot is refused
//! and leaves the node unchanged.
//!
//! The transfer has no deadline, and it cannot be resumed. The sender paces it in bursts (`pacing`).

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use crypto::hash::sha256;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::message::{Body, SnapshotBegin, SnapshotEnd, SnapshotPiece};
use super::pacing::{PIECE_LEN, next_burst};
use super::wire::Wire;
use super::{Handler, LinkError};
use crate::progress::Transfer;
use crate::store::snapshot::SnapshotFile;
use crate::store::{StoreError, Vote};

/// The number of pieces buffered between the disk and the connection.
const PIECES_AHEAD: usize = 32;

/// The running length and chained digest of the pieces, computed by both sides.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Checksum {
    length: u64,
    digest: [u8; 32],
}

impl Checksum {
    fn add(&mut self, piece: &[u8]) {
        self.length += piece.len() as u64;
        self.digest = sha256(&[&self.digest, piece]);
    }

    fn end(&self) -> SnapshotEnd {
        SnapshotEnd { length: self.length, digest: self.digest.to_vec() }
    }
}

/// Sends a snapshot, waits until it is installed, and returns the receiver's vote. One burst occupies the link for
/// about `burst_time`.
pub async fn send(
    wire: &Wire,
    vote: Vote,
    file: SnapshotFile,
    burst_time: Duration,
) -> Result<Vote, LinkError> {
    let (id, mut response) = wire.register_request()?;
    let response = tokio::select! {
        // A response before the last piece can only be a refusal.
        early = &mut response => early,
        sent = send_pieces(wire, id, vote, file, burst_time) => {
            sent.inspect_err(|_| wire.cancel_request(id))?;
            response.await
        }
    };
    match response {
        Ok(Body::SnapshotTaken(vote)) => Ok(vote),
        Ok(Body::Failed(why)) => Err(LinkError::Failed(why)),
        Ok(_) => Err(LinkError::Failed("the response does not match the request".into())),
        Err(_) => Err(LinkError::Failed(wire.close_reason())),
    }
}

async fn send_pieces(
    wire: &Wire,
    id: u64,
    vote: Vote,
    file: SnapshotFile,
    burst_time: Duration,
) -> Result<(), LinkError> {
    // Raft pauses after this kind of error, while the snapshot is replaced.
    let unreadable = |error| LinkError::Unreachable(format!("cannot read the snapshot: {error}"));
    let file_len = Some(file.file_len().map_err(unreadable)?);
    let mut begin = Some(SnapshotBegin { file_len, ..SnapshotBegin::new(vote, &file.meta) });
    let (pieces, mut ahead) = mpsc::channel(PIECES_AHEAD);
    tokio::task::spawn_blocking(move || read_pieces(&file, &pieces));
    let (mut sum, mut burst) = (Checksum::default(), 1);
    loop {
        // Measured for each burst, so that distance and other traffic do not shrink the next one.
        let started = Instant::now();
        wire.round_trip().await?;
        let latency = started.elapsed();
        for _ in 0..burst {
            let Some(octets) = ahead.recv().await.transpose().map_err(unreadable)? else {
                return wire.send(id, Body::SnapshotEnd(sum.end())).await;
            };
            sum.add(&octets);
            wire.send(id, Body::SnapshotPiece(SnapshotPiece { begin: begin.take(), octets })).await?;
        }
        wire.round_trip().await?;
        burst = next_burst(burst, started.elapsed().saturating_sub(2 * latency), burst_time);
    }
}

/// Reads the file into `pieces`. Sends at least one piece, even for an empty file, because the first carries the
/// metadata.
fn read_pieces(file: &SnapshotFile, pieces: &mpsc::Sender<io::Result<Vec<u8>>>) {
    let sent: io::Result<()> = (|| {
        let mut reader = file.reader()?;
        loop {
            let mut octets = Vec::with_capacity(PIECE_LEN);
            reader.by_ref().take(PIECE_LEN as u64).read_to_end(&mut octets)?;
            let last = octets.len() < PIECE_LEN;
            // An error means that the transfer was cancelled.
            if pieces.blocking_send(Ok(octets)).is_err() || last {
                return Ok(());
            }
        }
    })();
    if let Err(error) = sent {
        file.report_unreadable(&error);
        let _ = pieces.blocking_send(Err(error));
    }
}

/// A snapshot that is being received.
pub struct Incoming {
    vote: Vote,
    sum: Checksum,
    /// `None` marks the end.
    pieces: mpsc::Sender<Option<Secret>>,
    written: JoinHandle<Result<SnapshotFile, StoreError>>,
    progress: Arc<Transfer>,
    last_piece: Instant,
}

impl Incoming {
    pub fn begin(begin: SnapshotBegin, cluster: &dyn Handler) -> Incoming {
        tracing::info!(bytes = begin.file_len, "receiving a snapshot");
        let (snapshots, progress) = cluster.begin_snapshot(begin.file_len);
        let (vote, meta) = begin.into_parts();
        let (pieces, queue) = mpsc::channel(PIECES_AHEAD);
        let mut reader = Pieces { queue, piece: Secret::default(), at: 0, ended: false };
        let written = tokio::task::spawn_blocking(move || snapshots.receive(meta, &mut reader));
        Incoming { vote, sum: Checksum::default(), pieces, written, progress, last_piece: Instant::now() }
    }

    /// Returns the time since the last piece.
    pub fn idle(&self) -> Duration {
        self.last_piece.elapsed()
    }

    /// Queues a piece for writing. Returns false if writing has failed; `into_error` returns the reason.
    pub async fn push(&mut self, octets: Vec<u8>) -> bool {
        self.sum.add(&octets);
        self.progress.set_received(self.sum.length);
        let queued = self.pieces.send(Some(Secret::from(octets))).await.is_ok();
        self.last_piece = Instant::now();
        queued
    }

    /// Verifies the received pieces against `end` and installs the snapshot.
    pub async fn install(self, end: SnapshotEnd, cluster: Arc<dyn Handler>) -> Result<Vote, String> {
        if self.sum.end() != end {
            return Err("the snapshot is incomplete or corrupt".into());
        }
        // If the writer is gone, it has failed, and its error is returned below.
        let _ = self.pieces.send(None).await;
        drop(self.pieces);
        let file = match self.written.await {
            Ok(written) => written.map_err(|error| {
                cluster.snapshot_failed(&error);
                error.to_string()
            })?,
            Err(error) => return Err(error.to_string()),
        };
        cluster.install_snapshot(self.vote, file).await
    }

    /// Returns the reason why the snapshot could not be written.
    pub async fn into_error(self) -> String {
        drop(self.pieces);
        match self.written.await {
            Ok(Ok(_)) => "the snapshot was truncated".into(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        }
    }
}

/// A reader over the pieces. It fails if the queue closes before the end marker.
struct Pieces {
    queue: mpsc::Receiver<Option<Secret>>,
    piece: Secret,
    at: usize,
    ended: bool,
}

impl Read for Pieces {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.at == self.piece.len() && !self.ended {
            match self.queue.blocking_recv() {
                Some(Some(piece)) => (self.piece, self.at) = (piece, 0),
                Some(None) => self.ended = true,
                None => {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "the sender aborted the transfer",
                    ));
                }
            }
        }
        let length = out.len().min(self.piece.len() - self.at);
        out[..length].copy_from_slice(&self.piece.as_bytes()[self.at..self.at + length]);
        self.at += length;
        Ok(length)
    }
}
