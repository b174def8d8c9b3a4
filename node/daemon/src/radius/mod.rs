//! The RADIUS client (RFC 2865, 2.4 and 2.5): tries the servers in order over UDP, with retransmissions to each.
//!
//! ```text
//!   segment ── request ──> authenticate ── identical retransmissions ──> server 1, silent
//!           <─ response ──              ── new request ────────────────> server 2 ──> verified, or a counted drop
//! ```
//!
//! Accounting requests (`segment::accounting`) are sent the same way, to the next port, until a server confirms them.
//! Requests initiated by servers arrive in `dynamic` and are executed by `session_timeout`.
//!
//! Each request uses its own connected socket, so an attacker must guess the port and spoof the server's address. A
//! silent server is tried last for a while, so that only one user waits for a dead server.

pub mod account;
pub mod dynamic;
mod health;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crypto::rng::{OsRng, Rng};
use ipsec::ike::{RadiusQuery, RadiusQueryError};
use ipsec::limits::RADIUS_UNATTENDED_TIMEOUT_MS_MAX;
use ipsec::policy::Radius;
use ipsec::radius::{
    AUTHENTICATOR_LEN, AccessResponse, Accounting, PACKET_LEN_MAX, Reply, Request, StatusType,
};
use ipsec::rate::Shares;
use node_config::active::CurrentGateway;
use node_observe::Observe;
use parking_lot::Mutex;
use raft::timing::Backoff;
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Maximum concurrent Access-Requests of one `[radius]` section, of which the peers at one address get half at most.
/// Further clients have to retry.
const ACCESS_REQUESTS_MAX: u64 = 512;

/// Maximum concurrent Accounting-Requests of one section. A takeover causes many at once.
const ACCOUNTING_REQUESTS_MAX: usize = 64;

/// Delay before an accounting request is retried on all servers.
const ACCOUNTING_RETRY: Backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// An accounting request for an older event is dropped. This bounds the queue while the servers are silent.
pub const ACCOUNTING_AGE_MAX: Duration = Duration::from_secs(3_600);

/// Transmissions of a request within one server's timeout. A long timeout has more, so that a lost request is repeated soon.
const TRIES: u32 = 3;
const RETRANSMIT_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Time during which a silent server is tried last.
const DEAD_TIME: Duration = Duration::from_secs(60);

/// A RADIUS client that tracks unresponsive servers. Clones share state.
#[derive(Clone, Debug)]
pub struct RadiusClient(Arc<ClientInner>);

#[derive(Debug)]
struct ClientInner {
    /// By the name of the section, so that a dead server does not hold up the requests to another section's.
    pending: Mutex<HashMap<String, Arc<Pending>>>,
    /// Unresponsive servers, with the time of their latest failure.
    silent: Mutex<HashMap<SocketAddr, Instant>>,
    observe: Observe,
}

/// The requests of one section that wait for a response.
#[derive(Debug)]
struct Pending {
    access_requests: Mutex<Shares<IpAddr>>,
    accounting_permits: Semaphore,
}

impl Default for Pending {
    fn default() -> Pending {
        Pending {
            access_requests: Mutex::new(Shares::new(ACCESS_REQUESTS_MAX)),
            accounting_permits: Semaphore::new(ACCOUNTING_REQUESTS_MAX),
        }
    }
}

/// A pending Access-Request, which counts for its source until it is dropped.
struct AccessPermit<'a>(&'a Mutex<Shares<IpAddr>>, IpAddr);

impl<'a> AccessPermit<'a> {
    fn acquire(pending: &'a Mutex<Shares<IpAddr>>, source: IpAddr) -> Option<AccessPermit<'a>> {
        let has_room = pending.lock().take(source, 1);
        has_room.then(|| AccessPermit(pending, source))
    }
}

impl Drop for AccessPermit<'_> {
    fn drop(&mut self) {
        self.0.lock().release(self.1, 1);
    }
}

impl RadiusClient {
    pub fn new(observe: Observe) -> RadiusClient {
        RadiusClient(Arc::new(ClientInner { pending: Mutex::default(), silent: Mutex::default(), observe }))
    }

    /// Relays an EAP message in an Access-Request. Returns the responding server and its response.
    //= RA-10
    pub async fn authenticate(
        &self,
        query: &RadiusQuery,
    ) -> Result<(SocketAddr, AccessResponse), RadiusQueryError> {
        let RadiusQuery { radius, access, server, source, .. } = query;
        let pending = self.pending(radius);
        let _permit =
            AccessPermit::acquire(&pending.access_requests, *source).ok_or(RadiusQueryError::Overload)?;
        let order = server.map_or_else(|| self.in_order(radius.servers.clone()), |server| vec![server]);
        for (index, &server) in order.iter().enumerate() {
            let timeout_ms = timeout_ms(radius, index + 1 == order.len());
            let mut authenticator = [0; AUTHENTICATOR_LEN];
            OsRng.fill(&mut authenticator);
            let request = access.request(identifier(), authenticator, &radius.secret);
            let request = request.map_err(|_| RadiusQueryError::TooLong)?;
            let answer =
                self.exchange(server, &request, timeout_ms, |reply| AccessResponse::from(&reply)).await;
            if let Some(answer) = answer {
                return Ok((server, answer));
            }
        }
        Err(RadiusQueryError::Timeout)
    }

    /// Sends an Accounting-Request until a server confirms it. Returns `false` if none does within `retry_for`
    /// of `event_at`.
    ///
    /// Each round uses the section as `gateway` has it then, or `radius` if it was removed. If accounting was turned off,
    /// only a Stop is sent, without which the server would keep the session. Other requests count as confirmed.
    //= RA-7
    pub async fn send_accounting(
        &self,
        gateway: &CurrentGateway,
        radius: &Arc<Radius>,
        accounting: &Accounting,
        event_at: Instant,
        retry_for: Duration,
    ) -> bool {
        let mut wait = ACCOUNTING_RETRY.first;
        let pending = self.pending(radius);
        loop {
            // The semaphore is never closed.
            let permits = pending.accounting_permits.acquire().await;
            if event_at.elapsed() > ACCOUNTING_AGE_MAX {
                return false;
            }
            let radius = gateway.load().radius(&radius.name).unwrap_or(radius).clone();
            if !radius.accounting && !matches!(accounting.status, StatusType::Stop(_)) {
                return true;
            }
            let accounting_port = |server: &SocketAddr| SocketAddr::new(server.ip(), server.port() + 1);
            let servers = self.in_order(radius.servers.iter().map(accounting_port).collect());
            for server in servers {
                let delay_s = u32::try_from(event_at.elapsed().as_secs()).unwrap_or(u32::MAX);
                let Ok(request) = accounting.request(identifier(), delay_s, &radius.secret) else {
                    return false;
                };
                if self.exchange(server, &request, timeout_ms(&radius, false), |_| ()).await.is_some() {
                    return true;
                }
            }
            drop(permits);
            if event_at.elapsed() + wait > retry_for {
                return false;
            }
            tokio::time::sleep(wait).await;
            wait = ACCOUNTING_RETRY.after(wait);
        }
    }

    fn pending(&self, radius: &Radius) -> Arc<Pending> {
        let mut all = self.0.pending.lock();
        // This also forgets the sections of earlier revisions.
        all.retain(|_, pending| Arc::strong_count(pending) > 1);
        all.entry(radius.name.clone()).or_default().clone()
    }

    /// Returns the servers in configured order, with recently silent ones last.
    fn in_order(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let silent = self.0.silent.lock();
        servers.sort_by_key(|server| silent.get(server).is_some_and(|since| since.elapsed() < DEAD_TIME));
        servers
    }

    /// Returns one server's response, if any, and records whether the server is responsive.
    async fn exchange<T>(
        &self,
        server: SocketAddr,
        request: &Request,
        timeout_ms: u64,
        read: impl Fn(Reply<'_>) -> T,
    ) -> Option<T> {
        let answer = self.send_with_retries(server, request, Duration::from_millis(timeout_ms), read).await;
        let why = match &answer {
            Ok(_) => "timed out".to_owned(),
            Err(error) => error.to_string(),
        };
        let answer = answer.ok().flatten();
        let mut silent = self.0.silent.lock();
        if answer.is_some() {
            if silent.remove(&server).is_some() {
                tracing::info!(%server, "RADIUS server is responding again");
            }
        } else if silent.insert(server, Instant::now()).is_none() {
            tracing::warn!(%server, why, "RADIUS server is not responding");
        }
        answer
    }

    async fn send_with_retries<T>(
        &self,
        server: SocketAddr,
        request: &Request,
        timeout: Duration,
        read: impl Fn(Reply<'_>) -> T,
    ) -> io::Result<Option<T>> {
        let socket = connect(server).await?;
        let mut buffer = vec![0; PACKET_LEN_MAX];
        let tries = tries(timeout);
        for _ in 0..tries {
            socket.send(request.octets()).await?;
            let deadline = Instant::now() + timeout / tries;
            while let Ok(received) = timeout_at(deadline, socket.recv(&mut buffer)).await {
                match request.open(&buffer[..received?]) {
                    Ok(reply) => return Ok(Some(read(reply))),
                    Err(stray) => self.0.observe.metrics().esp_dropped(stray.label(), 1),
                }
            }
        }
        Ok(None)
    }
}

/// Returns the timeout for one server. A second factor delays only a conversation that has begun, which has one server.
/// A dead server therefore does not hold up the next one, or accounting, for minutes.
fn timeout_ms(radius: &Radius, may_wait_for_user: bool) -> u64 {
    if may_wait_for_user {
        radius.timeout_ms
    } else {
        radius.timeout_ms.min(RADIUS_UNATTENDED_TIMEOUT_MS_MAX)
    }
}

/// Returns the number of transmissions within `timeout`.
fn tries(timeout: Duration) -> u32 {
    let intervals = timeout.as_millis().div_ceil(RETRANSMIT_INTERVAL_MAX.as_millis());
    u32::try_from(intervals).unwrap_or(u32::MAX).max(TRIES)
}

/// Connects a socket from an ephemeral port and the local address that routes to `server`.
async fn connect(server: SocketAddr) -> io::Result<UdpSocket> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    Ok(socket)
}

fn identifier() -> u8 {
    OsRng.u32() as u8
}

#[cfg(test)]
mod tests;
