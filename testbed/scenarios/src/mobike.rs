//! MOBIKE (RFC 4555): strongSwan changes its address under traffic. The tunnel must survive, even if the owner is
//! killed immediately afterwards.
//!
//! strongSwan reacts automatically: when the kernel reports that an address is gone, it probes the remaining paths and
//! sends UPDATE_SA_ADDRESSES on one that works. The IKE SA stays. strongSwan's userspace ESP cannot change a Child SA's
//! address, so it rekeys the Child SA as soon as the response arrives. The gateway therefore receives a rekey request
//! while its own request is outstanding.

use crate::prelude::*;

scenarios! {
    /// the client changes its address during a download, which continues
    "mobike::address_update" => roam,
    /// the client changes its address, and the owner is killed within 50 ms
    "mobike::kill" => kill,
}

const TIMEOUT: Duration = Duration::from_secs(20);
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Number of probe replies that show that the tunnel carries traffic.
const ALIVE_REPLIES: usize = 50;

/// Delay from the client's first message on its new address to the kill: before, during and after the commit.
const KILL_DELAYS_MS: [u64; 4] = [0, 5, 20, 50];

fn mobile() -> Connection {
    Connection { mobike: true, ..Connection::client(ALICE) }
}

/// Returns the client's address after `changes` changes.
fn address(changes: u8) -> Ipv4Addr {
    match changes {
        0 => CLIENT,
        _ => Ipv4Addr::new(198, 51, 100, 100 + changes),
    }
}

/// Alternates between break-before-make (a phone that loses its network) and make-before-break (a laptop that is
/// plugged in).
fn change_address(client: &Netns, changes: u8) -> Result {
    let old = format!("address del {}/24 dev eth0", address(changes));
    let new = format!("{}/24", address(changes + 1));
    if changes.is_multiple_of(2) {
        client.ip(&old)?;
        client.address("eth0", &new)
    } else {
        client.sysctl("net.ipv4.conf.all.promote_secondaries", "1")?;
        client.address("eth0", &new)?;
        client.ip(&old).map(drop)
    }
}

/// Checks that the client still has the same IKE SA, with one Child SA.
fn expect_same_ike_sa(client: &Charon, before: &IkeSa) -> Result {
    let now = client.only_sa(ALICE)?;
    ensure!(
        (&before.spi_i, &before.spi_r) == (&now.spi_i, &now.spi_r),
        "the client had {before:?} and now has {now:?}"
    );
    now.child().map(drop)
}

fn expect_peer_at(sa: &Value, wanted: Ipv4Addr) -> Result {
    let found = sa["peer_address"].as_str().unwrap_or_default();
    ensure!(found.starts_with(&format!("{wanted}:")), "the gateway has the client at {found}, not {wanted}");
    Ok(())
}

fn roam(env: &TestEnv) -> Result {
    let connected = Connected::with(env, &Gateway::default(), &mobile())?;
    let before = connected.client.only_sa(ALICE)?;
    let client = &connected.world.client;
    let probe = EchoProbe::start(client, before.inner()?, PROBE_INTERVAL)?;
    let job = Job::new(server(false), 256 * MIB, 9);
    let download = http::download_in_background(client, job)?;
    for changes in 0..2 {
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        let started = Instant::now();
        change_address(client, changes)?;
        eventually(TIMEOUT, || expect_peer_at(&connected.node.only_sa()?, address(changes + 1)))?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        let outage = probe.longest_silence(started).as_millis();
        env.note(format_args!("outage of {outage} ms at change {}", changes + 1));
    }
    ensure!(!download.is_finished(), "the download ended before the client had moved twice");
    http::finish(download)?;
    expect_same_ike_sa(&connected.client, &before)
}

fn kill(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::without_tunnel(env, ClusterSpec::default())?;
    fixture.client.connect(&mobile())?;
    fixture.ping()?;
    let before = fixture.client.only_sa(ALICE)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    for (changes, dies_after_ms) in (0..).zip(KILL_DELAYS_MS) {
        let (owner, mark) = (fixture.owner()?, fixture.client.log_length());
        let new = address(changes + 1);
        // Count IKE messages (non-ESP marker) from the new address.
        let rule = format!("iifname out-client ip saddr {new} udp dport 4500 @th,64,32 0 counter");
        fixture.cluster.fabric.add_rule(&rule)?;
        change_address(&fixture.cluster.client, changes)?;
        wait_until!(TIMEOUT, fixture.cluster.fabric.matched_frames()? > 0, "no IKE message from {new}")?;
        std::thread::sleep(Duration::from_millis(dies_after_ms));
        let killed = Instant::now();
        fixture.cluster.kill(owner)?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT).context(format!("from {new}"))?;
        let outage = probe.longest_silence(killed).as_millis();
        env.note(format_args!(
            "killed {dies_after_ms} ms after the first message from {new}: outage of {outage} ms"
        ));
        eventually(TIMEOUT, || expect_peer_at(&fixture.cluster.sa(&before)?, new))?;
        // While it has a request outstanding, strongSwan retransmits from its previous address and does not move again.
        fixture.client.wait_for_log(mark, "CHILD_SA closed", TIMEOUT)?;
        fixture.cluster.heal()?;
        fixture.cluster.restart_and_rebalance(owner)?;
    }
    drop(probe);
    expect_same_ike_sa(&fixture.client, &before)?;
    check.finish(env, &fixture, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}
