//! Maintains one outbound connection to one member for one lane.
//!
//! ```text
//!   TCP ──> mutual TLS 1.3 ──> Hello ──> Welcome ──> in use ──> closed ─┐
//!    ^                                                                  │
//!    └──── retry immediately at first, then with backoff <──────────────┘
//! ```
//!
//! Connections are dialled in advance, so an election never waits for a handshake. The state of the urgent connection
//! is published in `peers`. When it closes, the other connections to that member are closed too, since the cause
//! affects them as well, unless they carry a long transfer.
//!
//! A member with several addresses is dialled at one after another, without waiting for a silent one to time out.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::Lane;
use super::configs::KEYS_CHANGED;
use super::context::{Authenticated, LinksContext, SHUTTING_DOWN};
use super::frame::{self, GREETING_LEN_MAX};
use super::lanes::Lanes;
use super::message::{Body, Frame, Hello, Welcome};
use super::pacing::Pacer;
use super::paths::PathState;
use super::peers::LinkState;
use super::tls::{VERSION, tls_reason};
use super::wire::{NO_REQUEST, Wire};
use crate::pki;
use crate::state::{NodeId, addresses, supported_version};
use crate::timing::Backoff;

/// A process exit is detected by the second attempt at the latest, and a restart within the longest delay.
const RETRY: Backoff = Backoff { first: Duration::from_millis(5), longest: Duration::from_millis(200) };

/// The most bytes in a TCP segment. With larger ones, a path that loses jumbo frames would pass the echoes and stall the log.
pub const SEGMENT_LEN_MAX: usize = 2_000;

/// The retry delay after either side rejected the other, which is unlikely to change soon.
const RETRY_REJECTED: Duration = Duration::from_millis(500);

/// The connection lifetime after which the backoff is reset.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// The TCP keepalive time and interval. A healthy connection is never idle, so this only detects a peer that has
/// stalled.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The reason for leaving a path on which heartbeats get no response.
const PATH_FAILED: &str = "the path has failed";

/// The reason why a connection attempt failed.
#[derive(Debug, thiserror::Error)]
enum DialError {
    /// No process listens at the address.
    #[error("connection refused")]
    Refused,
    #[error("{0}")]
    Network(String),
    /// This node rejected the peer's identity, or the peer rejected this node.
    #[error("{0}")]
    Rejected(String),
}

/// Keeps the lane connected until the task is aborted.
pub async fn maintain(shared: Arc<LinksContext>, lanes: Arc<Lanes>, lane: Lane) {
    let (mut wait, mut flaps) = (Duration::ZERO, Flaps::default());
    loop {
        match connect(&shared, &lanes, lane).await {
            Ok(connected) => {
                let started = Instant::now();
                let why = run_connection(&shared, &lanes, lane, connected).await;
                // The member is still reachable, unless the next attempt shows otherwise.
                if &*why == KEYS_CHANGED {
                    wait = Duration::ZERO;
                    continue;
                }
                if lane == Lane::Urgent {
                    tracing::info!(node = %lanes.node, peer = %lanes.peer, %why, "link down");
                    shared.peer_table.set(lanes.node, LinkState::Down, Some(&why));
                    // The other lanes follow their own paths, and may have moved already.
                    if &*why != PATH_FAILED {
                        lanes.end_all_but_transfers(&why);
                    }
                }
                wait = flaps.delay_after(started.elapsed());
                if &*why == PATH_FAILED {
                    // All nodes redial all lanes at once. The handshakes that prevent an election go first.
                    match lane {
                        Lane::Urgent => {}
                        Lane::Append | Lane::Rpc => wait = wait.max(shared.timing.next_path),
                        Lane::Snapshot => tokio::time::sleep(shared.timing.connect).await,
                    }
                }
            }
            Err(error) => {
                if lane == Lane::Urgent {
                    report(&shared, &lanes, &error);
                }
                wait = match error {
                    DialError::Rejected(_) => RETRY_REJECTED,
                    DialError::Refused | DialError::Network(_) => RETRY.after(wait),
                };
            }
        }
        // Even a sleep of zero lasts until the timer's next tick.
        if wait.is_zero() {
            continue;
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            // The peer has just dialled this node, so it is alive.
            () = lanes.nudged(lane) => {}
        }
    }
}

/// The backoff for connections that end early. It is separate from that for failed attempts, which is at its maximum
/// after a member's restart and would hide a second exit of its process for longer than the suspect timeout.
#[derive(Default)]
struct Flaps(Duration);

impl Flaps {
    /// Returns the delay before the next attempt, after a connection that lasted for `lifetime`.
    fn delay_after(&mut self, lifetime: Duration) -> Duration {
        let (delay, next) = match lifetime >= STABLE_AFTER {
            true => (Duration::ZERO, Duration::ZERO),
            false => (self.0, RETRY.after(self.0)),
        };
        self.0 = next;
        delay
    }
}

fn report(shared: &LinksContext, lanes: &Lanes, error: &DialError) {
    let state = if matches!(error, DialError::Refused) { LinkState::Refused } else { LinkState::Down };
    let why = error.to_string();
    let changed = shared.peer_table.set(lanes.node, state, Some(&why));
    if changed && matches!(error, DialError::Rejected(_)) && !why.ends_with(SHUTTING_DOWN) {
        tracing::warn!(node = %lanes.node, peer = %lanes.peer, %why, "cannot connect to member");
    } else if changed {
        tracing::info!(node = %lanes.node, peer = %lanes.peer, %why, "cannot connect to member");
    }
}

struct Connected {
    address: SocketAddr,
    wire: Arc<Wire>,
    queue: mpsc::Receiver<Secret>,
    stream: TlsStream<TcpStream>,
}

async fn run_connection(shared: &LinksContext, lanes: &Lanes, lane: Lane, connected: Connected) -> Arc<str> {
    let Connected { address, wire, queue, stream } = connected;
    lanes.set(lane, Some(wire.clone()));
    if lane == Lane::Urgent {
        tracing::info!(node = %lanes.node, peer = %lanes.peer, %address, "link up");
        shared.peer_table.set(lanes.node, LinkState::Up, None);
        lanes.nudge();
        // A switch of paths uses up much of a leader's lease, so do not wait for the next periodic heartbeat.
        if let Some(cluster) = shared.cluster().filter(|_| addresses::parse(&lanes.peer.address).len() > 1) {
            crate::task::spawn(async move { cluster.send_heartbeat().await });
        }
    }
    if lane == Lane::Append {
        shared.notify_reachable(lanes.node);
    }
    let leave_failed_path = async {
        // A long transfer may itself delay the heartbeats, and would start again from its first byte.
        let matters = |state| state == PathState::Down || !wire.is_transferring();
        shared.paths.failure(lanes.node, address, matters).await;
        lanes.begin_switch();
        wire.end(PATH_FAILED);
        Arc::<str>::from(PATH_FAILED)
    };
    let pacer = (lane == Lane::Append).then(|| Pacer::new(lanes, &wire));
    let why = tokio::select! {
        why = wire.run(stream, queue, shared.timing.liveness(lane), || shared.stall_allowance(lanes.node), pacer) => why,
        why = leave_failed_path => why,
    };
    lanes.set(lane, None);
    why
}

/// Connects on the first path that responds. Handshakes run one at a time, because a member keeps only the latest
/// connection of each lane.
async fn connect(shared: &LinksContext, lanes: &Lanes, lane: Lane) -> Result<Connected, DialError> {
    let mut addresses = addresses::parse(&lanes.peer.address);
    shared.paths.sort(lanes.node, &mut addresses);
    let mut untried = addresses.iter().copied();
    let (mut attempts, mut errors) = (FuturesUnordered::new(), Vec::new());
    loop {
        attempts.extend(untried.next().map(|address| open(address, shared.timing.connect)));
        // After a refusal the process is probably restarting, and a silent path must not delay the next attempt.
        let is_refused = errors.iter().any(|error| matches!(error, DialError::Refused));
        let more = untried.len() > 0;
        let (address, opened) = tokio::select! {
            biased;
            attempt = attempts.next() => match attempt {
                Some(attempt) => attempt,
                None => break,
            },
            () = tokio::time::sleep(shared.timing.next_path), if more || is_refused => match more {
                true => continue,
                false => break,
            },
        };
        let connected = match opened {
            Ok(tcp) => tokio::select! {
                connected = handshake(shared, lanes.node, lane, address, tcp) => connected,
                () = tokio::time::sleep(shared.timing.handshake) => {
                    Err(DialError::Network("the handshake timed out".into()))
                }
                () = shared.paths.failure(lanes.node, address, |_| true) => {
                    Err(DialError::Network(PATH_FAILED.into()))
                }
            },
            Err(error) => Err(error),
        };
        match connected {
            Ok(connected) => return Ok(connected),
            Err(error) => errors.push(error),
        }
    }
    Err(combine(errors, addresses.len()))
}

async fn open(address: SocketAddr, timeout: Duration) -> (SocketAddr, Result<TcpStream, DialError>) {
    let opened = match tokio::time::timeout(timeout, connect_tcp(address)).await {
        Ok(Ok(tcp)) => Ok(tcp),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Err(DialError::Refused),
        Ok(Err(error)) => Err(network(error)),
        Err(_) => Err(DialError::Network("the connection attempt timed out".into())),
    };
    (address, opened)
}

/// The limit on the segments applies to both directions, and must be set before the handshake.
async fn connect_tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    SockRef::from(&socket).set_tcp_mss(SEGMENT_LEN_MAX as u32)?;
    socket.connect(address).await
}

/// Returns the error of a dial from those on its `paths`. It is `Refused` only if every path refused, because a takeover
/// then skips the wait for the lease, and a process that runs may be renewing its lease on any other path.
fn combine(errors: Vec<DialError>, paths: usize) -> DialError {
    let all_ended = errors.len() == paths;
    let significance = |error: &DialError| match error {
        DialError::Refused => 0,
        DialError::Network(_) => 1,
        DialError::Rejected(_) => 2,
    };
    match errors.into_iter().max_by_key(significance) {
        Some(DialError::Refused) if !all_ended => {
            DialError::Network("connection refused on one path, and no response on another".into())
        }
        Some(error) => error,
        None => DialError::Network("the member has no usable address".into()),
    }
}

async fn handshake(
    shared: &LinksContext,
    node: NodeId,
    lane: Lane,
    address: SocketAddr,
    tcp: TcpStream,
) -> Result<Connected, DialError> {
    configure_socket(&tcp, shared.timing.bulk.dead_after).map_err(network)?;
    let Some((me, configs)) = shared.identity() else {
        return Err(DialError::Network("this node has no certificate yet".into()));
    };
    let name = pki::server_name(me.cluster, node);
    let connector = TlsConnector::from(configs.client.clone());
    let mut stream = connector.connect(name, tcp).await.map_err(tls_error)?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let peer = certificate.and_then(|it| pki::subject_of(it).ok()).filter(|peer| peer.node == node);
    let peer =
        peer.ok_or_else(|| DialError::Rejected("the peer's certificate is not that of a node".into()))?;
    let member = Authenticated { peer, configs };
    shared.authorize(&member).map_err(|(_, why)| match why == SHUTTING_DOWN {
        true => DialError::Rejected(why),
        false => DialError::Rejected("the peer's key is not that of the member".into()),
    })?;
    let hello = Hello {
        version_min: VERSION,
        version_max: VERSION,
        cluster: me.cluster.0.to_vec(),
        from: me.node.0,
        to: node.0,
        lane: lane.number(),
        max_cluster_version: supported_version(),
        addresses: shared.announced.get().cloned().unwrap_or_default(),
        leads: shared.cluster().is_some_and(|cluster| cluster.leads_majority()),
    };
    let hello = frame::encode(Frame::new(NO_REQUEST, Body::Hello(hello)), GREETING_LEN_MAX)
        .ok_or_else(|| DialError::Network("the Hello message is too long".into()))?;
    stream.write_all(hello.as_bytes()).await.map_err(tls_error)?;
    stream.flush().await.map_err(tls_error)?;
    match frame::read(&mut stream, GREETING_LEN_MAX).await {
        Ok((_, Body::Welcome(Welcome { version: VERSION }))) => {}
        Ok((_, Body::Refused(why))) => {
            return Err(DialError::Rejected(format!("the peer refused this node: {why}")));
        }
        Ok(_) => return Err(DialError::Rejected("unexpected response to the Hello message".into())),
        Err(frame::FrameError::Io(error)) => return Err(tls_error(error)),
        Err(error) => return Err(DialError::Network(error.to_string())),
    }
    let session = (lane == Lane::Urgent).then(|| shared.session(stream.get_ref().1, me.node, node));
    let session = session.transpose().map_err(DialError::Network)?;
    let (wire, queue) = Wire::new(lane, shared.timing.burst);
    shared.register_outbound(&member, lane, &wire, session).map_err(DialError::Network)?;
    Ok(Connected { address, wire, queue, stream })
}

/// Sets the socket options. Used for both inbound and outbound connections.
pub fn configure_socket(tcp: &TcpStream, dead_after: Duration) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let socket = SockRef::from(tcp);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    socket.set_tcp_user_timeout(Some(dead_after))
}

fn network(error: io::Error) -> DialError {
    DialError::Network(error.to_string())
}

fn tls_error(error: io::Error) -> DialError {
    match tls_reason(&error) {
        Some(why) => DialError::Rejected(why),
        None => network(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn neither_end_sends_jumbo_segments() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = connect_tcp(listener.local_addr().unwrap()).await.unwrap();
        for end in [dialled, listener.accept().await.unwrap().0] {
            assert!(SockRef::from(&end).tcp_mss().unwrap() as usize <= SEGMENT_LEN_MAX);
        }
    }

    #[test]
    fn only_repeated_short_connections_delay_the_next_attempt() {
        let mut flaps = Flaps::default();
        let delays = [10, 10, 10, 10, 10, 10, 10, 10, 1_000, 10]
            .map(|lifetime_ms| flaps.delay_after(Duration::from_millis(lifetime_ms)).as_millis());
        assert_eq!(delays, [0, 5, 10, 20, 40, 80, 160, 200, 0, 0]);
    }

    #[test]
    fn dial_is_refused_only_if_every_path_refuses() {
        let network = || DialError::Network("no route".into());
        for (errors, paths, expected) in [
            (vec![DialError::Refused], 1, "connection refused"),
            (vec![DialError::Refused, DialError::Refused], 2, "connection refused"),
            (vec![DialError::Refused], 2, "connection refused on one path, and no response on another"),
            (vec![network(), DialError::Refused], 2, "no route"),
            (vec![DialError::Rejected("removed".into()), network()], 2, "removed"),
            (vec![], 0, "the member has no usable address"),
        ] {
            assert_eq!(combine(errors, paths).to_string(), expected);
        }
    }
}
