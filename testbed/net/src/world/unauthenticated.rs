//! Sends unauthenticated traffic to a test cluster, for I11.
//!
//! | traffic | why the gateway might write to the log |
//! |---|---|
//! | IKE_SA_INIT, from any address | a new IKE SA |
//! | IKE_AUTH with a wrong secret | a known client reconnects |
//! | requests on existing IKE SAs, and ESP on their Child SAs, from another port | a peer has moved |

use std::net::UdpSocket;
use std::time::Duration;

use crypto::rng::{Rng as _, SeededRng};
use ipsec::spec::{NON_ESP_MARKER, PORT_NAT_T};
use serde_json::Value;
use testbed_checkers::i11_unauthenticated::Burst;
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::cluster::Cluster;
use super::flood::Flood;
use super::test_client::{SendFaults, TestClient};
use super::{CLIENT, SERVICE};

const FLOOD: Flood =
    Flood { to: SERVICE, from: [203, 0], per_second: 2_000, duration: Duration::from_millis(300) };
const GUESSES: u32 = 4;
/// Forged packets of each kind, per SA.
const FORGED: u32 = 20;
/// Time after which any resulting entries are in the log.
const SETTLE_DELAY: Duration = Duration::from_millis(300);

/// The fields of an IKE SA that a passive observer can see.
struct ObservedSa {
    ike: (u64, u64),
    message_id: u32,
    children: Vec<u32>,
}

/// Waits for an idle cluster, then sends unauthenticated traffic. Nothing else may use the cluster meanwhile.
pub fn send_burst(cluster: &Cluster) -> Result<Burst> {
    cluster.wait_rebalanced()?;
    let observed: Vec<ObservedSa> = cluster.any()?.sas()?.iter().map(observed_sa).collect::<Result<_>>()?;
    let before = applied(cluster)?;
    let packets = cluster
        .client
        .within(move || -> Result<u64> { Ok(FLOOD.run()? + try_wrong_secrets()? + forge(&observed)?) })??;
    std::thread::sleep(SETTLE_DELAY);
    Ok(Burst { packets, before, after: applied(cluster)? })
}

fn applied(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.digests()?.first().context("no node is left")?.1)
}

/// Authenticates with a known identity and wrong secrets. Returns the number of packets sent.
fn try_wrong_secrets() -> Result<u64> {
    let mut packets = 0;
    for number in 0..GUESSES {
        let rng = SeededRng::new(number.into());
        let mut client =
            TestClient::connect("client0", &format!("secret {number}"), SendFaults::default(), rng)?;
        client.run_until(Duration::from_secs(2), |client| client.client().ended().is_some())?;
        ensure!(!client.client().is_up(), "a client with a wrong secret was admitted");
        packets += client.counters().sent;
    }
    Ok(packets)
}

fn forge(observed: &[ObservedSa]) -> Result<u64> {
    let socket = UdpSocket::bind((CLIENT, 0)).context("bind the socket for forged packets")?;
    let (mut random, mut packets) = (SeededRng::new(11), 0);
    for ObservedSa { ike, message_id, children } in observed {
        for number in 0..FORGED {
            let request = [&NON_ESP_MARKER[..], &request(*ike, *message_id, &mut random)].concat();
            let esp = children.iter().map(|spi| esp(*spi, number, &mut random));
            for datagram in esp.chain([request]).collect::<Vec<_>>() {
                socket.send_to(&datagram, (SERVICE, PORT_NAT_T)).context("send a forged packet")?;
                packets += 1;
            }
        }
    }
    Ok(packets)
}

/// Builds an INFORMATIONAL request (RFC 7296, 3.1 and 3.14) with a valid header and a random body.
fn request((spi_i, spi_r): (u64, u64), message_id: u32, random: &mut SeededRng) -> Vec<u8> {
    const INSIDE: usize = 60;
    let mut message = [spi_i.to_be_bytes(), spi_r.to_be_bytes()].concat();
    message.extend([46, 0x20, 37, 0x08]);
    message.extend(message_id.to_be_bytes());
    message.extend((28 + 4 + INSIDE as u32).to_be_bytes());
    message.extend([0, 0]);
    message.extend((4 + INSIDE as u16).to_be_bytes());
    message.extend(random.vec(INSIDE));
    message
}

/// Builds an ESP packet far ahead of the client's sequence numbers. If accepted unverified, it would move the replay
/// window.
fn esp(spi: u32, number: u32, random: &mut SeededRng) -> Vec<u8> {
    let mut packet = [spi.to_be_bytes(), (1 << 31 | number).to_be_bytes()].concat();
    packet.extend(random.vec(64));
    packet
}

fn observed_sa(sa: &Value) -> Result<ObservedSa> {
    let hex = |value: &Value| {
        let text = value.as_str().unwrap_or_default();
        u64::from_str_radix(text, 16).context(format!("SPI {value}"))
    };
    let children = sa["children"].as_array().context("children")?;
    Ok(ObservedSa {
        ike: (hex(&sa["spi_i"])?, hex(&sa["spi_r"])?),
        message_id: sa["message_ids"]["theirs"].as_u64().context("message IDs")? as u32,
        children: children.iter().map(|child| Ok(hex(&child["spi_in"])? as u32)).collect::<Result<_>>()?,
    })
}
