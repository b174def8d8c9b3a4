//! IKE SA and Child SA rekeys by both sides under traffic, and 200 rekeys in a row.
//!
//! A rekey may lose only the packets in flight on the old SA when its delete arrives. Afterwards one SA pair remains.

pub(crate) mod groups;

use crate::prelude::*;

scenarios! {
    /// Child SA rekeys by the client and the gateway, under traffic
    "rekey::child" => |env| under_traffic(env, rekey_child_by_client, rekey_child_by_gateway),
    /// IKE SA rekeys by the client and the gateway, under traffic
    "rekey::ike" => ike,
    /// 200 rekeys leave no residue in SAs, memory or log
    "rekey::two_hundred" => two_hundred,
}

/// Probe interval. `IN_FLIGHT` datagrams may be lost per rekey.
const INTERVAL: Duration = Duration::from_millis(10);
const IN_FLIGHT: u64 = 2;

fn ike(env: &TestEnv) -> Result {
    under_traffic(env, |connected| connected.client.rekey_ike(ALICE), rekey_ike_by_gateway)
}

fn under_traffic(
    env: &TestEnv,
    by_client: fn(&Connected) -> Result,
    by_gateway: fn(&Connected) -> Result,
) -> Result {
    let connected = Connected::new(env)?;
    connected.ping()?;
    for (initiator, rekey) in [("the client", by_client), ("the gateway", by_gateway)] {
        let stream = EchoProbe::start(&connected.world.client, [0; 4].into(), INTERVAL)?;
        std::thread::sleep(Duration::from_millis(300));
        for _ in 0..3 {
            rekey(&connected).context(format!("rekey by {initiator}"))?;
            std::thread::sleep(Duration::from_millis(200));
        }
        let echoed = stream.count();
        drop(stream);
        env.note(format_args!(
            "three rekeys by {initiator}: {} of {} packets lost",
            echoed.lost, echoed.sent
        ));
        ensure!(echoed.lost <= 3 * IN_FLIGHT, "{} of {} packets lost", echoed.lost, echoed.sent);
        transfer_both_ways(&connected.world.client, server(false), MIB)?;
        wait_single_sa_pair(&connected)?;
    }
    Ok(())
}

fn two_hundred(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    // Warm up allocators and caches.
    rekey_in_turn(&connected, 20)?;
    let (memory, disk) = (connected.node.resident_kib()?, disk_kib(&connected)?);
    rekey_in_turn(&connected, 200)?;
    connected.ping()?;
    wait_single_sa_pair(&connected)?;
    let (memory_now, disk_now) = (connected.node.resident_kib()?, disk_kib(&connected)?);
    env.note(format_args!("memory {memory} -> {memory_now} KiB, data {disk} -> {disk_now} KiB"));
    ensure!(memory_now < memory + 16 * 1024, "memory grew from {memory} to {memory_now} KiB");
    ensure!(disk_now < disk + 16 * 1024, "the data directory grew from {disk} to {disk_now} KiB");
    Ok(())
}

fn rekey_in_turn(connected: &Connected, count: u32) -> Result {
    for number in 0..count {
        let result = match number % 4 {
            0 => rekey_child_by_client(connected),
            1 => rekey_child_by_gateway(connected),
            2 => connected.client.rekey_ike(ALICE),
            _ => rekey_ike_by_gateway(connected),
        };
        result.context(format!("rekey number {number}"))?;
    }
    Ok(())
}

fn rekey_child_by_client(connected: &Connected) -> Result {
    connected.client.rekey_child(ALICE)
}

pub(crate) fn rekey_child_by_gateway(connected: &Connected) -> Result {
    let old = connected.client.only_sa(ALICE)?;
    // The client's outbound SPI is our inbound one.
    connected.node.cli_ok(&["rekey", &format!("{:0>8}", old.child()?.spi_out)])?;
    connected.client.wait_child_replaced(&old, Duration::from_secs(10))
}

fn rekey_ike_by_gateway(connected: &Connected) -> Result {
    let old = connected.client.only_sa(ALICE)?;
    connected.node.cli_ok(&["rekey", &old.spi_r])?;
    connected.client.wait_ike_replaced(&old, Duration::from_secs(10))
}

/// Waits until both sides have the same single IKE SA with one Child SA.
pub fn wait_single_sa_pair(connected: &Connected) -> Result {
    eventually(Duration::from_secs(5), || {
        let theirs = connected.client.only_sa(ALICE)?;
        let ours = connected.node.only_sa()?;
        let children = ours["children"].as_array().context("children")?;
        ensure!(children.len() == 1, "the gateway shows {} child SAs", children.len());
        let (spi, wanted) = (children[0]["spi_out"].as_str().unwrap_or(""), &theirs.child()?.spi_in);
        ensure!(
            spi.trim_start_matches('0') == wanted.trim_start_matches('0'),
            "the gateway has SPI {spi}, the client {wanted}"
        );
        Ok(())
    })
}

fn disk_kib(connected: &Connected) -> Result<u64> {
    let folder = connected.node.data_dir();
    let text = testbed_support::exec::run(std::process::Command::new("du").arg("-sk").arg(folder))?;
    text.split_whitespace().next().and_then(|kib| kib.parse().ok()).context(text.clone())
}
