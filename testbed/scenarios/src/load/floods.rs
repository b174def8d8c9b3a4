//! Floods that need no credentials (I13).
//!
//! One node gets 10,000 spoofed IKE_SA_INIT requests per second for ten seconds. An established tunnel keeps its
//! throughput, memory stays bounded, the Raft log does not grow, and a legitimate client can still connect.
//!
//! A cluster gets floods against its UDP port, its relay and its slots for joins. No duration is asserted there;
//! `cargo figures floods` measures them.

use testbed_net::world::flood::{Flooder, IDLE_JOINS, Traffic};

use crate::prelude::*;

scenarios! {
    /// 10,000 spoofed IKE_SA_INIT a second for ten seconds
    "load::init_flood" => flood,
    /// three nodes under junk, unknown SPIs and idle join connections
    "load::cluster_floods" => cluster_floods,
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

/// The time allowed for each step under a flood, and the longest duration of a flood.
const TIMEOUT: Duration = Duration::from_secs(30);
const FLOOD_LIMIT: Duration = Duration::from_secs(300);
/// The unproven IKE that a node relays at once and in each second, in bytes.
const RELAY_BURST: f64 = 1e6;
const RELAY_RATE: f64 = 0.5e6;
/// Allows for the relay's headers, probes and Raft.
const LINK_MARGIN: f64 = 2.0;
/// With three nodes, the chance that a node gets none of this many logins is about one in a million.
const LOGINS_MAX: u32 = 36;
const DROPPED: &str = "pontoon_esp_dropped_packets_total";

fn cluster_floods(env: &TestEnv) -> Result {
    let cluster = Cluster::start_exposed(env, ClusterSpec::relaxed(), &Gateway::default().toml())?;
    let mut fixture = ClusterFixture { client: cluster.start_client(&Settings::default())?, cluster };
    fixture.client.connect(&Connection::client(ALICE))?;
    fixture.ping()?;
    // The floods test separate defences, so one failure should not hide another.
    let results = [
        junk_moves_nothing(env, &fixture).context("junk"),
        relay_is_bounded(env, &fixture).context("unknown SPIs"),
        node_joins(&mut fixture.cluster).context("idle joins"),
    ];
    let failures: Vec<String> =
        results.into_iter().filter_map(|result| Some(result.err()?.to_string())).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn junk_moves_nothing(env: &TestEnv, fixture: &ClusterFixture) -> Result {
    let cluster = &fixture.cluster;
    let (epochs, term) = (cluster.epochs()?, cluster.term()?);
    let junk = Flooder::start(&cluster.client, Traffic::Junk, fixture.owner()?.link(), FLOOD_LIMIT)?;
    let probe = fixture.probe(Duration::from_millis(10))?;
    probe.wait_for(Instant::now() + Duration::from_secs(1), 400, TIMEOUT)?;
    env.note(format_args!("{} junk datagrams; {:?}", junk.counts().packets, probe.count()));
    drop(junk);
    ensure!(cluster.counter(DROPPED, "\"mesh_session\"")? > 0, "no junk was counted");
    ensure!(cluster.term()? == term, "a leader was elected");
    ensure!(cluster.epochs()? == epochs, "segments have moved");
    Ok(())
}

/// Sends 56 MB of INFORMATIONAL requests that have the SPIs of an IKE SA and no valid content.
fn send_junk_with(spis: u128) -> Result {
    const LEN: u32 = 1_400;
    let mut junk = [&spis.to_be_bytes()[..], &[46, 0x20, 37, 0x08], &[0; 4], &LEN.to_be_bytes()].concat();
    junk.resize(LEN as usize, 0);
    let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
    for _ in 0..1_000 {
        (0..40).try_for_each(|_| socket.send_to(&junk, (SERVICE, 500)).map(drop))?;
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn relay_is_bounded(env: &TestEnv, fixture: &ClusterFixture) -> Result {
    let ClusterFixture { client, cluster } = fixture;
    cluster.wait_rebalanced()?;
    let mut unreached = cluster.present();
    let holder = cluster.holder()?;
    unreached.retain(|&edge| edge != holder);
    let (started, before) = (Instant::now(), cluster.link_bytes()?);
    let headers = Flooder::start(&cluster.client, Traffic::UnknownSpi, SERVICE, FLOOD_LIMIT)?;
    let requests = Flooder::start(&cluster.client, Traffic::SpoofedInit, SERVICE, FLOOD_LIMIT)?;
    // 28 MB, far more than the relay passes at once.
    wait_until!(TIMEOUT, headers.counts().packets >= 20_000, "the flood is too slow")?;
    let (mut logins, mut relayed) = (0, None);
    while !unreached.is_empty() {
        ensure!(logins < LOGINS_MAX, "no login reached {unreached:?}");
        logins += 1;
        let name = format!("{BOB}{logins}");
        client.load(&Connection::ipv4_client(&name))?;
        client.initiate_within(&name, TIMEOUT).context(&name)?;
        let sa = client.only_sa(&name)?;
        let owner = cluster.owner_of(&sa)?;
        unreached.retain(|&edge| edge != owner);
        relayed = Some(sa);
    }
    let packets = headers.counts().packets + requests.counts().packets;
    drop((headers, requests));
    let check_link = |started: Instant, before: u64, flood: &str| -> Result {
        let bytes = cluster.link_bytes()? - before;
        let allowed = LINK_MARGIN * (RELAY_BURST + RELAY_RATE * started.elapsed().as_secs_f64());
        env.note(format_args!("{flood}: {bytes} bytes on the link"));
        ensure!(
            bytes as f64 <= allowed,
            "{flood}: the nodes sent {bytes} bytes to each other, more than {allowed:.0}"
        );
        Ok(())
    };
    check_link(started, before, &format!("{logins} logins among {packets} packets"))?;

    let (started, before) = (Instant::now(), cluster.link_bytes()?);
    let relayed = relayed.context("no login was relayed")?;
    let spis =
        u128::from_str_radix(&format!("{}{}", relayed.spi_i, relayed.spi_r), 16).context("the SPIs")?;
    cluster.client.within(move || send_junk_with(spis))??;
    check_link(started, before, "junk with the SPIs of a tunnel")?;
    ensure!(cluster.counter(DROPPED, "\"relay_budget\"")? > 0, "no packet was counted as over the budget");
    let asked = cluster.edges().next().context("the cluster has no node")?;
    expect_text(&cluster.node(asked).cli_ok(&["diagnose"])?, &["dropped since", "relay_budget"])
}

fn node_joins(cluster: &mut Cluster) -> Result {
    cluster.wait_settled()?;
    let [member, _, _, spare] = edges(cluster)?;
    let idle = Flooder::start(&cluster.client, Traffic::IdleJoins, member.link(), FLOOD_LIMIT)?;
    let held = || cluster.client.snmp_counter("Tcp:", "CurrEstab");
    wait_until!(TIMEOUT, idle.counts().packets >= IDLE_JOINS && held()? > 0, "no idle connection is open")?;
    cluster.join(spare)?;
    // A retry could succeed by chance, when an idle connection times out.
    ensure!(!cluster.node(spare).log().contains("retrying the join"), "the first attempt to join failed");
    Ok(())
}
