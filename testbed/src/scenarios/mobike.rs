//! The real client changes its address while it works: its tunnel goes on, and so it does when the owner dies right after
//! (RFC 4555).
//!
//! strongSwan does this by itself: the kernel tells it that an address is gone, it tries the ways that are left, and says
//! UPDATE_SA_ADDRESSES on the one that works. The IKE SA stays. The child would, too, but strongSwan's ESP in userspace cannot
//! give one another address: it rekeys it, each time, as soon as our answer is there. So we are asked for that while our own
//! question is on its way.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::Scenario;
use crate::ensure;
use crate::fixtures::cluster::{Allowed, Bridge, Proof};
use crate::fixtures::single_node::{ALICE, Connected, Gateway, MIB, server};
use crate::net::charon::{Charon, Connection, IkeSa, Settings};
use crate::net::world::capture::Extent;
use crate::net::world::cluster::Shape;
use crate::net::world::http::Job;
use crate::net::world::netns::Netns;
use crate::net::world::probe::Pulse;
use crate::net::world::{Bed, CLIENT, eventually, http};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s9-mobike",
        what: "the client changes its address during a download, which goes on",
        run: roam,
    },
    Scenario {
        name: "s9-mobike-kill",
        what: "the same, and the owner dies within 50 ms, in a cluster",
        run: kill,
    },
];

const PATIENCE: Duration = Duration::from_secs(20);
/// A datagram to the server and back this often.
const EVERY: Duration = Duration::from_millis(5);
/// So many of them show that the tunnel is in use.
const FLOWING: usize = 50;

/// Between the client's first word from its new address and the owner's death: before, while and after that is committed.
const DIES_AFTER_MS: [u64; 4] = [0, 5, 20, 50];

fn mobile() -> Connection {
    Connection { mobike: true, ..Connection::client(ALICE) }
}

/// The client's address after so many changes.
fn address(changes: u8) -> Ipv4Addr {
    match changes {
        0 => CLIENT,
        _ => Ipv4Addr::new(198, 51, 100, 100 + changes),
    }
}

/// The old address is gone before the new one is there, as with a phone that loses its network; or the other way around, as
/// with a laptop whose cable is put in.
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

/// The same IKE SA with one child: the client has not begun anew.
fn goes_on(client: &Charon, before: &IkeSa) -> Result {
    let now = client.only(ALICE)?;
    ensure!((&before.spi_i, &before.spi_r) == (&now.spi_i, &now.spi_r), "it had {before:?} and has {now:?}");
    now.child().map(drop)
}

fn roam(bed: &Bed) -> Result {
    let connected = Connected::with(bed, &Gateway::default(), &Settings::default(), |_| mobile())?;
    let before = connected.client.only(ALICE)?;
    let inner = before.virtual_addresses.iter().find_map(|address| address.parse().ok());
    let client = &connected.world.client;
    let pulse = Pulse::start(client, inner.context("no inner address")?, EVERY)?;
    let job = Job { server: server(false), from: None, bytes: 256 * MIB, seed: 9, in_flight: None };
    let download = http::download_in_background(client, job)?;
    for changes in 0..2 {
        pulse.wait_for(Instant::now(), FLOWING, PATIENCE)?;
        let begun = Instant::now();
        change_address(client, changes)?;
        eventually(PATIENCE, || {
            let sas = connected.node.sas()?;
            let told = sas.first().and_then(|sa| sa["peer_address"].as_str()).unwrap_or_default();
            let wanted = format!("{}:", address(changes + 1));
            ensure!(told.starts_with(&wanted), "the gateway has the client at {told}, not {wanted}");
            Ok(())
        })?;
        pulse.wait_for(Instant::now(), FLOWING, PATIENCE)?;
        let silence = pulse.longest_silence(begun).as_millis();
        bed.note(format_args!("{silence} ms without an answer at change {}", changes + 1));
    }
    ensure!(!download.is_finished(), "the download was over before the client had moved twice");
    http::finish(download)?;
    goes_on(&connected.client, &before)
}

fn kill(bed: &Bed) -> Result {
    let mut bridge = Bridge::loaded(bed, Shape::default(), &Gateway::default(), &Settings::default())?;
    bridge.client.load(&mobile())?;
    bridge.client.initiate(ALICE)?;
    bridge.ping()?;
    let before = bridge.client.only(ALICE)?;
    let proof = Proof::begin(&bridge, Extent::Whole)?;
    let pulse = Pulse::start(&bridge.cluster.client, bridge.inner()?, EVERY)?;
    for (changes, dies_after_ms) in (0..).zip(DIES_AFTER_MS) {
        let (owner, mark) = (bridge.owner()?, bridge.client.log_length());
        let new = address(changes + 1);
        // IKE behind its marker, from there.
        let said = format!("iifname out-client ip saddr {new} udp dport 4500 @th,64,32 0 counter");
        bridge.cluster.fabric.rule(&said)?;
        change_address(&bridge.cluster.client, changes)?;
        eventually(PATIENCE, || {
            ensure!(bridge.cluster.fabric.met()? > 0, "the client says nothing from {new}");
            Ok(())
        })?;
        std::thread::sleep(Duration::from_millis(dies_after_ms));
        let killed = Instant::now();
        bridge.cluster.kill(owner)?;
        pulse.wait_for(Instant::now(), FLOWING, PATIENCE).context(format!("from {new}"))?;
        let silence = pulse.longest_silence(killed).as_millis();
        bed.note(format_args!(
            "dead {dies_after_ms} ms after the first word from {new}: {silence} ms silence"
        ));
        eventually(PATIENCE, || {
            let sa = bridge.cluster.sa(&before)?;
            let told = sa["peer_address"].as_str().unwrap_or_default();
            ensure!(told.starts_with(&format!("{new}:")), "the gateway has the client at {told}, not {new}");
            Ok(())
        })?;
        // While a request of its own is unanswered strongSwan repeats it from the address that it had, and moves no more.
        bridge.client.wait_for_log(mark, "CHILD_SA closed", PATIENCE)?;
        bridge.cluster.heal()?;
        bridge.cluster.restart(owner)?;
        bridge.cluster.wait_ready()?;
        bridge.cluster.wait_balanced()?;
    }
    drop(pulse);
    goes_on(&bridge.client, &before)?;
    proof.end(bed, &bridge, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}
