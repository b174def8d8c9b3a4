//! Measures packet loss exactly, with numbered UDP datagrams and an echo service.
//!
//! `ping` gives up two round trips after its last packet, so on a busy machine it counts late replies as lost. Here,
//! every datagram has `ECHO_TIMEOUT` to return.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use testbed_support::ensure;
use testbed_support::netns::{Netns, Repeater};
use testbed_support::outcome::{Context, Result};

/// The echo service (RFC 862).
pub const PORT: u16 = 7;

const INTERVAL: Duration = Duration::from_millis(20);
/// Time after which an echo counts as lost.
const ECHO_TIMEOUT: Duration = Duration::from_secs(2);

/// The server's receive buffer, capped by `net.core.rmem_max`. Packets held during a planned move arrive in one burst.
const RECV_BUFFER_LEN: usize = 4 << 20;

/// Shared by all series. Two series may get the same source port, and checker I7 counts equal datagrams as duplicates.
static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);

/// Runs a UDP echo server until the result is dropped.
pub fn serve(namespace: &Netns) -> Result<Repeater> {
    let socket = namespace.within(|| Socket::new(Domain::IPV6, Type::DGRAM, None))??;
    socket.set_only_v6(false)?;
    socket.set_recv_buffer_size(RECV_BUFFER_LEN)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT)).into())?;
    socket.set_read_timeout(Some(Duration::from_millis(50)))?;
    let (socket, mut buffer) = (UdpSocket::from(socket), [0; 2048]);
    Repeater::start(namespace, move || {
        if let Ok((count, from)) = socket.recv_from(&mut buffer) {
            // A failed send shows up as a loss.
            let _ = socket.send_to(&buffer[..count], from);
        }
    })
}

/// Sends `count` datagrams from `namespace`, one every `INTERVAL`, all of which must be echoed.
pub fn echo_from(namespace: &Netns, to: IpAddr, from: Option<IpAddr>, count: u32) -> Result {
    let lost = namespace.within(move || count_lost(to, from, count))??;
    ensure!(lost == 0, "{lost} of {count} datagrams to {to} were lost");
    Ok(())
}

fn count_lost(to: IpAddr, from: Option<IpAddr>, count: u32) -> Result<u32> {
    let any =
        if to.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((from.unwrap_or(any), 0)).context("bind")?;
    socket.connect((to, PORT)).context(format!("route to {to}"))?;
    let mut seen = std::collections::HashSet::new();
    let (mut sent, mut received) = (0_u32, 0);
    let start = Instant::now();
    let mut give_up = start + ECHO_TIMEOUT;
    loop {
        let now = Instant::now();
        let sending = sent < count;
        if !sending && (received == sent || now >= give_up) {
            return Ok(sent - received);
        }
        let next = start + INTERVAL * sent;
        if sending && now >= next {
            // An error may be the ICMP rejection of an earlier datagram; it counts as a loss.
            let _ = socket.send(&NEXT_NUMBER.fetch_add(1, Ordering::Relaxed).to_be_bytes());
            sent += 1;
            give_up = now + ECHO_TIMEOUT;
            continue;
        }
        let until = if sending { next } else { give_up };
        let wait =
            until.saturating_duration_since(now).clamp(Duration::from_millis(1), Duration::from_millis(50));
        socket.set_read_timeout(Some(wait))?;
        let mut buffer = [0; 16];
        if let Ok(4) = socket.recv(&mut buffer)
            && seen.insert(u32::from_be_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]))
        {
            received += 1;
        }
    }
}
