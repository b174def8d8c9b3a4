//! Replays, after a takeover, all packets captured before it. The number accepted must be within the bound of `replay =
//! "bounded"`, or zero with `"strict"`.
//!
//! The client is muted when the old owner stops, so the new owner can learn the replay window only from the replay
//! checkpoints (or the claimed window edge).

use std::net::SocketAddr;

use socket2::{Domain, Protocol, Socket, Type};
use testbed_checkers::pcap;

use crate::prelude::*;

scenarios! {
    /// a replay after a crash stays within the bound
    "replay::bounded" => |env| replay(env, 3, "bounded", Fault::Killed, BOUND_PACKETS),
    /// no replayed packet is accepted after a crash
    "replay::strict" => |env| replay(env, 3, "strict", Fault::Killed, 0),
    /// no replayed packet is accepted after a planned move
    "replay::drained" => |env| replay(env, 3, "bounded", Fault::Drained, 0),
    /// a replay after a crash, with five nodes
    "replay::five_nodes" => |env| replay(env, 5, "bounded", Fault::Killed, BOUND_PACKETS),
}

/// Probe interval before the crash.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// The bound as a time. Replay checkpoints are sent every few milliseconds, somewhat later on a busy machine.
const BOUND: Duration = Duration::from_millis(100);
const BOUND_PACKETS: u64 = (BOUND.as_millis() / PROBE_INTERVAL.as_millis()) as u64;

fn replay(env: &TestEnv, nodes: usize, mode: &'static str, fault: Fault, bound: u64) -> Result {
    let shape = ClusterSpec { nodes, ..ClusterSpec::relaxed() };
    let gateway = Gateway { replay: mode, ..Gateway::default() };
    let mut fixture = ClusterFixture::loaded(env, shape, &gateway, &Settings::default())?;
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    let before = fixture.client.only_sa(ALICE)?;
    let mark = fixture.client.log_length();
    let check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    let recording = fixture.cluster.fabric.capture(&fixture.cluster.path("replayed.pcap"), SnapLen::Whole)?;
    let owner = fixture.owner()?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), 600, TIMEOUT)?;
    fixture.cluster.fabric.add_rule(&format!("iifname {} drop", Port::new(Net::Outside, "client")))?;
    fault.inject(&mut fixture.cluster, owner)?;
    drop(probe);
    fixture.cluster.wait_settled()?;
    let file = recording.stop()?;
    fixture.cluster.fabric.heal()?;

    let packets = esp_of_client(&fixture, &file)?;
    let sent = packets.len();
    replay_all(&fixture, packets)?;
    fault.repair(&mut fixture.cluster, owner)?;
    fixture.cluster.wait_ready()?;
    fixture.ping()?;

    // In strict mode, fresh packets are rejected as possible replays, which triggers one rekey of the Child SA only.
    let after = fixture.client.only_sa(ALICE)?;
    ensure!((&before.spi_i, &before.spi_r) == (&after.spi_i, &after.spi_r), "the IKE SA changed");
    let rekeys = fixture.client.log_since(mark).matches("parsed CREATE_CHILD_SA request").count();
    ensure!(rekeys == usize::from(mode == "strict"), "{rekeys} Child SA rekeys");
    let allowed = Allowed { new_sas: mode == "strict", ..Allowed::default() };
    let seen = check.finish(env, &fixture, allowed)?;
    let once = seen.deliveries(&fixture)?;
    env.note(format_args!("{mode}: {} of {sent} replayed packets were accepted", once.duplicates()));
    ensure!(sent > 500, "only {sent} packets to replay");
    once.finish(bound).must_hold("I7")
}

/// Returns the client's ESP packets from a capture, unmodified.
pub fn esp_of_client(fixture: &ClusterFixture, file: &Path) -> Result<Vec<Vec<u8>>> {
    Ok(sent_by_client(fixture, file)?.into_iter().filter(|packet| is_esp(packet)).collect())
}

/// Returns whether a packet of `sent_by_client` lacks the non-ESP marker.
pub fn is_esp(packet: &[u8]) -> bool {
    packet[28..32] != [0; 4]
}

/// Returns the client's IKE and ESP packets to port 4500 from a capture.
pub fn sent_by_client(fixture: &ClusterFixture, file: &Path) -> Result<Vec<Vec<u8>>> {
    let ports = fixture.cluster.fabric.ports()?;
    let client = Port::new(Net::Outside, "client");
    let mut packets = Vec::new();
    pcap::for_each_frame(file, |frame| {
        // UDP to port 4500 that is longer than a keepalive.
        let is_wanted =
            frame.ip.len() >= 32 && frame.ip[9] == 17 && frame.ip[22..24] == 4500u16.to_be_bytes();
        if is_wanted && ports.get(&frame.via) == Some(&client) {
            packets.push(frame.ip.to_vec());
        }
        Ok(())
    })?;
    Ok(packets)
}

/// Replays the client's packets and waits until the nodes have processed them, so that the test cannot pass because the
/// packets never arrived.
pub fn replay_all(fixture: &ClusterFixture, packets: Vec<Vec<u8>>) -> Result {
    let (before, count) = (fixture.cluster.esp_processed()?, packets.len() as u64);
    fixture.cluster.client.within(move || resend(&packets))??;
    eventually(TIMEOUT, || {
        let processed = fixture.cluster.esp_processed()? - before;
        ensure!(processed >= count, "{processed} of {count} replayed packets were processed");
        Ok(())
    })
}

/// Sends complete IPv4 packets that carry UDP to the gateway, from the calling thread's namespace.
pub fn resend(packets: &[Vec<u8>]) -> Result {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255))).context("raw socket")?;
    let to = SocketAddr::from((SERVICE, 0)).into();
    for packet in packets {
        let mut packet = packet.clone();
        // With checksum offload, packets captured on egress have no valid checksum yet. Zero means no checksum.
        packet[UDP_CHECKSUM].fill(0);
        socket.send_to(&packet, &to).context("resend a packet")?;
        // Pace the packets so that no queue overflows.
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(())
}

/// Position of the UDP checksum in an IPv4 packet without options.
const UDP_CHECKSUM: std::ops::Range<usize> = 26..28;
const TIMEOUT: Duration = Duration::from_secs(5);
