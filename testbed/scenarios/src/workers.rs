//! Nodes with different numbers of packet workers, and the relay between them.

use crate::prelude::*;
use crate::steering::set_next_hops;

scenarios! {
    /// nodes with 1, 4 and 3 workers: each drain is lossless, and a download survives a crash
    "workers::announce" => |env| moves(env, "announce"),
    /// the same with a shared MAC address
    "workers::shared_mac" => |env| moves(env, "shared-mac"),
    /// relayed packets are not fragmented, and pass a firewall that admits one source port
    "workers::relay" => relay,
    /// packets that the kernel drops before a worker reads them are counted
    "workers::tun_overflow" => tun_overflow,
}

const WORKERS: &[usize] = &[1, 4, 3];
const JOB_BYTES: u64 = 4 * MIB;
const TIMEOUT: Duration = Duration::from_secs(30);
const ALIVE_REPLIES: usize = 100;

fn job() -> Job {
    Job::new(server(false), JOB_BYTES, 3)
}

fn moves(env: &TestEnv, steering: &'static str) -> Result {
    let spec = ClusterSpec { steering, workers: WORKERS, ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let mut check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probe = fixture.probe(Duration::from_millis(2))?;
    let losses = LossCheck::start(&fixture.cluster)?;
    for edge in fixture.cluster.edges() {
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        fixture.cluster.drain(edge)?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        fixture.cluster.undrain(edge)?;
        fixture.cluster.wait_balanced()?;
    }
    losses.finish(env, &fixture.cluster, vec![probe])?;
    for (edge, workers) in fixture.cluster.edges().zip(WORKERS) {
        let metrics = fixture.cluster.node(edge).metrics()?;
        let running = metrics.lines().filter(|line| line.starts_with("pontoon_worker_bytes_total{")).count();
        ensure!(running == *workers, "{edge} reports {running} workers instead of {workers}");
    }

    let download = http::download_in_background(&fixture.cluster.client, job())?;
    fixture.cluster.kill(fixture.owner()?)?;
    http::finish(download)?;
    fixture.cluster.wait_settled()?;
    check.sample(&fixture.cluster);
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn relay(env: &TestEnv) -> Result {
    let spec = ClusterSpec { steering: "external", workers: WORKERS, ..ClusterSpec::relaxed() };
    let fixture = ClusterFixture::without_tunnel(env, spec)?;
    fixture.cluster.block_forwarding()?;
    set_next_hops(&fixture, &fixture.cluster.present())?;
    fixture.client.initiate(ALICE)?;
    let (cluster, owner) = (&fixture.cluster, fixture.owner()?);
    let transfer =
        || http::download(&cluster.client, job()).and_then(|_| http::upload(&cluster.client, job()));
    for entry in cluster.edges().filter(|edge| *edge != owner) {
        set_next_hops(&fixture, &[entry])?;
        let before = cluster.machine(entry).snmp_counter("Ip:", "FragCreates")?;
        transfer()?;
        let fragments = cluster.machine(entry).snmp_counter("Ip:", "FragCreates")? - before;
        ensure!(fragments == 0, "{entry} created {fragments} IP fragments");
        eventually(TIMEOUT, || {
            let relayed = cluster.node(entry).metric("pontoon_esp_relayed_packets_total", "")?;
            ensure!(relayed >= (2 * JOB_BYTES / 1_400) as f64, "{entry} relayed only {relayed} packets");
            Ok(())
        })?;
    }

    // The first release sent everything from the `advertise` port, so an existing firewall may admit only that.
    let rules = "add table inet site; add chain inet site input { type filter hook input priority 0; }; \
                 add rule inet site input udp dport 7400 udp sport != 7400 drop";
    cluster.machine(owner).run("nft", &[rules])?;
    transfer().map(drop)
}

fn tun_overflow(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec { nodes: 1, ..ClusterSpec::relaxed() })?;
    let (inner, edge) = (fixture.inner()?, fixture.owner()?);
    let socket = fixture.cluster.server.within(|| std::net::UdpSocket::bind((SERVER, 0)))??;
    fixture.ping()?;
    let at_start = fixture.cluster.machine(edge).tx_dropped("pontoon0")?;
    fixture.cluster.pause(edge)?;
    wait_eq(TIMEOUT, "the device has dropped packets", true, || {
        (0..1_000).try_for_each(|_| socket.send_to(&[0], (inner, 9)).map(drop))?;
        Ok(fixture.cluster.machine(edge).tx_dropped("pontoon0")? > at_start)
    })?;
    fixture.cluster.resume(edge)?;
    eventually(TIMEOUT, || {
        let dropped = fixture.cluster.machine(edge).tx_dropped("pontoon0")? - at_start;
        let counted = fixture.cluster.node(edge).metric("pontoon_queue_dropped_total", "queue=\"tun\"")?;
        ensure!(counted == dropped as f64, "{counted} of {dropped} drops are counted");
        Ok(())
    })
}
