//! Two sites, each a cluster of three nodes of ours, that keep one tunnel between them.
//!
//! ```text
//!   server 10.10.0.9 ── lyon: edge-1, -2, -3 ══ paris: edge-1, -2, -3 ── 10.20.0.9 server
//! ```

use std::path::Path;
use std::time::Duration;

use super::Scenario;
use crate::checkers::i1_no_repeats;
use crate::checkers::pcap::{self, Packet};
use crate::ensure;
use crate::fixtures::single_node::{ESP, IKE};
use crate::net::world::capture::Extent;
use crate::net::world::cluster::{Cluster, Edge, Shape};
use crate::net::world::fabric::Net;
use crate::net::world::site::Site;
use crate::net::world::{Bed, SERVER, SERVICE, echo_from, eventually};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[Scenario {
    name: "s10-sites",
    what: "two clusters call each other, and lose the tunnel's owner on one side, then on the other",
    run: sites,
}];

const PATIENCE: Duration = Duration::from_secs(40);
/// Of two calls that have crossed one has gone by then.
const SETTLED: Duration = Duration::from_secs(3);

fn toml(site: Site, start: &str) -> String {
    let (us, them) = match site {
        Site::First => ("lyon", "paris"),
        Site::Second => ("paris", "lyon"),
    };
    let other = site.other();
    let (address, ours, theirs) = (other.at(SERVICE), site.net(), other.net());
    format!(
        r#"version = 1
[connections.{them}]
local  = {{ id = "{us}", auth = "psk" }}
remote = {{ address = "{address}", id = "{them}", auth = "psk" }}
ike    = ["{IKE}"]
start  = "{start}"
dpd    = "5s"

[connections.{them}.children.net]
local_ts  = ["{ours}"]
remote_ts = ["{theirs}"]
esp       = ["{ESP}"]

[secrets.{them}]
ids = ["{them}"]
psk = {{ file = "clients.psk" }}
"#
    )
}

fn sites(bed: &Bed) -> Result {
    let build = |site| Cluster::start(bed, Shape { site, ..Shape::unhurried() }, &toml(site, "none"));
    let mut clusters = [build(Site::First)?, build(Site::Second)?];
    clusters[0].fabric.join(&clusters[1].fabric)?;
    clusters.iter().try_for_each(Cluster::turn_offloads_off)?;
    let capture = clusters[0].capture(Extent::Heads)?;

    // Both at once.
    let [lyon, paris] = &clusters;
    std::thread::scope(|scope| -> Result {
        let theirs = scope.spawn(|| paris.any()?.apply(&toml(Site::Second, "always")));
        lyon.any()?.apply(&toml(Site::First, "always"))?;
        theirs.join().map_err(|_| "the other site panicked")?
    })?;
    let tunnel = one_tunnel(&clusters)?;
    pass(&clusters)?;

    for site in 0..clusters.len() {
        let owner = owner(&clusters[site])?;
        clusters[site].kill(owner)?;
        eventually(PATIENCE, || pass(&clusters))?;
        ensure!(one_tunnel(&clusters)? == tunnel, "another tunnel has come up when {owner} died");
        clusters[site].restart(owner)?;
        clusters[site].wait_ready()?;
        clusters[site].wait_balanced()?;
        pass(&clusters)?;
    }
    ensure!(one_tunnel(&clusters)? == tunnel, "another tunnel has come up in the end");

    let seen = outside(&clusters[0], &capture.stop()?)?;
    i1_no_repeats::check(&seen).must_hold("I1")?;
    bed.note(format_args!(
        "one tunnel from the beginning to the end; I1 holds for {} packets of both sites",
        seen.len()
    ));
    Ok(())
}

/// The only IKE SA between the two, by the word of both, once none other comes and goes any more: its SPIs.
fn one_tunnel(clusters: &[Cluster; 2]) -> Result<[String; 2]> {
    let look = || -> Result<[String; 2]> {
        let mut told = Vec::new();
        for cluster in clusters {
            let sas = cluster.any()?.sas()?;
            ensure!(sas.len() == 1, "{} IKE SAs: {sas:?}", sas.len());
            let children = sas[0]["children"].as_array().map_or(0, Vec::len);
            ensure!(children == 1 && sas[0]["state"] == "established", "{:?}", sas[0]);
            let spi = |of: &str| sas[0][of].as_str().map(str::to_owned).context("an SPI");
            told.push([spi("spi_i")?, spi("spi_r")?]);
        }
        ensure!(told[0] == told[1], "the sites have different IKE SAs: {told:?}");
        told.pop().context("two sites")
    };
    eventually(PATIENCE, || {
        let before = look()?;
        std::thread::sleep(SETTLED);
        ensure!(look()? == before, "tunnels still come and go");
        Ok(before)
    })
}

/// Which node of a site processes the tunnel.
fn owner(cluster: &Cluster) -> Result<Edge> {
    let sas = cluster.any()?.sas()?;
    Edge::named(sas.first().context("no tunnel")?["owner"].as_str().context("the tunnel has no owner")?)
}

/// From each server to the other one.
fn pass(clusters: &[Cluster; 2]) -> Result {
    echo_from(&clusters[0].server, Site::Second.at(SERVER).into(), None, 5).context("from lyon")?;
    echo_from(&clusters[1].server, SERVER.into(), None, 5).context("from paris")
}

/// What crossed between the sites, and what the first one sent besides.
fn outside(cluster: &Cluster, file: &Path) -> Result<Vec<Packet>> {
    let (ports, mut packets) = (cluster.fabric.ports()?, Vec::new());
    pcap::for_each(file, |packet| {
        if ports.get(&packet.via).is_some_and(|port| port.net == Net::Outside) {
            packets.push(packet);
        }
        Ok(())
    })?;
    Ok(packets)
}
