//! The node is killed during a download and restarted on its data. The same SAs must continue.
//!
//! The client makes no handshake and no rekey, the file arrives intact, and no sequence number or IV repeats on the
//! wire, although the crash lost the current counters.

pub(crate) mod disk_full;

use std::collections::HashSet;

use testbed_net::world::NODE;
use testbed_net::world::pontoon::METRICS;

use crate::prelude::*;
use crate::wire::check_capture;

scenarios! {
    /// kill -9 during a download, immediate restart
    "restart::kill" => |env| crash(env, &[1_000]),
    /// kill -9 four times, each 300 ms after the start
    "restart::kill_quickly" => |env| crash(env, &[1_000, 300, 300, 300]),
    /// an outage outlasts the Child SA's lifetime: the client gets a new one
    "restart::expired_child" => expired_child,
    /// another process has one of the node's ports: each start names it, and blames nothing else
    "restart::port_in_use" => port_in_use,
}

const BYTES: u64 = 256 * MIB;

/// The actors already run when the port is bound, so their end races with the error.
fn port_in_use(env: &TestEnv) -> Result {
    const STARTS: usize = 20;
    let mut connected = Connected::new(env)?;
    connected.node.stop()?;
    let mark = connected.node.log().len();
    let listener = connected.world.gateway.within(|| std::net::TcpListener::bind(METRICS))??;
    for _ in 0..STARTS {
        connected.node.restart()?;
        connected.node.wait_exit(Duration::from_secs(30))?;
    }
    let log = connected.node.log().split_off(mark);
    let reasons = log.matches(&format!("{METRICS} is in use")).count();
    ensure!(reasons == STARTS, "{reasons} of {STARTS} starts name the port:\n{log}");
    for unwanted in ["critical actor", "clean-up is incomplete", "diagnose will not"] {
        ensure!(!log.contains(unwanted), "the node logged \"{unwanted}\":\n{log}");
    }
    drop(listener);

    let socket = connected.world.gateway.within(|| std::net::UdpSocket::bind((NODE, 7400)))??;
    connected.node.restart()?;
    connected.node.wait_exit(Duration::from_secs(30))?;
    expect_text(&exec::tail(&connected.node.log(), 5), &[&format!("udp port {NODE}:7400 is in use")])?;
    drop(socket);
    connected.node.restart_and_wait()?;
    connected.ping()
}

/// Kills and restarts the node after each of the given uptimes.
fn crash(env: &TestEnv, uptimes_ms: &[u64]) -> Result {
    let mut connected = Connected::new(env)?;
    connected.world.turn_offloads_off()?;
    let capture = connected.world.capture_outside()?;
    connected.ping()?;
    let before = connected.client.only_sa(ALICE)?;
    let epochs_before = epochs(&connected)?;
    let mark = connected.client.log_length();

    let job = Job::new(server(false), BYTES, 5);
    let download = http::download_in_background(&connected.world.client, job)?;
    for &ms in uptimes_ms {
        std::thread::sleep(Duration::from_millis(ms));
        ensure!(!download.is_finished(), "the download ended before the crash");
        connected.node.kill()?;
        connected.node.restart()?;
    }
    let restarted = Instant::now();
    connected.node.wait_ready_again()?;
    let ready = restarted.elapsed();
    let transfer = http::finish(download)?;
    env.note(format_args!(
        "{} crashes: longest outage {:.0} ms, ready {:.0} ms after the last start, {:.0} Mbit/s overall",
        uptimes_ms.len(),
        transfer.longest_silence.as_secs_f64() * 1e3,
        ready.as_secs_f64() * 1e3,
        transfer.megabits_per_second()
    ));
    connected.ping()?;

    expect_same_sas(&connected.client, &before)?;
    let log = connected.client.log_since(mark);
    for unwanted in ["initiating IKE_SA", "CREATE_CHILD_SA", "rekey"] {
        ensure!(!log.contains(unwanted), "the client logged \"{unwanted}\"");
    }
    let epochs_after = epochs(&connected)?;
    ensure!(
        epochs_before.is_disjoint(&epochs_after),
        "an epoch survived the crash: {epochs_before:?} {epochs_after:?}"
    );
    // Both kinds of rekey must still work, with the message IDs recovered from the log.
    connected.client.rekey_child(ALICE)?;
    connected.ping()?;
    connected.client.rekey_ike(ALICE)?;
    connected.ping()?;
    eventually(Duration::from_secs(5), || crate::rekey::wait_single_sa_pair(&connected))?;
    let file = capture.stop()?;
    check_capture(env, &connected, &file, &[])
}

fn expired_child(env: &TestEnv) -> Result {
    let mut connected = Connected::new(env)?;
    connected.node.apply(&Gateway::default().toml().replace("\nreplay", "\nrekey.after = \"1m\"\nreplay"))?;
    let before = connected.client.only_sa(ALICE)?;
    connected.node.kill()?;
    std::thread::sleep(Duration::from_secs(73));
    connected.node.restart_and_wait()?;
    connected.client.wait_child_replaced(&before, Duration::from_secs(30))?;
    connected.ping()
}

/// Returns the segment and epoch of every SA.
fn epochs(connected: &Connected) -> Result<HashSet<(u64, u64)>> {
    let sas = connected.node.sas()?;
    let pairs = sas.iter().map(|sa| (sa["segment"].as_u64().unwrap_or(0), sa["epoch"].as_u64().unwrap_or(0)));
    Ok(pairs.collect())
}
