//! Who knows no secret and tries all the same, for I11.
//!
//! | what strangers send | why it might be written down |
//! |---|---|
//! | IKE_SA_INIT, from anywhere | an IKE SA begins |
//! | IKE_AUTH with a wrong secret | a known client comes back |
//! | requests on IKE SAs that are there, and ESP on their children, from another port | a peer has moved |

use std::net::UdpSocket;
use std::time::Duration;

use crypto::rng::{Rng as _, SeededRng};
use ipsec::spec::{NON_ESP_MARKER, PORT_NAT_T};
use serde_json::Value;

use super::cluster::Cluster;
use super::flood::Flood;
use super::test_client::{Guest, Manners};
use super::{CLIENT, SERVICE};
use crate::checkers::i11_unauthenticated::Visit;
use crate::ensure;
use crate::support::outcome::{Context, Result};

const FLOOD: Flood =
    Flood { to: SERVICE, from: [203, 0], per_second: 2_000, lasting: Duration::from_millis(300) };
const GUESSES: u32 = 4;
/// Of each kind, on each SA.
const FORGED: u32 = 20;
/// What they have brought about is in the log by then.
const AFTERWARDS: Duration = Duration::from_millis(300);

/// What somebody who listens knows of an IKE SA.
struct Known {
    ike: (u64, u64),
    message_id: u32,
    children: Vec<u32>,
}

/// Strangers come to a cluster when it is at rest, and go. Nobody else may want anything of it meanwhile.
pub fn visit(cluster: &Cluster) -> Result<Visit> {
    cluster.wait_balanced()?;
    cluster.wait_still()?;
    let known: Vec<Known> = cluster.any()?.sas()?.iter().map(known).collect::<Result<_>>()?;
    let before = applied(cluster)?;
    let packets =
        cluster.client.within(move || -> Result<u64> { Ok(FLOOD.run()? + guess()? + forge(&known)?) })??;
    std::thread::sleep(AFTERWARDS);
    Ok(Visit { packets, before, after: applied(cluster)? })
}

fn applied(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.digests()?.first().context("no node is left")?.1)
}

/// A client that is known, with another secret.
fn guess() -> Result<u64> {
    let mut packets = 0;
    for number in 0..GUESSES {
        let dice = SeededRng::new(number.into());
        let mut guest = Guest::begin("client0", &format!("secret {number}"), Manners::default(), dice)?;
        guest.until(Duration::from_secs(2), |guest| guest.client().ended().is_some())?;
        ensure!(!guest.client().is_up(), "a stranger is let in");
        packets += guest.tally().sent;
    }
    Ok(packets)
}

fn forge(known: &[Known]) -> Result<u64> {
    let socket = UdpSocket::bind((CLIENT, 0)).context("a stranger's socket")?;
    let (mut random, mut packets) = (SeededRng::new(11), 0);
    for Known { ike, message_id, children } in known {
        for number in 0..FORGED {
            let request = [&NON_ESP_MARKER[..], &request(*ike, *message_id, &mut random)].concat();
            let esp = children.iter().map(|spi| esp(*spi, number, &mut random));
            for datagram in esp.chain([request]).collect::<Vec<_>>() {
                socket.send_to(&datagram, (SERVICE, PORT_NAT_T)).context("a stranger's packet")?;
                packets += 1;
            }
        }
    }
    Ok(packets)
}

/// An INFORMATIONAL request (RFC 7296, 3.1 and 3.14). All but the header is a guess.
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

/// A packet far ahead of the client's own: accepted unseen, it would move the window.
fn esp(spi: u32, number: u32, random: &mut SeededRng) -> Vec<u8> {
    let mut packet = [spi.to_be_bytes(), (1 << 31 | number).to_be_bytes()].concat();
    packet.extend(random.vec(64));
    packet
}

fn known(sa: &Value) -> Result<Known> {
    let hex = |value: &Value| {
        let text = value.as_str().unwrap_or_default();
        u64::from_str_radix(text, 16).context(format!("SPI {value}"))
    };
    let children = sa["children"].as_array().context("children")?;
    Ok(Known {
        ike: (hex(&sa["spi_i"])?, hex(&sa["spi_r"])?),
        message_id: sa["message_ids"]["theirs"].as_u64().context("message IDs")? as u32,
        children: children.iter().map(|child| Ok(hex(&child["spi_in"])? as u32)).collect::<Result<_>>()?,
    })
}
