//! All nodes are restored from a backup, rebooted or restarted, while a strongSwan client keeps its tunnel.
//!
//! ```text
//!   stop, back up, start ─> lost history, recorded ─> stop, restore, start ─> traffic flows ─> replay the recording
//! ```
//!
//! One round lets the recovery run and measures it. Another drops what the gateway sends to the client, which keeps the SAs
//! stale, and checks health and the recording in that state. One capture covers all rounds.

use std::net::UdpSocket;

use testbed_checkers::{i1_no_repeats, i8_closed};
use testbed_net::fixtures::inner_networks;
use testbed_net::world::echo;
use testbed_support::outcome::Stop;

use crate::prelude::*;
use crate::replay::{is_esp, resend, sent_by_client};

scenarios! {
    /// a cluster of one is restored
    "restore::one_node" => one_node,
    /// three nodes are restored to before liveness checks and a Child SA rekey
    "restore::all_nodes" => all_nodes,
    /// three nodes reboot: the SAs are rekeyed
    "restore::reboot_all_nodes" => reboot,
    /// three processes restart: the SAs stay
    "restore::restart_all_nodes" => restart,
    /// a restore loses a rekey of the IKE SA: the client's DPD reconnects
    "restore::lost_ike_rekey" => lost_ike_rekey,
    /// a restore loses a new IKE SA: a client without DPD reconnects at its next rekey
    "restore::lost_reconnect" => lost_reconnect,
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a client that has to time out before it reconnects.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(300);
const DROPS: &str = "pontoon_esp_dropped_packets_total";

/// The client uses DPD, so one of its requests is outstanding on the stale SA.
fn one_node(env: &TestEnv) -> Result {
    let connection = Connection { dpd_seconds: 1, ..Connection::client(ALICE) };
    let mut run = Run::begin(env, 1, "60s", &default_timers(), &connection)?;
    for hold in [false, true] {
        let recorded = run.roll_back(|run| {
            let before = run.message_id("theirs")?;
            run.wait_for_message_id("theirs", before + 1)
        })?;
        run.recover(&recorded, hold)?;
    }
    run.end()
}

fn all_nodes(env: &TestEnv) -> Result {
    let mut run = Run::begin(env, 3, "1s", &default_timers(), &Connection::client(ALICE))?;
    for hold in [false, true] {
        let recorded = run.roll_back(|run| {
            let before = run.message_id("ours")?;
            run.wait_for_message_id("ours", before + 3)?;
            run.rekey_child()
        })?;
        run.recover(&recorded, hold)?;
    }
    run.end()
}

fn reboot(env: &TestEnv) -> Result {
    let mut run = Run::begin(env, 3, "60s", &default_timers(), &Connection::client(ALICE))?;
    for hold in [false, true] {
        let recorded = run.record(Run::rekey_child)?;
        run.stop()?;
        run.cluster().edges().try_for_each(|edge| run.cluster().reboot(edge))?;
        run.recover(&recorded, hold)?;
    }
    run.end()
}

fn restart(env: &TestEnv) -> Result {
    let mut run = Run::begin(env, 3, "60s", &default_timers(), &Connection::client(ALICE))?;
    let recorded = run.record(Run::rekey_child)?;
    let before = run.spis()?;
    run.stop()?;
    let edges: Vec<_> = run.cluster().edges().collect();
    run.fixture.cluster.restart(edges[0])?;
    eventually(TIMEOUT, || run.cluster().node(edges[0]).metrics())?;
    run.expect_unhealthy()?;
    edges[1..].iter().try_for_each(|&edge| run.fixture.cluster.restart(edge))?;
    run.wait_for_traffic(Instant::now(), TIMEOUT, "the start")?;
    run.expect_healthy()?;
    run.replay(&recorded)?;
    ensure!(run.spis()? == before, "the SAs were {before:?} and are {:?}", run.spis()?);
    run.end()
}

/// The gateway and the client share no key any more, so only the client can detect the loss. At full size the client
/// uses strongSwan's default timers.
fn lost_ike_rekey(env: &TestEnv) -> Result {
    let connection =
        Connection { dpd_seconds: env.choose(1, 30), reconnects: true, ..Connection::client(ALICE) };
    let mut run = Run::begin(env, 1, "60s", &env.choose(short_timers(), default_timers()), &connection)?;
    let recorded = run.roll_back(|run| run.fixture.client.rekey_ike(ALICE))?;
    run.reconnect(&recorded)?;
    run.end()
}

fn lost_reconnect(env: &TestEnv) -> Result {
    let connection = Connection::client(ALICE);
    let mut run = Run::begin(env, 1, "60s", &env.choose(short_timers(), default_timers()), &connection)?;
    let rekeying = Connection { rekey_seconds: env.choose(6, 60), reconnects: true, ..connection };
    let recorded = run.roll_back(|run| {
        run.fixture.client.terminate(ALICE)?;
        run.fixture.client.connect(&rekeying)
    })?;
    run.reconnect(&recorded)?;
    run.end()
}

/// Timers with which a request times out after 165 s.
fn default_timers() -> Settings {
    Settings { retransmit_timeout: 4.0, retransmit_tries: 5, ..Settings::default() }
}

/// Timers with which a request times out after 12 s.
fn short_timers() -> Settings {
    Settings { retransmit_timeout: 1.0, retransmit_tries: 3, ..Settings::default() }
}

/// The IP packets with ESP and IKE that the client has sent.
struct Recorded {
    packets: Vec<Vec<u8>>,
    esp: u64,
}

struct Run<'a> {
    env: &'a TestEnv,
    capture: Capture,
    fixture: ClusterFixture,
    restores: u32,
}

impl<'a> Run<'a> {
    fn begin(
        env: &'a TestEnv,
        nodes: usize,
        dpd: &'static str,
        settings: &Settings,
        connection: &Connection,
    ) -> Result<Run<'a>> {
        let gateway = Gateway { dpd, ..Gateway::default() };
        let fixture =
            ClusterFixture::loaded(env, ClusterSpec { nodes, ..ClusterSpec::relaxed() }, &gateway, settings)?;
        fixture.cluster.turn_offloads_off()?;
        let capture = fixture.cluster.capture(SnapLen::Whole)?;
        fixture.client.connect(connection)?;
        fixture.ping()?;
        Ok(Run { env, capture, fixture, restores: 0 })
    }

    fn cluster(&self) -> &Cluster {
        &self.fixture.cluster
    }

    fn stop(&mut self) -> Result {
        self.cluster().edges().try_for_each(|edge| self.fixture.cluster.stop(edge))
    }

    fn start(&mut self) -> Result<Instant> {
        self.fixture.cluster.restart_all()?;
        Ok(Instant::now())
    }

    /// Backs up all nodes, runs `history` with traffic before and after, and restores the nodes. Leaves them stopped.
    fn roll_back(&mut self, history: impl FnOnce(&Self) -> Result) -> Result<Recorded> {
        self.stop()?;
        let backups = self.cluster().edges().map(|edge| self.cluster().back_up(edge, "old"));
        let backups = backups.collect::<Result<Vec<_>>>()?;
        self.start()?;
        self.fixture.cluster.wait_ready()?;
        let recorded = self.record(history)?;
        self.stop()?;
        for backup in &backups {
            // tar may read this file long after the log.
            let path = self.cluster().node(backup.edge).data_dir().join("witness");
            let late = std::fs::read(&path)?;
            self.cluster().restore(backup)?;
            if self.restores % 2 == 1 {
                std::fs::write(path, late)?;
            }
        }
        self.restores += 1;
        Ok(recorded)
    }

    fn record(&self, history: impl FnOnce(&Self) -> Result) -> Result<Recorded> {
        let cluster = self.cluster();
        let recording = cluster.fabric.capture(&cluster.path("history.pcap"), SnapLen::Whole)?;
        self.fixture.ping()?;
        history(self)?;
        self.fixture.ping()?;
        let packets = sent_by_client(&self.fixture, &recording.stop()?)?;
        let (esp, all) = (packets.iter().filter(|packet| is_esp(packet)).count(), packets.len());
        ensure!(0 < esp && esp < all, "{esp} of {all} recorded packets are ESP");
        Ok(Recorded { packets, esp: esp as u64 })
    }

    fn rekey_child(&self) -> Result {
        self.fixture.client.rekey_child(ALICE)
    }

    /// Starts the nodes, and expects that they rekey the client's SAs. With `hold`, only after the checks of `hold_stale`.
    fn recover(&mut self, recorded: &Recorded, hold: bool) -> Result {
        let (before, mark) = (self.fixture.client.only_sa(ALICE)?, self.fixture.client.log_length());
        if hold {
            self.hold_stale(recorded)?;
            self.wait_for_traffic(Instant::now(), TIMEOUT, "the network recovered")?;
        } else {
            let started = self.start()?;
            self.wait_for_traffic(started, TIMEOUT, "the start")?;
        }
        self.expect_healthy()?;
        let after = eventually(TIMEOUT, || self.fixture.client.only_sa(ALICE))?;
        ensure!(after.spi_i != before.spi_i, "the IKE SA was not rekeyed");
        ensure!(after.virtual_addresses == before.virtual_addresses, "the client has other addresses");
        ensure!(!self.fixture.client.log_since(mark).contains("initiating IKE_SA"), "the client reconnected");
        wait_event(self.cluster(), TIMEOUT, |event| event["what"] == "recovered").context("the recovery")?;
        self.replay(recorded)?;
        // A Child SA that the client created in the lost history would interfere with `rekey_child`.
        self.fixture.client.terminate(ALICE)?;
        self.fixture.client.initiate(ALICE)
    }

    /// Starts the nodes, and expects the client to reconnect on its own.
    fn reconnect(&mut self, recorded: &Recorded) -> Result {
        let started = self.hold_stale(recorded)?;
        self.wait_for_traffic(started, RECONNECT_TIMEOUT, "the start")?;
        self.expect_healthy()?;
        self.replay(recorded)
    }

    /// Starts the nodes with their packets to the client dropped, and checks the stale SAs. Returns the start time.
    fn hold_stale(&mut self, recorded: &Recorded) -> Result<Instant> {
        let client = Port::new(Net::Outside, "client");
        self.cluster().fabric.add_rule(&format!("oifname {client} meta l4proto udp drop"))?;
        let started = self.start()?;
        let sa = eventually(TIMEOUT, || {
            let sa = self.sa()?;
            ensure!(sa["state"] == "stale" && sa["children"][0]["state"] == "stale", "not stale: {sa}");
            Ok(sa)
        })?;
        eventually(TIMEOUT, || self.cluster().any()?.health_text("stale-sas"))?;
        self.expect_unhealthy()?;
        self.fixture.cluster.wait_served()?;

        let inner = sa["inner_addresses"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let inner: Ipv4Addr = inner.filter_map(|ip| ip.parse().ok()).next().context("no inner address")?;
        eventually(TIMEOUT, || {
            let send =
                move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.send_to(b"secret", (inner, echo::PORT));
            self.cluster().server.within(send)??;
            ensure!(self.dropped("no_policy")? > 0, "no packet for the client is counted as dropped");
            Ok(())
        })?;
        self.replay(recorded)?;
        let now = self.sa()?;
        ensure!(now["state"] == "stale", "the replay ended the stale state");
        ensure!(now["message_ids"]["theirs"] == sa["message_ids"]["theirs"], "a request was accepted: {now}");
        let ike =
            self.dropped("ike_stale")? + self.cluster().counter("pontoon_ike_exchanges_total", "refused")?;
        ensure!(ike > 0, "no recorded IKE message is counted as refused");
        ensure!(
            self.cluster().counter("pontoon_esp_packets_total", "")? == 0,
            "a stale Child SA carried ESP"
        );
        self.expect_unhealthy()?;
        self.cluster().fabric.heal()?;
        Ok(started)
    }

    /// Replays the recording. The nodes must drop its ESP packets and keep their SAs.
    fn replay(&self, recorded: &Recorded) -> Result {
        let before = self.spis()?;
        let refused = || Ok::<_, Stop>(self.dropped("unknown_spi")? + self.dropped("replay")?);
        // While a segment moves, packets may be lost before they are counted.
        eventually(TIMEOUT, || {
            let (earlier, packets) = (refused()?, recorded.packets.clone());
            self.cluster().client.within(move || resend(&packets))??;
            eventually(Duration::from_secs(2), || {
                let count = refused()? - earlier;
                ensure!(
                    count >= recorded.esp,
                    "{count} of {} recorded ESP packets were refused",
                    recorded.esp
                );
                Ok(())
            })
        })?;
        ensure!(self.spis()? == before, "the replay changed the SAs {before:?}");
        Ok(())
    }

    fn wait_for_traffic(&self, since: Instant, timeout: Duration, event: &str) -> Result {
        let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
        let probe = EchoProbe::start(&self.cluster().client, any, Duration::from_millis(20))?;
        let flows = probe.wait_for(since, 20, timeout).context("no traffic");
        // Check I1 first: a repeated IV is more informative than the outage that accompanies it.
        i1_no_repeats::check(
            &CapturedTraffic::read(&self.fixture, self.cluster().path("wire.pcap"))?.outside,
        )
        .must_hold("I1")?;
        flows?;
        let took = probe.next_reply(since).context("no answer")?;
        self.env.note(format_args!("traffic flows {:.2} s after {event}", took.as_secs_f64()));
        Ok(())
    }

    fn expect_unhealthy(&self) -> Result {
        for edge in self.cluster().present() {
            eventually(TIMEOUT, || expect_check_fails(self.cluster().node(edge)))?;
        }
        Ok(())
    }

    /// Waits until no health code is critical and no SA is stale. Other warnings, such as `disk-slow`, depend on the
    /// host.
    fn expect_healthy(&self) -> Result {
        eventually(TIMEOUT, || {
            let health = self.cluster().any()?.json(&["status"])?["health"].to_string();
            let left = ["critical", "stale-sas", "log-unverified"].iter().any(|word| health.contains(word));
            ensure!(!left, "health is {health}");
            Ok(())
        })
    }

    /// Returns the gateway's only IKE SA.
    fn sa(&self) -> Result<Value> {
        eventually(TIMEOUT, || self.cluster().any()?.only_sa())
    }

    /// Returns the SPIs of that IKE SA and of its Child SAs.
    fn spis(&self) -> Result<Vec<String>> {
        let sa = self.sa()?;
        let children = sa["children"].as_array().into_iter().flatten().map(|child| &child["spi_in"]);
        Ok([&sa["spi_i"], &sa["spi_r"]].into_iter().chain(children).map(Value::to_string).collect())
    }

    fn message_id(&self, side: &str) -> Result<u64> {
        self.sa()?["message_ids"][side].as_u64().context("no message ID")
    }

    fn wait_for_message_id(&self, side: &str, wanted: u64) -> Result {
        wait_until!(TIMEOUT, self.message_id(side)? >= wanted, "message ID {wanted} ({side}) is not reached")
    }

    fn dropped(&self, reason: &str) -> Result<u64> {
        self.cluster().counter(DROPS, &format!("\"{reason}\""))
    }

    /// Checks I1, I7 and I8 on the capture.
    fn end(self) -> Result {
        self.fixture.ping()?;
        let seen = CapturedTraffic::read(&self.fixture, self.capture.stop()?)?;
        i1_no_repeats::check(&seen.outside).must_hold("I1")?;
        i8_closed::check_outside(&seen.outside, &inner_networks()?).must_hold("I8")?;
        seen.deliveries(&self.fixture)?.finish(0).must_hold("I7")
    }
}
