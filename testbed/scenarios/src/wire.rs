//! tshark decodes the gateway's packets and verifies every ICV; the checkers verify I1, I2, I3 and I8.
//!
//! The keys come from the client's log, so the gateway need not export them. tshark and the checkers must also detect a
//! fault injected into the capture that they just passed.

use std::net::UdpSocket;

use testbed_checkers::i2_within_blocks::{self, Grant};
use testbed_checkers::{i1_no_repeats, i3_same_bytes, i8_closed, pcap};
use testbed_net::fixtures::{SLACK_US, inner_networks, networks};
use testbed_net::world::{account, echo};
use testbed_net::{keys, tshark};

use crate::prelude::*;

scenarios! {
    /// tshark and the checkers on AES-GCM, with injected faults
    "wire::tshark_gcm" => |env| check_suite(env, "aes256gcm16-prfsha384-ecp384", "aes256gcm16", "aes128gcm16"),
    /// tshark and the checkers on AES-CBC with HMAC
    "wire::tshark_cbc" => cbc,
    /// tshark and the checkers on the Windows defaults: SHA-1 and modp1024
    "wire::tshark_legacy" => legacy,
    /// a response retransmitted after a crash is byte-identical
    "wire::same_bytes" => identical_response,
    /// nothing leaves in clear: no SA, a crash, a stop
    "wire::no_cleartext" => fails_closed,
}

fn cbc(env: &TestEnv) -> Result {
    check_suite(env, "aes256-sha384-prfsha512-modp2048", "aes256-sha384", "aes128-sha256")
}

//= test IN-2
fn legacy(env: &TestEnv) -> Result {
    let profiles = || vec!["modern".to_owned(), "legacy".to_owned()];
    let gateway = Gateway { ike: profiles(), esp: profiles(), ..Gateway::default() };
    check_suite_with(env, &gateway, "aes256-sha1-prfsha1-modp1024", "aes256-sha1", "aes256-sha1")
}

fn check_suite(env: &TestEnv, ike: &str, ike_suite: &str, esp: &str) -> Result {
    let gateway = Gateway::with_suites(ike, esp);
    check_suite_with(env, &gateway, ike, ike_suite, esp)
}

fn check_suite_with(env: &TestEnv, gateway: &Gateway, ike: &str, ike_suite: &str, esp: &str) -> Result {
    let settings = Settings { log_keys: true, ..Settings::default() };
    let connected = Connected::loaded(env, gateway, &settings, |connection| connection.suites(ike, esp))?;
    connected.world.turn_offloads_off()?;
    let (outside, inside) = (connected.world.capture_outside()?, connected.world.capture_inside()?);
    connected.client.initiate(ALICE)?;
    let first = connected.client.only_sa(ALICE)?;
    transfer_both_ways(&connected.world.client, server(false), 2 * MIB)?;
    connected.client.rekey_child(ALICE)?;
    transfer_both_ways(&connected.world.client, server(true), MIB)?;
    connected.client.rekey_ike(ALICE)?;
    let second = connected.client.only_sa(ALICE)?;
    connected.ping()?;
    let leased = second.inner_addresses()?;
    connected.client.terminate(ALICE)?;
    let (outside, inside) = (outside.stop()?, inside.stop()?);

    check_capture(env, &connected, &outside, &[&first.spi_i])?;
    let inner = pcap::read(&inside)?;
    let (pools, protected) = (networks(&[POOL, POOL6])?, networks(&[NET, NET6])?);
    i8_closed::check_inside(&inner, &pools, &leased, &protected).must_hold("I8 inside")?;

    let spis = [(first.spi_i, first.spi_r), (second.spi_i, second.spi_r)];
    let keys = keys::from_charon(&connected.client.log(), &spis, ike_suite, esp)?;
    verify_with_tshark(env, &outside, &keys)?;
    check_injected_faults(&connected, &outside)
}

/// Checks that tshark accepts every ICV in a capture, and that it detects a flipped bit in IKE and in ESP.
pub fn verify_with_tshark(env: &TestEnv, outside: &Path, keys: &keys::Keys) -> Result {
    let findings = tshark::verify(outside, keys)?;
    findings.ike.must_hold("tshark on IKE")?;
    findings.esp.must_hold("tshark on ESP")?;
    env.note(format_args!(
        "tshark verified {} IKE messages and {} ESP packets",
        findings.ike.checked, findings.esp.checked
    ));
    let bad = env.path("flipped.pcap");
    std::fs::write(&bad, with_flipped_bits(outside)?).context("flipped.pcap")?;
    let findings = tshark::verify(&bad, keys)?;
    ensure!(findings.ike.violations.len() == 1, "tshark missed a flipped IKE bit: {:?}", findings.ike);
    ensure!(findings.esp.violations.len() == 1, "tshark missed a flipped ESP bit: {:?}", findings.esp);
    Ok(())
}

/// Checks that each checker detects a fault injected into the capture that it passed.
fn check_injected_faults(connected: &Connected, outside: &Path) -> Result {
    let gateway_ip = IpAddr::V4(SERVICE);
    let mut packets = pcap::read(outside)?;
    let grants = grants(connected)?;
    let ours = |packet: &pcap::Packet| {
        packet.source == gateway_ip && matches!(packet.payload, pcap::Payload::Esp(_))
    };
    let at = packets.iter().rposition(ours).context("no ESP packet from the gateway")?;
    // Repeat the last packet with the same sequence number and different content.
    let mut again = packets[at].clone();
    if let pcap::Payload::Esp(esp) = &mut again.payload
        && let Some(last) = esp.last_mut()
    {
        *last ^= 1;
    }
    packets.push(again);
    let report = i1_no_repeats::check(&packets);
    ensure!(!report.violations.is_empty(), "I1 missed a repeated sequence number");
    // Give the last packet a sequence number outside all granted blocks.
    if let Some(pcap::Packet { payload: pcap::Payload::Esp(esp), .. }) = packets.last_mut() {
        esp[4..8].copy_from_slice(&0xffff_0000u32.to_be_bytes());
    }
    let report = i2_within_blocks::check(&packets, gateway_ip, &grants, SLACK_US);
    ensure!(
        report.violations.len() == 1,
        "I2 missed a sequence number outside all blocks: {:?}",
        report.violations
    );
    // Repeat a response with different content.
    let reply = packets.iter().rev().find(|packet| {
        packet.source == gateway_ip
            && matches!(&packet.payload, pcap::Payload::Ike(message)
                if pcap::IkeHeader::read(message).is_some_and(|header| header.exchange > pcap::IKE_AUTH))
    });
    let mut reply = reply.context("no response from the gateway")?.clone();
    if let pcap::Payload::Ike(message) = &mut reply.payload
        && let Some(last) = message.last_mut()
    {
        *last ^= 1;
    }
    packets.push(reply);
    let report = i3_same_bytes::check(&packets, gateway_ip, &[], &[], SLACK_US);
    ensure!(report.violations.len() == 1, "I3 missed a changed reply: {:?}", report.violations);
    // A packet in clear.
    let mut clear = packets[at].clone();
    (clear.destination, clear.payload) = (IpAddr::V4([10, 99, 0, 1].into()), pcap::Payload::Other(6));
    let report = i8_closed::check_outside(&[clear], &inner_networks()?);
    ensure!(report.violations.len() == 1, "I8 missed a packet in clear");
    Ok(())
}

/// Checks I1, I2, I3 and I8 on a capture of the outer link. `established` lists the IKE SAs whose IKE_AUTH it contains.
pub fn check_capture(env: &TestEnv, connected: &Connected, file: &Path, established: &[&str]) -> Result {
    let established: Vec<u64> =
        established.iter().map(|spi| u64::from_str_radix(spi, 16).context(spi)).collect::<Result<_>>()?;
    let packets = pcap::read(file)?;
    let gateway_ip = IpAddr::V4(SERVICE);
    let i1 = i1_no_repeats::check(&packets);
    i1.must_hold("I1")?;
    i2_within_blocks::check(&packets, gateway_ip, &grants(connected)?, SLACK_US).must_hold("I2")?;
    i3_same_bytes::check(&packets, gateway_ip, &established, &[], SLACK_US).must_hold("I3")?;
    i8_closed::check_outside(&packets, &inner_networks()?).must_hold("I8")?;
    env.note(format_args!("I1, I2, I3 and I8 hold for {} protected packets", i1.checked));
    Ok(())
}

/// Returns the sequence number blocks that the gateway logged.
fn grants(connected: &Connected) -> Result<Vec<Grant>> {
    let grants = account::grants(&connected.node.log())?;
    ensure!(!grants.is_empty(), "the gateway logged no block");
    Ok(grants)
}

/// Drops the IKE_AUTH response, then kills and restarts the gateway. The client's retransmitted request must get a
/// byte-identical response, which can only come from the Raft log.
fn identical_response(env: &TestEnv) -> Result {
    let mut connected = Connected::without_tunnel(env, &Gateway::default())?;
    let world = &connected.world;
    let nft = |rule: &str| world.client.run("nft", &[rule]).map(drop);
    nft("add table inet loss; add chain inet loss in { type filter hook input priority 0; }; \
         add rule inet loss in udp sport 4500 counter drop")?;
    let capture = world.capture_outside()?;
    std::thread::scope(|scope| -> Result {
        let client = &connected.client;
        let connecting = scope.spawn(|| client.initiate(ALICE));
        let lost = || world.client.counted_packets("table inet loss");
        wait_until!(Duration::from_secs(20), lost()? > 0, "no IKE_AUTH response was sent")?;
        connected.node.kill()?;
        connected.node.restart_and_wait()?;
        world.client.run("nft", &["delete table inet loss"])?;
        connecting.join().map_err(|_| "the client panicked")?
    })?;
    connected.ping()?;
    let established = u64::from_str_radix(&connected.client.only_sa(ALICE)?.spi_i, 16).context("SPI")?;
    let packets = pcap::read(&capture.stop()?)?;
    i1_no_repeats::check(&packets).must_hold("I1")?;
    let report = i3_same_bytes::check(&packets, SERVICE.into(), &[established], &[], SLACK_US);
    report.must_hold("I3")?;
    let replies = packets.iter().filter(|packet| {
        packet.source == IpAddr::V4(SERVICE)
            && matches!(&packet.payload, pcap::Payload::Ike(message)
                if pcap::IkeHeader::read(message).is_some_and(|header| header.exchange == pcap::IKE_AUTH))
    });
    let replies = replies.count();
    env.note(format_args!("{replies} identical IKE_AUTH responses, the first before the crash"));
    ensure!(replies >= 2, "the IKE_AUTH response was sent {replies} times; expected a retransmission");
    Ok(())
}

/// The server routes via the gateway machine's own addresses. Whatever the daemon's state, its packets then reach a
/// kernel whose default route would send them out in clear.
fn fails_closed(env: &TestEnv) -> Result {
    let mut connected = Connected::new(env)?;
    let leased = connected.client.only_sa(ALICE)?.inner_addresses()?;
    connected.world.server.ip(&format!("route add {POOL} via 10.10.0.2"))?;
    connected.world.server.ip(&format!("-6 route add {POOL6} via fd00:10::2"))?;
    connected.world.gateway.ip("-6 route add default dev eth0")?;
    let outside = connected.world.capture_outside()?;
    let probe = |connected: &Connected| -> Result {
        let to = leased.clone();
        connected.world.server.within(move || to.into_iter().try_for_each(send_probes))?
    };
    connected.ping()?;
    probe(&connected)?;
    connected.client.terminate(ALICE)?;
    probe(&connected)?;
    connected.client.initiate(ALICE)?;
    connected.node.kill()?;
    probe(&connected)?;
    connected.node.restart_and_wait()?;
    connected.ping()?;
    connected.node.stop()?;
    probe(&connected)?;
    let packets = pcap::read(&outside.stop()?)?;
    let report = i8_closed::check_outside(&packets, &inner_networks()?);
    report.must_hold("I8")?;
    env.note(format_args!("{} packets on the outer link, none in clear", report.checked));

    // Control: without the persistent routes and the guard, the same packets must leak.
    connected.world.gateway.run("nft", &["flush ruleset"])?;
    connected.world.gateway.ip("route flush type blackhole")?;
    connected.world.gateway.ip("-6 route flush type blackhole")?;
    let outside = Capture::start(&connected.world.gateway, OUTER_DEVICE, &connected.world.path("open.pcap"))?;
    probe(&connected)?;
    let packets = pcap::read(&outside.stop()?)?;
    let report = i8_closed::check_outside(&packets, &inner_networks()?);
    ensure!(!report.violations.is_empty(), "the injected leak was not detected");
    Ok(())
}

/// Sends three probe datagrams that should not be delivered.
pub(super) fn send_probes(address: IpAddr) -> Result {
    let any: IpAddr = if address.is_ipv4() { [0; 4].into() } else { [0u16; 8].into() };
    let socket = UdpSocket::bind((any, 0))?;
    for _ in 0..3 {
        // Ignore errors, which an earlier probe may have caused.
        let _ = socket.send_to(b"knock", (address, echo::PORT));
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Returns the capture with one bit flipped in the last octet of one encrypted IKE message and of one ESP packet.
fn with_flipped_bits(file: &Path) -> Result<Vec<u8>> {
    let mut bytes = std::fs::read(file).context(file.display())?;
    let (mut at, mut ike_done, mut esp_done) = (24, false, false);
    while at + 16 <= bytes.len() && !(ike_done && esp_done) {
        let mut length = [0; 4];
        length.copy_from_slice(&bytes[at + 8..at + 12]);
        let end = at + 16 + u32::from_le_bytes(length) as usize;
        let Some(frame) = bytes.get(at + 16..end) else { break };
        // Ethernet, IPv4 without options, UDP from or to port 4500.
        let nat_t = frame.len() > 60 && frame[12..14] == [8, 0] && frame[23] == 17 && {
            let ports =
                [u16::from_be_bytes([frame[34], frame[35]]), u16::from_be_bytes([frame[36], frame[37]])];
            ports.contains(&4500)
        };
        if nat_t {
            let done = if frame[42..46] == [0; 4] { &mut ike_done } else { &mut esp_done };
            if !std::mem::replace(done, true) {
                bytes[end - 1] ^= 1;
            }
        }
        at = end;
    }
    ensure!(ike_done && esp_done, "the capture holds no IKE or no ESP over UDP");
    Ok(bytes)
}
