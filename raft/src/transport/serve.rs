//! Serves an inbound connection from a member. Requests run concurrently and are answered as they complete.
//!
//! A member is assumed to be honest but possibly faulty: frame sizes and in-flight requests are bounded, and a
//! malformed message is counted and closes the connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use tokio::io::AsyncRead;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::server::TlsStream;

use super::activity::Activity;
use super::context::{Authenticated, LinksContext};
use super::counters::LinkRefusal;
use super::frame::{self, FrameError, len_max};
use super::message::{Body, Empty, Frame, ProtocolError};
use super::snapshot::Incoming;
use super::wire::{self, NO_REQUEST};
use super::{Lane, Request};
use crate::state::NodeId;

/// In-flight requests per connection. At the limit, reading pauses until one completes.
const IN_FLIGHT_MAX: usize = 256;

/// Responses queued for writing.
const RESPONSES_MAX: usize = 256;

/// Serves requests until the connection closes. `announced` holds the addresses from the member's `Hello`.
pub async fn serve(
    shared: &Arc<LinksContext>,
    stream: TlsStream<TcpStream>,
    member: Authenticated,
    lane: Lane,
    announced: Vec<SocketAddr>,
) {
    let node = member.peer.node;
    let Some(ended) = shared.register_inbound(&member, lane, announced) else { return };
    shared.follow_announcement(node);
    let (read, mut write) = tokio::io::split(stream);
    let (responses, mut queue) = mpsc::channel(RESPONSES_MAX);
    let keepalives = keep_alive(responses.clone(), lane, shared.timing.bulk.ping_interval);
    let mut server = ConnectionServer {
        shared: shared.clone(),
        node,
        lane,
        responses,
        in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
        incoming: None,
    };
    let error = tokio::select! {
        error = server.read_all(read) => error,
        ended = keepalives, if lane != Lane::Urgent => ended,
        why = wire::write_all(&mut write, &mut queue, None) => CloseReason::Io(why),
        _ = ended => CloseReason::Io("replaced".into()),
    };
    shared.follow_announcement(node);
    match error {
        CloseReason::Protocol(why) => shared.refuse_member(LinkRefusal::Frame, node, &why),
        CloseReason::Io(why) => tracing::debug!(%node, ?lane, %why, "inbound connection closed"),
    }
}

/// Sends unsolicited pongs. The peer's pings wait behind its long frames, so on a slow link it would otherwise receive
/// nothing and close the connection in the middle of a transfer.
async fn keep_alive(responses: mpsc::Sender<Secret>, lane: Lane, every: Duration) -> CloseReason {
    loop {
        crate::timing::next_tick(every).await;
        send(&responses, lane, NO_REQUEST, Body::Pong(Empty {})).await;
    }
}

enum CloseReason {
    Io(String),
    /// The peer violated the protocol.
    Protocol(String),
}

impl From<FrameError> for CloseReason {
    fn from(error: FrameError) -> CloseReason {
        match error {
            FrameError::Closed | FrameError::Io(_) => CloseReason::Io(error.to_string()),
            FrameError::TooLong { .. } | FrameError::Protocol(_) => CloseReason::Protocol(error.to_string()),
        }
    }
}

impl From<ProtocolError> for CloseReason {
    fn from(error: ProtocolError) -> CloseReason {
        CloseReason::Protocol(error.to_string())
    }
}

struct ConnectionServer {
    shared: Arc<LinksContext>,
    node: NodeId,
    lane: Lane,
    responses: mpsc::Sender<Secret>,
    in_flight: Arc<Semaphore>,
    /// The snapshot being received, with its request id.
    incoming: Option<(u64, Incoming)>,
}

impl ConnectionServer {
    async fn read_all(&mut self, stream: impl AsyncRead + Unpin) -> CloseReason {
        let activity = Activity::start();
        let shared = self.shared.clone();
        let mut stream =
            activity.track(stream).counted((self.lane == Lane::Append).then_some(&shared.appended_bytes));
        loop {
            // Time spent handling the previous frame does not count as idle time.
            activity.touch();
            let read = tokio::select! {
                biased;
                read = frame::read(&mut stream, len_max(self.lane)) => read,
                () = activity.idle_for(self.shared.timing.idle_timeout) => return CloseReason::Io("silent".into()),
            };
            let handled = match read {
                Ok((id, body)) => self.handle_frame(id, body).await,
                Err(error) => Err(error.into()),
            };
            if let Err(ended) = handled {
                return ended;
            }
        }
    }

    async fn handle_frame(&mut self, id: u64, body: Body) -> Result<(), CloseReason> {
        match body {
            Body::Ping(_) => {
                self.respond(id, Body::Pong(Empty {})).await;
                self.discard_abandoned_snapshot().await;
                Ok(())
            }
            Body::SnapshotPiece(_) | Body::SnapshotEnd(_) if self.lane != Lane::Snapshot => {
                Err(ProtocolError("a snapshot on the wrong lane").into())
            }
            Body::SnapshotPiece(_) | Body::SnapshotEnd(_) => self.handle_snapshot(id, body).await,
            Body::RpcRequest(bytes) => {
                self.in_background(id, self.shared.handle_rpc(self.node, bytes)).await;
                Ok(())
            }
            body => {
                let request = Request::try_from(body)?;
                let cluster = self.shared.cluster();
                let serve = async move {
                    match cluster {
                        None => Body::Failed("the node is shutting down".into()),
                        Some(cluster) => match cluster.serve(request).await {
                            Ok(reply) => Body::from(&reply),
                            Err(why) => Body::Failed(why),
                        },
                    }
                };
                self.in_background(id, serve).await;
                Ok(())
            }
        }
    }

    /// A leader that loses its term stops sending without notice, and its connection stays up.
    async fn discard_abandoned_snapshot(&mut self) {
        let limit = self.shared.timing.idle_timeout;
        if let Some((id, _)) = self.incoming.take_if(|(_, incoming)| incoming.idle() >= limit) {
            tracing::warn!(node = %self.node, "incomplete snapshot discarded: the sender stopped");
            self.respond(id, Body::Failed("the snapshot transfer stalled".into())).await;
        }
    }

    /// Handles pieces sequentially, so a slow disk applies backpressure. The installation runs in the background.
    async fn handle_snapshot(&mut self, id: u64, body: Body) -> Result<(), CloseReason> {
        let Some(cluster) = self.shared.cluster() else {
            self.respond(id, Body::Failed("the node is shutting down".into())).await;
            return Ok(());
        };
        match body {
            Body::SnapshotPiece(piece) => {
                if let Some(begin) = piece.begin {
                    // This discards any earlier, incomplete snapshot.
                    self.incoming = Some((id, Incoming::begin(begin, &*cluster)));
                }
                match self.incoming.as_mut().filter(|(current, _)| *current == id) {
                    // The remainder of a refused snapshot.
                    None => {}
                    Some((_, incoming)) => {
                        if !incoming.push(piece.octets).await
                            && let Some((_, incoming)) = self.incoming.take()
                        {
                            self.respond(id, Body::Failed(incoming.into_error().await)).await;
                        }
                    }
                }
            }
            Body::SnapshotEnd(end) => {
                if let Some((_, incoming)) = self.incoming.take().filter(|(current, _)| *current == id) {
                    let install = async move {
                        match incoming.install(end, cluster).await {
                            Ok(vote) => Body::SnapshotTaken(vote),
                            Err(why) => Body::Failed(why),
                        }
                    };
                    self.in_background(id, install).await;
                }
            }
            _ => return Err(ProtocolError("the message is not part of a snapshot").into()),
        }
        Ok(())
    }

    async fn in_background(&self, id: u64, work: impl Future<Output = Body> + Send + 'static) {
        let Ok(permit) = self.in_flight.clone().acquire_owned().await else { return };
        let (responses, lane) = (self.responses.clone(), self.lane);
        crate::task::spawn(async move {
            send(&responses, lane, id, work.await).await;
            drop(permit);
        });
    }

    async fn respond(&self, id: u64, body: Body) {
        send(&self.responses, self.lane, id, body).await;
    }
}

async fn send(responses: &mpsc::Sender<Secret>, lane: Lane, id: u64, body: Body) {
    let too_long = || Body::Failed("the response exceeds the frame size limit".into());
    let bytes = frame::encode(Frame::new(id, body), len_max(lane))
        .or_else(|| frame::encode(Frame::new(id, too_long()), len_max(lane)));
    if let Some(bytes) = bytes {
        // Sending fails only if the connection has closed.
        let _ = responses.send(bytes).await;
    }
}
