//! `pontoon capture` with a strongSwan client behind a NAT. tshark reads the files, with the exported keys.
//!
//! One charon makes all connections, so the peers share an address and a port, and differ only in their SPIs.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;

use rustix::process::Signal;
use testbed_net::keys;

use crate::prelude::*;

scenarios! {
    /// one peer's packets and keys, across rekeys, a move and a crash; tshark decrypts them
    "troubleshooting::capture" => capture,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const CBC: (&str, &str) = ("aes256-sha384-prfsha512-modp2048", "aes128-sha256");

/// A running `pontoon capture`.
struct Running {
    process: Daemon,
    file: PathBuf,
}

/// The fields of a packet, as tshark prints them.
#[derive(Debug)]
struct Frame {
    node: String,
    /// The initiator's SPI of an IKE message, or the SPI of an ESP packet.
    spi: String,
    /// Empty for ESP.
    exchange: String,
    sequence: String,
    is_decrypted: bool,
    notifies: String,
    expert: String,
}

fn capture(env: &TestEnv) -> Result {
    exec::require("tshark")?;
    let mut gateway = Gateway::default();
    gateway.ike.push(CBC.0.to_owned());
    gateway.esp.push(CBC.1.to_owned());
    let spec = ClusterSpec { nat: true, ..ClusterSpec::relaxed() };
    let mut fixture =
        ClusterFixture::loaded(env, spec, &gateway, &Settings { log_keys: true, ..Settings::default() })?;
    fixture.client.load(&Connection::client(BOB).suites(CBC.0, CBC.1))?;
    let edges: Vec<Edge> = fixture.cluster.edges().collect();
    ends_by_itself(&fixture, edges[1])?;
    follows_one_peer(env, &mut fixture, &edges)?;
    failing_handshake(&fixture, edges[0])
}

fn follows_one_peer(env: &TestEnv, fixture: &mut ClusterFixture, edges: &[Edge]) -> Result {
    let with_keys = Running::start(fixture, edges[0], "alice", &["--peer", ALICE, "--keys"])?;
    let without_keys = Running::start(fixture, edges[0], "plain", &["--peer", ALICE])?;
    let of_bob = Running::start(fixture, edges[2], "bob", &["--peer", BOB, "--keys"])?;
    let (mut alice, mut bob) = (BTreeSet::new(), BTreeSet::new());
    fixture.client.initiate(BOB)?;
    fixture.client.initiate(ALICE)?;
    send(fixture, ALICE, &mut alice)?;
    send(fixture, BOB, &mut bob)?;
    let (file, _) = of_bob.interrupt()?;
    check_decrypted(&read(&file)?, &bob)?;

    fixture.client.rekey_child(ALICE)?;
    send(fixture, ALICE, &mut alice)?;
    fixture.client.rekey_ike(ALICE)?;
    send(fixture, ALICE, &mut alice)?;
    let victim = if fixture.owner()? == edges[1] { edges[2] } else { edges[1] };
    fixture.cluster.move_segment(fixture.segment()?, victim)?;
    eventually(TIMEOUT, || {
        send(fixture, ALICE, &mut alice)?;
        let frames = read(&with_keys.file)?;
        ensure!(frames.iter().any(|frame| frame.node == victim.to_string()), "no packet of {victim}");
        Ok(())
    })?;
    fixture.cluster.fail_over(victim)?;
    send(fixture, ALICE, &mut alice)?;
    send(fixture, BOB, &mut bob)?;
    let successor = fixture.owner()?.to_string();
    fixture.client.terminate(ALICE)?;

    let (file, summary) = with_keys.interrupt()?;
    let frames = read(&file)?;
    check_decrypted(&frames, &alice)?;
    ensure!(
        summary["packets"] == frames.len() && summary["dropped"] == 0,
        "{} frames: {summary}",
        frames.len()
    );
    let nodes = summary["nodes"].as_array().context("nodes")?;
    let is_named = nodes.iter().any(|it| it["node"] == victim.to_string() && it["interrupted"].is_string());
    ensure!(is_named, "{victim} is not reported as interrupted: {summary}");
    let deletion = &frames[frames.len() - 2..];
    ensure!(deletion.iter().all(|it| it.exchange == "37" && it.node == successor), "no Delete: {deletion:?}");
    env.note(format_args!(
        "tshark decrypted all {} packets of {ALICE}, with {} SPIs",
        frames.len(),
        alice.len()
    ));

    let (plain, _) = without_keys.interrupt()?;
    let frames = read(&plain)?;
    ensure!(spis(&frames) == alice && !frames.iter().any(|it| it.is_decrypted), "without keys: {frames:?}");
    ensure!(!keys_directory(&plain).exists(), "keys were written without --keys");
    let secrets = keys::all_in(&fixture.client.log())?;
    ensure!(!secrets.is_empty(), "the client logged no keys");
    let (octets, logs) = ([std::fs::read(&plain)?, std::fs::read(&file)?].concat(), fixture.cluster.logs());
    for (name, key) in &secrets {
        ensure!(!octets.windows(key.len()).any(|part| part == key.as_slice()), "{name} is in a pcapng file");
        ensure!(!logs.iter().any(|(_, log)| log.contains(&hex::encode(key))), "{name} is in a log");
    }
    for (edge, log) in logs.iter().filter(|(edge, _)| frames.iter().any(|it| it.node == edge.to_string())) {
        let exports = log.matches("admin keys-exported peer=alice via=edge-1").count();
        ensure!(exports == 1, "{edge} logged {exports} key exports");
    }
    Ok(())
}

/// Captures a handshake with a wrong key by its address. The exported keys reveal the reason.
fn failing_handshake(fixture: &ClusterFixture, edge: Edge) -> Result {
    fixture.client.terminate(BOB)?;
    let carol = Connection { psk: "not the secret of the gateway".into(), ..Connection::client("carol") };
    fixture.client.load_exclusively(&carol)?;
    let address = CLIENT.to_string();
    let all = Running::start(fixture, edge, "failing", &["--peer", &address, "--keys"])?;
    let counted = Running::start(fixture, edge, "counted", &["--peer", &address, "--count", "3"])?;
    ensure!(fixture.client.initiate("carol").is_err(), "a wrong key was accepted");
    let frames = read(&all.interrupt()?.0)?;
    // 24 is AUTHENTICATION_FAILED.
    ensure!(frames.iter().any(|it| it.exchange == "35" && it.notifies == "24"), "no refusal: {frames:?}");
    let frames = read(&counted.wait()?.0)?;
    ensure!(frames.len() == 3, "--count 3 wrote {frames:?}");
    Ok(())
}

/// A capture ends after its duration, and on every node when its command is killed. The file is valid.
fn ends_by_itself(fixture: &ClusterFixture, edge: Edge) -> Result {
    let timed = Running::start(fixture, edge, "timed", &["--peer", "nobody", "--duration", "200ms"])?;
    let file = timed.wait()?.0;
    ensure!(read(&file)?.is_empty(), "an unknown peer has packets");
    let again = ["capture", "--peer", "x", "--write", &file.to_string_lossy()];
    expect_exit(fixture.cluster.node(edge), &again, USAGE, "already exists")?;

    let mut killed = Running::start(fixture, edge, "killed", &["--peer", "orphan"])?;
    killed.process.kill()?;
    read(&killed.file)?;
    eventually(TIMEOUT, || {
        let events = fixture.cluster.events()?;
        let stopped =
            events.iter().filter(|(_, it)| it["what"] == "capture-stopped" && it["peer"] == "orphan");
        ensure!(stopped.count() == 3, "the capture has not stopped on every node");
        Ok(())
    })
}

/// Sends traffic through a peer's tunnel, and adds the tunnel's SPIs to `spis`.
fn send(fixture: &ClusterFixture, peer: &str, spis: &mut BTreeSet<String>) -> Result {
    eventually(TIMEOUT, || {
        let sa = fixture.client.only_sa(peer)?;
        echo_from(&fixture.cluster.client, server(false), Some(sa.inner()?), 5)?;
        let child = sa.child()?;
        spis.extend([sa.spi_i.clone(), format!("0x{}", child.spi_in), format!("0x{}", child.spi_out)]);
        Ok(())
    })
}

/// Checks that the frames start with a handshake, have exactly these SPIs, are unique, and pass tshark's checks.
fn check_decrypted(frames: &[Frame], expected: &BTreeSet<String>) -> Result {
    ensure!(spis(frames) == *expected, "expected the SPIs {expected:?}, found {:?}", spis(frames));
    ensure!(frames.iter().take(2).all(|it| it.exchange == "34"), "no IKE_SA_INIT first: {frames:?}");
    let mut numbers = BTreeSet::new();
    for frame in frames {
        ensure!(frame.is_decrypted || frame.exchange == "34", "not decrypted: {frame:?}");
        let is_bad =
            ["incorrect", "Bad checksum", "Malformed"].iter().any(|word| frame.expert.contains(word));
        ensure!(!is_bad, "tshark objects: {frame:?}");
        let is_new = !frame.exchange.is_empty() || numbers.insert((&frame.spi, &frame.sequence));
        ensure!(is_new, "captured twice: {frame:?}");
    }
    Ok(())
}

fn spis(frames: &[Frame]) -> BTreeSet<String> {
    frames.iter().map(|frame| frame.spi.clone()).collect()
}

fn keys_directory(file: &Path) -> PathBuf {
    file.with_extension("pcapng.keys")
}

/// Reads a capture with the configuration directory that the command names.
fn read(file: &Path) -> Result<Vec<Frame>> {
    let mut tshark = Command::new("tshark");
    tshark.env("WIRESHARK_CONFIG_DIR", keys_directory(file)).args(["-n", "-T", "fields", "-r"]).arg(file);
    for check in ["esp.enable_authentication_check:TRUE", "ip.check_checksum:TRUE", "udp.check_checksum:TRUE"]
    {
        tshark.args(["-o", check]);
    }
    let fields = "frame.interface_name isakmp.ispi esp.spi isakmp.exchangetype esp.sequence isakmp.enc.decrypted \
                  esp.icv_good isakmp.notify.msgtype _ws.expert.message";
    tshark.args(fields.split_whitespace().flat_map(|field| ["-e", field]));
    let frame = |line: &str| -> Result<Frame> {
        let fields: Vec<&str> = line.split('\t').collect();
        let &[node, ike, esp, exchange, sequence, decrypted, icv_good, notifies, expert] = fields.as_slice()
        else {
            return Err(format!("unexpected tshark output {line:?}").into());
        };
        Ok(Frame {
            node: node.to_owned(),
            spi: format!("{ike}{esp}").replace(':', ""),
            exchange: exchange.to_owned(),
            sequence: sequence.to_owned(),
            is_decrypted: !decrypted.is_empty() || icv_good == "1",
            notifies: notifies.to_owned(),
            expert: expert.to_owned(),
        })
    };
    exec::run(&mut tshark)?.lines().map(frame).collect()
}

impl Running {
    /// Returns once the nodes capture.
    fn start(fixture: &ClusterFixture, edge: Edge, name: &str, options: &[&str]) -> Result<Running> {
        let file = fixture.cluster.path(&format!("{name}.pcapng"));
        let path = file.to_string_lossy().into_owned();
        let arguments = [&["-o", "json", "capture", "--write", path.as_str()][..], options].concat();
        let process = fixture.cluster.node(edge).spawn_cli_to(&arguments, &file.with_extension("out"))?;
        eventually(TIMEOUT, || expect_text(&process.log(), &["capturing"]))?;
        Ok(Running { process, file })
    }

    fn interrupt(self) -> Result<(PathBuf, Value)> {
        exec::signal(self.process.pid(), Signal::INT)?;
        self.wait()
    }

    /// Waits for a successful exit and checks the modes. Returns the file and the summary.
    fn wait(mut self) -> Result<(PathBuf, Value)> {
        let status = self.process.wait_exit(TIMEOUT)?;
        let output = self.process.log();
        ensure!(status.success(), "the capture exited with {status}: {output}");
        let tables = std::fs::read_dir(keys_directory(&self.file)).into_iter().flatten().flatten();
        for path in tables.map(|table| table.path()).chain([self.file.clone()]) {
            let mode = std::fs::metadata(&path)?.permissions().mode() & 0o777;
            ensure!(mode == 0o600, "{} has mode {mode:o}", path.display());
        }
        let summary = &output[output.find('{').context(&output)?..];
        Ok((self.file, serde_json::from_str(summary).context(summary)?))
    }
}
