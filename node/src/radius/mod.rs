//! RADIUS servers, asked over UDP (RFC 2865, 2.4 and 2.5): one after the other, each a few times.
//!
//! ```text
//!   segment ── Question ──> ask ── the same octets, again and again ──> server 1, silent
//!           <─── answer ───     ── another request ───────────────────> server 2 ──> proved, or a counted drop
//! ```
//!
//! What they are told of sessions (`accounts`) goes the same way, to the next port, until one has confirmed it. What they want by
//! themselves comes to `dynamic`, and `limit` does it.
//!
//! Each request has a socket of its own: a port that a stranger has to guess, which takes what comes from that server only.
//! Who was silent is asked last for a while, so that one user waits for a dead server, and not all.

pub mod account;
pub mod dynamic;

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crypto::rng::{OsRng, Rng};
use ipsec::ike::{NoAnswer, Question};
use ipsec::policy::Radius;
use ipsec::radius::{AUTHENTICATOR_LEN, Accounting, Answer, PACKET_LEN_MAX, Reply, Request};
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::observe::Observe;

/// Questions under way; who comes after them has to ask again.
const QUESTIONS_MAX: usize = 256;

/// Things that servers are told of sessions at a time: after a takeover there are many.
const TELLING_MAX: usize = 64;

/// How long to wait before all servers are told once more; twice as long each time.
const TELL_AGAIN_FIRST: Duration = Duration::from_secs(1);
const TELL_AGAIN_LAST: Duration = Duration::from_secs(60);

/// How often a request is sent in the time that its server has.
const TRIES: u32 = 3;

/// How long a server that was silent is asked after all others.
const LAST_FOR: Duration = Duration::from_secs(60);

/// Clones are one.
#[derive(Clone, Debug)]
pub struct Servers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    room: Semaphore,
    telling: Semaphore,
    /// Since when.
    silent: Mutex<HashMap<SocketAddr, Instant>>,
    observe: Observe,
}

impl Servers {
    pub fn new(observe: Observe) -> Servers {
        let (room, telling) = (Semaphore::new(QUESTIONS_MAX), Semaphore::new(TELLING_MAX));
        Servers(Arc::new(Shared { room, telling, silent: Mutex::default(), observe }))
    }

    /// Which server says what to a message of EAP.
    //= RA-10
    pub async fn ask(&self, question: &Question) -> Result<(SocketAddr, Answer), NoAnswer> {
        let Ok(_room) = self.0.room.try_acquire() else { return Err(NoAnswer::Overload) };
        let Question { radius, access, server, .. } = question;
        let order = server.map_or_else(|| self.in_order(radius.servers.clone()), |server| vec![server]);
        for server in order {
            let mut authenticator = [0; AUTHENTICATOR_LEN];
            OsRng.fill(&mut authenticator);
            let request = access.request(identifier(), authenticator, &radius.secret);
            let request = request.map_err(|_| NoAnswer::TooLong)?;
            let answer =
                self.exchange(server, &request, radius.timeout_ms, |reply| Answer::from(&reply)).await;
            if let Some(answer) = answer {
                return Ok((server, answer));
            }
        }
        Err(NoAnswer::Silent)
    }

    /// Until a server has confirmed it. False: none has, and nobody would want to know any more.
    //= RA-7
    pub async fn tell(&self, radius: &Radius, accounting: &Accounting, patience: Duration) -> bool {
        let servers = radius.servers.iter().map(|server| SocketAddr::new(server.ip(), server.port() + 1));
        let servers: Vec<SocketAddr> = servers.collect();
        let (begun, mut wait) = (Instant::now(), TELL_AGAIN_FIRST);
        loop {
            // Closed by nobody.
            let room = self.0.telling.acquire().await;
            for server in self.in_order(servers.clone()) {
                let late_s = u32::try_from(begun.elapsed().as_secs()).unwrap_or(u32::MAX);
                let Ok(request) = accounting.request(identifier(), late_s, &radius.secret) else {
                    return false;
                };
                if self.exchange(server, &request, radius.timeout_ms, |_| ()).await.is_some() {
                    return true;
                }
            }
            drop(room);
            if begun.elapsed() + wait > patience {
                return false;
            }
            tokio::time::sleep(wait).await;
            wait = (2 * wait).min(TELL_AGAIN_LAST);
        }
    }

    /// As they were given, but those last that were silent.
    fn in_order(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let silent = self.0.silent.lock().unwrap_or_else(PoisonError::into_inner);
        servers.sort_by_key(|server| silent.get(server).is_some_and(|since| since.elapsed() < LAST_FOR));
        servers
    }

    /// What one server answers, if it does.
    async fn exchange<T>(
        &self,
        server: SocketAddr,
        request: &Request,
        timeout_ms: u64,
        read: impl Fn(Reply<'_>) -> T,
    ) -> Option<T> {
        let answer = self.converse(server, request, Duration::from_millis(timeout_ms), read).await;
        let why = match &answer {
            Ok(_) => "it is silent".to_owned(),
            Err(error) => error.to_string(),
        };
        let answer = answer.ok().flatten();
        let mut silent = self.0.silent.lock().unwrap_or_else(PoisonError::into_inner);
        if answer.is_some() {
            if silent.remove(&server).is_some() {
                tracing::info!(%server, "the RADIUS server answers again");
            }
        } else if silent.insert(server, Instant::now()).is_none() {
            tracing::warn!(%server, why, "a RADIUS server does not answer");
        }
        answer
    }

    async fn converse<T>(
        &self,
        server: SocketAddr,
        request: &Request,
        within: Duration,
        read: impl Fn(Reply<'_>) -> T,
    ) -> io::Result<Option<T>> {
        let socket = connect(server).await?;
        let mut buffer = vec![0; PACKET_LEN_MAX];
        for _ in 0..TRIES {
            socket.send(request.octets()).await?;
            let deadline = Instant::now() + within / TRIES;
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

/// At a port of its own, and at the address from which the server is reached.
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
