//! Three nodes share one ext4 file system, which stalls or fills up. Established traffic does not notice.

use std::fs::{self, File};
use std::io::Write;
use std::net::UdpSocket;
use std::os::unix::net::UnixDatagram;

use testbed_support::outcome::Stop;

use crate::prelude::*;

scenarios! {
    /// all writes block for a minute: a busy and a quiet tunnel lose nothing, and lifetimes still apply
    "storage::stalled" => stalled,
    /// another program fills the disk: 1,000 tunnels, logins, rekeys and a restart work under an alarm
    "storage::full" => full,
}

const STALL: Duration = Duration::from_secs(60);
const WARM_UP: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(60);
const STREAM_PAYLOAD_LEN: usize = 900;

fn stalled(env: &TestEnv) -> Result {
    let short = format!(
        r#"[connections.short]
local = {{ id = "gw", auth = "psk" }}
remote = {{ id = "short0", auth = "psk" }}
pool = "clients"
children.net = {{ local_ts = ["{NET}"], rekey = {{ after = "1m" }} }}
[connections."#
    );
    let toml = Gateway { dpd: "2s", ..Gateway::default() }.toml().replacen("[connections.", &short, 1);
    let (mut cluster, storage) = start(env, ClusterSpec::default(), &toml)?;
    cluster.turn_offloads_off()?;
    let watchdog = supervise_first(&mut cluster)?;
    let client = cluster.start_client(&Settings::default())?;
    let [busy, quiet, echoed] = *Tunnels::connect(&client, 3)?.addresses() else {
        return Err("no tunnels".into());
    };
    let expiring = Tunnels::named(&client, "short", 1)?.addresses()[0];
    let echo = |from| echo_from(&cluster.client, SERVER.into(), Some(from), 1);
    echo(expiring)?;
    // Its hard lifetime of 72 s then ends during the stall.
    std::thread::sleep(Duration::from_secs(13));
    // strongSwan's userspace ESP cannot take these rates, so the switch counts the streams in front of it.
    cluster.fabric.add_rule(&format!("oifname out-client udp length > {STREAM_PAYLOAD_LEN} counter drop"))?;
    let takeovers = || cluster.total("pontoon_handovers_total", "cause=\"failure\"");
    let (taken_over, overflowed) = (takeovers()?, cluster.overflowed()?);
    let probe = EchoProbe::start(&cluster.client, echoed, Duration::from_millis(20))?;

    let busy = stream(&cluster.server, busy, 50_000, WARM_UP + STALL)?;
    std::thread::sleep(WARM_UP);
    let frozen = Frozen::new(&storage)?;
    let quiet = stream(&cluster.server, quiet, 4_000, STALL)?;
    while !quiet.is_finished() {
        watchdog.recv(&mut [0; 64]).context("the watchdog's notification")?;
        expect_ready(&cluster)?;
    }
    let sent = [busy, quiet]
        .into_iter()
        .map(|it| it.join().map_err(|_| "a sender panicked")?)
        .sum::<Result<u64>>()?;
    ensure!(echo(expiring).is_err(), "a Child SA carries traffic after its lifetime");
    env.note(format_args!("health: {:?}", cluster.any()?.health()?));
    expect_check_fails(cluster.any()?)?;
    drop(frozen);

    let echoes = probe.count();
    let lost = sent.saturating_sub(cluster.fabric.matched_frames()?) + echoes.lost;
    env.note(format_args!("{lost} of {} packets lost", sent + echoes.sent));
    cluster.check_lossless(
        ProbeCounts { sent: sent + echoes.sent, lost, ..echoes },
        cluster.overflowed()? - overflowed,
    )?;
    ensure!(cluster.total("pontoon_esp_block_waits_total", "")? == 0, "packets waited for sequence numbers");
    eventually(TIMEOUT, || echo(expiring))?;
    (0..3).try_for_each(|number| client.rekey_child(&format!("client{number}")).map(drop))?;
    ensure!(takeovers()? == taken_over, "segments were taken over");
    ensure!(
        cluster.logs().iter().all(|(_, log)| !log.contains("made no progress")),
        "a node counted as hung"
    );
    no_handover_starts(&mut cluster, &storage, echoed)
}

/// In a stall, neither a requested move nor a brief silence of its owner stops the tunnel of `address`.
fn no_handover_starts(cluster: &mut Cluster, storage: &Path, address: IpAddr) -> Result {
    let sas = cluster.any()?.sas()?;
    let sa = sas.iter().find(|sa| sa.to_string().contains(&format!("\"{address}\""))).context("no tunnel")?;
    let segment = sa["segment"].to_string();
    let (leader, owner) = (cluster.leader()?, cluster.follower()?);
    cluster.any()?.cli_ok(&["segments", "move", &segment, &owner.to_string()])?;
    cluster.wait_rebalanced()?;
    cluster.wait_no_moves()?;
    let _frozen = Frozen::new(storage)?;
    cluster.pause(owner)?;
    std::thread::sleep(Duration::from_millis(500));
    cluster.resume(owner)?;
    let moved = cluster.any()?.cli(&["segments", "move", &segment, &leader.to_string()])?;
    ensure!(moved.code != Some(0), "a segment moved in a stall: {}", moved.stdout);
    expect_ready(cluster)?;
    echo_from(&cluster.client, SERVER.into(), Some(address), 20)
}

fn full(env: &TestEnv) -> Result {
    let ike = vec!["aes128gcm16-prfsha256-x25519".into(), IKE.into()];
    let gateway = |dpd| Gateway { ike: ike.clone(), dpd, ..Gateway::default() }.toml();
    let (mut cluster, storage) = start(env, ClusterSpec::wan(), &gateway("30s"))?;
    let population = Population::start(&cluster.client)?;
    population.run(|clients| clients.connect(500))?;
    let log = cluster.any()?.data_dir().join("log");
    let spares = || {
        Ok(fs::read_dir(&log)?.flatten().filter(|it| it.path().extension() == Some("new".as_ref())).count())
    };
    wait_eq(TIMEOUT, "spare files", 64, spares)?;

    let filler = fill(&cluster.server, &storage.join("filler"))?;
    population.run(|clients| clients.connect(1_000))?;
    let follower = cluster.follower()?;
    cluster.kill(follower)?;
    cluster.restart_and_wait(follower)?;
    std::thread::sleep(Duration::from_secs(env.choose(0, 3_600)));
    // Frequent liveness checks make a snapshot due within a minute or two.
    cluster.any()?.apply(&gateway("1s"))?;
    cluster
        .edges()
        .try_for_each(|it| cluster.node(it).wait_health("disk-full", Some("snapshot"), 5 * TIMEOUT))?;
    eventually(TIMEOUT, || expect_ready(&cluster))?;
    env.note(format_args!("{} of 64 spare files are left", spares()?));
    let child = cluster.any()?.sas()?[0]["children"][0]["spi_in"].as_str().context("no Child SA")?.to_owned();
    cluster.any()?.cli_ok(&["rekey", &child, "--timeout", "60s"])?;
    let lost = population.run(|clients| clients.census(TIMEOUT))?.lost;
    ensure!(lost == 0, "{lost} tunnels carry no traffic");

    drop(filler);
    fs::remove_file(storage.join("filler"))?;
    for (edge, code) in cluster.edges().flat_map(|it| [(it, "disk-full"), (it, "history-stopped")]) {
        cluster.node(edge).wait_health(code, None, 2 * TIMEOUT)?;
    }
    wait_eq(3 * TIMEOUT, "spare files", 64, spares)
}

/// Starts a cluster with the default reserve on a new file system. Also returns its mount point.
fn start(env: &TestEnv, spec: ClusterSpec, toml: &str) -> Result<(Cluster, PathBuf)> {
    ["mkfs.ext4", "fsfreeze"].into_iter().try_for_each(|program| exec::require(program).map(drop))?;
    let (image, storage) =
        (env.path("storage.img"), Path::new("/run").join(testbed_support::now_us().to_string()));
    fs::create_dir(&storage)?;
    exec::run(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&image).arg("2G"))?;
    exec::run(Command::new("mount").args(["-o", "loop"]).args([&image, &storage]))
        .map_err(|why| Stop::Skipped(format!("cannot mount a loop device: {why}")))?;
    // The mount keeps it until the sandbox ends.
    fs::remove_file(image)?;
    let mut cluster = Cluster::build(env, spec)?;
    for edge in cluster.edges() {
        let (data, shared) = (cluster.node(edge).data_dir(), storage.join(edge.to_string()));
        cluster.kill(edge)?;
        fs::remove_dir_all(&data)?;
        fs::create_dir(&shared)?;
        std::os::unix::fs::symlink(shared, data)?;
        cluster.supervise(edge, vec![("PONTOON_LOG_RESERVE_MIB", "256".into())]);
        cluster.start_daemon(edge)?;
    }
    cluster.form(spec.nodes, toml)?;
    cluster.wait_rebalanced().map(|()| (cluster, storage))
}

/// Restarts the first node under a watchdog, and returns a socket whose reads fail when that expires.
fn supervise_first(cluster: &mut Cluster) -> Result<UnixDatagram> {
    let (first, path, limit) = (Edge::named("edge-1")?, cluster.path("notify"), Duration::from_secs(10));
    let socket = UnixDatagram::bind(&path)?;
    socket.set_read_timeout(Some(limit))?;
    cluster.stop(first)?;
    let variables =
        vec![("NOTIFY_SOCKET", path.display().to_string()), ("WATCHDOG_USEC", limit.as_micros().to_string())];
    cluster.supervise(first, variables);
    cluster.restart_and_rebalance(first)?;
    cluster.wait_no_moves().map(|()| socket)
}

/// A load balancer would otherwise withdraw every node.
fn expect_ready(cluster: &Cluster) -> Result {
    cluster.edges().try_for_each(|edge| {
        let (code, text) = cluster.node(edge).get("/readyz")?;
        ensure!(code == 200, "{edge} is not ready: {text}");
        Ok(())
    })
}

/// Sends `rate` datagrams a second to `to`. The thread returns their number.
fn stream(
    from: &Netns,
    to: IpAddr,
    rate: u64,
    time: Duration,
) -> Result<std::thread::JoinHandle<Result<u64>>> {
    let socket = from.within(|| UdpSocket::bind((SERVER, 0)))??;
    let (start, total) = (Instant::now(), rate * time.as_secs());
    Ok(std::thread::spawn(move || {
        for sent in 0..total {
            std::thread::sleep(Duration::from_millis(sent * 1_000 / rate).saturating_sub(start.elapsed()));
            socket.send_to(&[0; STREAM_PAYLOAD_LEN], (to, 9))?;
        }
        Ok(total)
    }))
}

/// Fills the file system, and takes each block that becomes free until the result is dropped.
fn fill(namespace: &Netns, path: &Path) -> Result<testbed_support::netns::Repeater> {
    let mut file = File::options().create(true).append(true).open(path)?;
    let stats = rustix::fs::statvfs(path).context("statvfs")?;
    let most = stats.f_bavail * stats.f_frsize - 16 * MIB;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, most).context("fallocate")?;
    let mut take = move || while file.write_all(&[0; 4096]).is_ok() {};
    take();
    testbed_support::netns::Repeater::start(namespace, move || {
        take();
        std::thread::sleep(Duration::from_millis(100));
    })
}

/// Blocks every write to a file system until it is dropped.
struct Frozen<'a>(&'a Path);

impl Frozen<'_> {
    fn new(path: &Path) -> Result<Frozen<'_>> {
        exec::run(Command::new("fsfreeze").arg("--freeze").arg(path)).map(|_| Frozen(path))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(why) = exec::run(Command::new("fsfreeze").arg("--unfreeze").arg(self.0)) {
            println!("{why}");
        }
    }
}
