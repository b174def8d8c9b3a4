//! Path MTU discovery: receives ICMP "too big" errors on any node and reports them to the SA's owner.
//!
//! ```text
//!   "too big" to the service address ─> peer, port or SPI ─> record ─> PathMtu ─> worker ─> the owner's worker
//! ```
//!
//! ICMP is unauthenticated, so reports are rate-limited. The owner only lowers the MTU, and lets it expire
//! (RFC 4301, 8.2.1).

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipsec::esp::pmtu::PATH_MTU_MAX;
use ipsec::esp::{QuotedHeader, TooBig};
use ipsec::record::IkeRecord;
use ipsec::types::Spi;
use node_datapath::{DatapathHandle, WorkerCommand};
use node_io::icmp::{IcmpSocket, MESSAGE_LEN_MAX};

use crate::cluster::member_watch::MemberWatch;

/// Rate limit: each message costs a search of the IKE SAs with that peer address.
const MESSAGES_PER_SECOND: usize = 500;

/// Handles ICMP errors sent to the outer service address `local`, which SAs record as `dialled`. Never returns.
pub async fn watch(member: MemberWatch, worker: DatapathHandle, local: IpAddr, dialled: IpAddr) {
    let socket = match IcmpSocket::open(local) {
        Ok(socket) => socket,
        Err(error) => {
            // Only packets that exceed the path MTU are lost; everything else works.
            tracing::warn!(%local, %error, "cannot open ICMP socket for path MTU discovery");
            return std::future::pending().await;
        }
    };
    let mut watch = PmtuListener { member, worker, window_start: Instant::now(), window_count: 0 };
    let mut buffer = [0; MESSAGE_LEN_MAX];
    loop {
        let too_big = match socket.receive(&mut buffer).await {
            Ok(icmp) if local.is_ipv6() => TooBig::of_ipv6(icmp),
            Ok(icmp) => TooBig::of_ipv4(icmp),
            Err(error) => {
                tracing::debug!(%local, %error, "cannot receive ICMP for path MTU discovery");
                None
            }
        };
        if let Some(too_big) = too_big.filter(|too_big| [local, dialled].contains(&too_big.local)) {
            watch.on_too_big(TooBig { local: dialled, ..too_big }).await;
        }
    }
}

struct PmtuListener {
    member: MemberWatch,
    worker: DatapathHandle,
    window_start: Instant,
    window_count: usize,
}

impl PmtuListener {
    async fn on_too_big(&mut self, too_big: TooBig) {
        if self.window_start.elapsed() >= Duration::from_secs(1) {
            (self.window_start, self.window_count) = (Instant::now(), 0);
        }
        self.window_count += 1;
        if self.window_count > MESSAGES_PER_SECOND || too_big.mtu >= PATH_MTU_MAX {
            return;
        }
        let Some(cluster) = self.member.get() else { return };
        let state = cluster.state();
        // One peer can have several IKE SAs on the same port.
        let of_peer = state.sas().of_peer_address(too_big.peer);
        let affected: Vec<Spi> =
            of_peer.filter(|record| concerns(&too_big, record)).map(|it| it.spi).collect();
        self.window_count += affected.len().saturating_sub(1);
        for ike in affected {
            tracing::debug!(spi = %ike, mtu = too_big.mtu, "path MTU to peer reported");
            let command = WorkerCommand::PathMtu { ike, octets: too_big.mtu };
            // A stopped worker has already reported its failure.
            let _ = self.worker.send(ike.segment(), vec![command]).await;
        }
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
