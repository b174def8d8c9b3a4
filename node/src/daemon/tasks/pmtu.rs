//! Path MTU discovery: receives ICMP "too big" errors on any node and reports them to the SA's owner.
//!
//! ```text
//!   "too big" to the service address ─> peer, port or SPI ─> record ─> PathMtu ─> worker ─> the owner's worker
//! ```
//!
//! ICMP is unauthenticated, so reports are rate-limited, can only lower the MTU, and expire (RFC 4301, 8.2.1).

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipsec::esp::{QuotedHeader, TooBig};
use ipsec::record::IkeRecord;
use ipsec::types::Spi;

use crate::cluster::member_watch::MemberWatch;
use crate::datapath::{DatapathHandle, WorkerCommand};
use crate::io::icmp::{IcmpSocket, MESSAGE_LEN_MAX};
use crate::segment::PATH_MTU;

/// Rate limit: each message costs a search of the IKE SAs with that peer address.
const MESSAGES_PER_SECOND: u32 = 20;

/// Time until the default MTU is tried again (RFC 1191, 6.3).
const PMTU_LIFETIME: Duration = Duration::from_secs(600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of IKE SAs with a reduced path MTU.
const REDUCED_PATHS_MAX: usize = 4_096;

/// Handles ICMP errors sent to the outer service address `local`. Never returns.
pub async fn watch(member: MemberWatch, worker: DatapathHandle, local: IpAddr) {
    let socket = match IcmpSocket::open(local) {
        Ok(socket) => socket,
        Err(error) => {
            // Only packets that exceed the path MTU are lost; everything else works.
            tracing::warn!(%local, %error, "cannot open ICMP socket for path MTU discovery");
            return std::future::pending().await;
        }
    };
    let mut watch = PmtuListener {
        member,
        worker,
        reduced: ReducedPaths::default(),
        window_start: Instant::now(),
        window_count: 0,
    };
    let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
    let mut buffer = [0; MESSAGE_LEN_MAX];
    loop {
        let too_big = tokio::select! {
            received = socket.receive(&mut buffer) => match received {
                Ok(icmp) if local.is_ipv6() => TooBig::of_ipv6(icmp),
                Ok(icmp) => TooBig::of_ipv4(icmp),
                Err(error) => {
                    tracing::debug!(%local, %error, "cannot receive ICMP for path MTU discovery");
                    None
                }
            },
            _ = expiry.tick() => {
                watch.expire().await;
                None
            }
        };
        if let Some(too_big) = too_big.filter(|too_big| too_big.local == local) {
            watch.on_too_big(too_big).await;
        }
    }
}

struct PmtuListener {
    member: MemberWatch,
    worker: DatapathHandle,
    reduced: ReducedPaths,
    window_start: Instant,
    window_count: u32,
}

impl PmtuListener {
    async fn on_too_big(&mut self, too_big: TooBig) {
        if self.window_start.elapsed() >= Duration::from_secs(1) {
            (self.window_start, self.window_count) = (Instant::now(), 0);
        }
        self.window_count += 1;
        if self.window_count > MESSAGES_PER_SECOND || too_big.mtu >= PATH_MTU {
            return;
        }
        let Some(cluster) = self.member.get() else { return };
        let state = cluster.state();
        let mut of_peer = state.sas().of_peer_address(too_big.peer);
        let Some(record) = of_peer.find(|record| concerns(&too_big, record)) else { return };
        if self.reduced.learn(record.spi, Instant::now()) {
            tracing::debug!(spi = %record.spi, mtu = too_big.mtu, "path MTU to peer reduced");
            self.set_path_mtu(record.spi, too_big.mtu).await;
        }
    }

    /// Restores the default MTU on paths whose entry has expired.
    async fn expire(&mut self) {
        for spi in self.reduced.expire(Instant::now()) {
            self.set_path_mtu(spi, PATH_MTU).await;
        }
    }

    async fn set_path_mtu(&self, ike: Spi, octets: usize) {
        // A stopped worker has already reported its failure.
        let _ = self.worker.send(ike.segment(), vec![WorkerCommand::PathMtu { ike, octets }]).await;
    }
}

/// IKE SAs with a reduced path MTU, and the time of the latest ICMP report.
#[derive(Default)]
struct ReducedPaths(HashMap<Spi, Instant>);

impl ReducedPaths {
    /// Records a report. Returns `false` if the table is full.
    //= ES-24
    fn learn(&mut self, ike: Spi, now: Instant) -> bool {
        let room = self.0.len() < REDUCED_PATHS_MAX || self.0.contains_key(&ike);
        if room {
            self.0.insert(ike, now);
        }
        room
    }

    /// Removes and returns the entries older than `PMTU_LIFETIME`.
    //= ES-24
    fn expire(&mut self, now: Instant) -> Vec<Spi> {
        self.0.extract_if(|_, at| now.duration_since(*at) >= PMTU_LIFETIME).map(|(ike, _)| ike).collect()
    }
}

fn concerns(too_big: &TooBig, record: &IkeRecord) -> bool {
    let path = record.path;
    (path.local.ip(), path.peer.ip()) == (too_big.local, too_big.peer)
        && match too_big.quoted {
            QuotedHeader::Udp(port) => path.encapsulates() && path.peer.port() == port,
            QuotedHeader::Esp(spi_out) => record.children.iter().any(|child| child.spi_out == spi_out),
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test ES-24
    #[test]
    fn entries_expire_unless_refreshed_and_are_bounded() {
        let (mut reduced, start) = (ReducedPaths::default(), Instant::now());
        assert!(reduced.learn(Spi(1), start) && reduced.learn(Spi(2), start));
        let later = start + PMTU_LIFETIME / 2;
        assert!(reduced.learn(Spi(2), later));
        assert!(reduced.expire(later).is_empty());
        assert_eq!(reduced.expire(start + PMTU_LIFETIME), [Spi(1)]);
        assert_eq!(reduced.expire(later + PMTU_LIFETIME), [Spi(2)]);
        assert!((0..REDUCED_PATHS_MAX as u64).all(|spi| reduced.learn(Spi(spi), later)));
        assert!(!reduced.learn(Spi(u64::MAX), later) && reduced.learn(Spi(0), later), "bounded");
    }
}
