//! 10,000 spoofed IKE_SA_INIT requests per second for ten seconds. An established tunnel keeps its throughput, memory
//! stays bounded, the Raft log does not grow, and a legitimate client can still connect.

use crate::prelude::*;

scenarios! {
    /// 10,000 spoofed IKE_SA_INIT a second for ten seconds
    "load::init_flood" => flood,
}

fn flood(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    connected.client.load(&Connection::client("bob"))?;
    let job = |bytes| Job::new(server(false), bytes, 7);
    let quiet = http::download(&connected.world.client, job(32 * MIB))?;
    // About three seconds at the baseline rate, so that the download ends well within the flood.
    let bytes = (quiet.megabits_per_second() * 3.0 / 8.0) as u64 * MIB;
    let (memory, applied) = (connected.node.resident_kib()?, applied(&connected)?);

    let flood = Flood { to: SERVICE, from: [203, 0], per_second: 10_000, duration: Duration::from_secs(10) };
    let flooding = connected.world.client.spawn(move || flood.run())?;
    std::thread::sleep(Duration::from_millis(500));
    let under_flood = http::download(&connected.world.client, job(bytes))?;
    let log_under_flood = self::applied(&connected)?;
    connected.client.initiate("bob")?;
    ensure!(!flooding.is_finished(), "the flood ended before the legitimate client connected");
    let sent = flooding.join().map_err(|_| "the flood panicked")???;
    let memory_now = connected.node.resident_kib()?;
    // Measure the baseline twice, because other load on the host may distort one measurement.
    let again = http::download(&connected.world.client, job(32 * MIB))?;
    let quiet = quiet.megabits_per_second().min(again.megabits_per_second());
    env.note(format_args!(
        "{sent} requests; download {:.0} -> {:.0} Mbit/s on this machine's shared cores; memory {memory} -> {memory_now} KiB",
        quiet,
        under_flood.megabits_per_second()
    ));
    ensure!(sent >= 90_000, "only {sent} requests were sent");
    // The flood, the gateway, the client and the server share the cores, so the measured slowdown is an upper bound.
    let kept = under_flood.megabits_per_second() / quiet;
    ensure!(kept > 0.5, "the tunnel kept {:.0} % of its throughput", kept * 100.0);
    ensure!(memory_now < memory + 64 * 1024, "memory grew from {memory} to {memory_now} KiB");
    // The download commits sequence number blocks; nothing else may be written.
    let grew = log_under_flood - applied;
    ensure!(grew < 100, "the log grew by {grew} entries under the flood");
    connected.ping()?;
    connected.client.terminate(ALICE)
}

fn applied(connected: &Connected) -> Result<u64> {
    Ok(connected.node.json(&["status"])?["nodes"][0]["applied"].as_u64().unwrap_or(0))
}
