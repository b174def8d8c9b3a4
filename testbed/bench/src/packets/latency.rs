//! The round trip of a quiet tunnel while another tunnel offers the same worker more than it can carry.
//!
//! The worker must be the only bottleneck. The flood therefore reaches it in aggregates, which are cheap to send, leaves
//! it as single packets, and is counted and discarded by the bridges.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use testbed_net::fixtures::peered::{Peered, PeeredSpec};
use testbed_net::world::{INNER_DEVICE, OUTER_DEVICE, SERVER, echo};
use testbed_support::outcome::Result;

use super::datagrams::Load;
use super::{Bench, LARGE_LEN, WARM_UP};
use crate::affinity::Split;
use crate::ha::DIRECTIONS;
use crate::measure::measure_all;
use crate::table::{Table, quantile, sorted};
use crate::{baseline, nodes};

const FIGURES: [&str; 6] = ["idle p99 ms", "p50 ms", "p99 ms", "lost %", "flood kpackets/s", "gateway CPU %"];
const ECHO_INTERVAL: Duration = Duration::from_millis(1);
/// The remaining echoes count as lost when none has arrived for this long.
const ECHO_TIMEOUT: Duration = Duration::from_secs(1);
/// The flood grows by half until the gateway carries less than this share of it.
const CARRIED_SHARE: f64 = 0.8;

pub(super) fn run(bench: &mut Bench<'_>, program: &str) -> Result {
    let spec = PeeredSpec { workers: Some(1), tunnels: 2, ..PeeredSpec::LONE };
    // In a peer without a fair queue, the echoes would wait behind the flood before they reach the gateway.
    let peered = Peered::connect_to(bench.env, spec, Some(&bench.measured))?;
    let gateway = &peered.gateway;
    gateway.machine(gateway.holder()?).turn_offloads_off(&[OUTER_DEVICE, INNER_DEVICE])?;
    gateway.fabric.add_rule("iifname { in-edge-1, out-edge-1 } meta length > 1000 counter drop")?;
    let pids = nodes::pids(gateway)?;
    let _split = Split::new(&pids, &nodes::pids(&peered.peer)?)?;
    let count = bench.time.div_duration_f64(ECHO_INTERVAL) as usize;
    let idle = round_trips(&peered, count)?;
    for (direction, download) in bench.options.select(&DIRECTIONS) {
        let mut load = Load { len: LARGE_LEN, per_second: 100_000, burst: 44 };
        let carried_during = |wait: &mut dyn FnMut() -> Result| -> Result<(f64, f64)> {
            let before = gateway.fabric.matched_frames()?;
            let usage = measure_all(&pids, || wait().and_then(|()| gateway.fabric.matched_frames()))?;
            Ok(((usage.bytes - before) as f64 / usage.wall_s, 100.0 * usage.threads_cpu_s / usage.wall_s))
        };
        let warm_up = &mut || {
            std::thread::sleep(WARM_UP);
            Ok(())
        };
        let _flood = loop {
            let flood = load.start(peered.host(), &gateway.server, &[Peered::source(2)], download)?;
            if carried_during(warm_up)?.0 < CARRIED_SHARE * f64::from(load.per_second) {
                break flood;
            }
            load.per_second += load.per_second / 2;
        };
        let mut loaded = Vec::new();
        let (carried, busy) =
            carried_during(&mut || round_trips(&peered, count).map(|times| loaded = times))?;
        let lost = 100.0 * (count - loaded.len()) as f64 / count as f64;
        let at = |times: &[f64], share| quantile(times, share).unwrap_or(f64::NAN);
        let values = [at(&idle, 0.99), at(&loaded, 0.5), at(&loaded, 0.99), lost, carried / 1e3, busy];
        bench.record([program, "latency", "1400", direction], FIGURES, values);
    }
    Ok(())
}

/// Sends `count` echo requests through the first tunnel. Returns the sorted round-trip times in milliseconds.
fn round_trips(peered: &Peered, count: usize) -> Result<Vec<f64>> {
    let socket = peered.host().within(|| UdpSocket::bind((Peered::source(1), 0)))??;
    socket.connect((SERVER, echo::PORT))?;
    socket.set_read_timeout(Some(ECHO_TIMEOUT))?;
    let start = Instant::now();
    let now_ms = || start.elapsed().as_secs_f64() * 1e3;
    let (mut times, mut sent_at) = (Vec::new(), [0; 8]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..count {
                // A failed send counts as a loss.
                let _ = socket.send(&now_ms().to_ne_bytes());
                std::thread::sleep(ECHO_INTERVAL);
            }
        });
        while times.len() < count && socket.recv(&mut sent_at).is_ok() {
            times.push(now_ms() - f64::from_ne_bytes(sent_at));
        }
    });
    Ok(sorted(&times))
}

pub(super) fn table(bench: &Bench<'_>) -> Table {
    let columns = [&["flood, figure"][..], &baseline::COLUMNS].concat();
    let mut table = Table::new("round trips of a quiet tunnel beside a flood on the same worker", &columns)
        .note("flood: the part that the gateway carries; its CPU time shows whether it was the bottleneck");
    for (direction, _) in bench.options.select(&DIRECTIONS) {
        for figure in FIGURES {
            let mut row = vec![format!("{direction}, {figure}").as_str().into()];
            row.extend(baseline::cells(&bench.samples, &["latency", "1400", direction, figure]));
            table.row(row);
        }
    }
    table
}
