//! Two sites, each a pontoon cluster of three nodes, keep one tunnel between them.
//!
//! ```text
//!   server 10.10.0.9 ── lyon: edge-1, -2, -3 ══ paris: edge-1, -2, -3 ── 10.20.0.9 server
//! ```

use testbed_checkers::i1_no_repeats;
use testbed_checkers::pcap::{self, Packet};
use testbed_net::world::site::Site;

use crate::prelude::*;

scenarios! {
    /// two clusters initiate to each other; the tunnel's owner is killed on each side in turn
    "initiator::site_to_site" => sites,
}

const TIMEOUT: Duration = Duration::from_secs(40);
/// Time within which one of two simultaneously initiated IKE SAs is deleted.
const SETTLE_TIME: Duration = Duration::from_secs(3);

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

fn sites(env: &TestEnv) -> Result {
    let build =
        |site| Cluster::start(env, ClusterSpec { site, ..ClusterSpec::relaxed() }, &toml(site, "none"));
    let mut clusters = [build(Site::First)?, build(Site::Second)?];
    clusters[0].fabric.join(&clusters[1].fabric)?;
    clusters.iter().try_for_each(Cluster::turn_offloads_off)?;
    let capture = clusters[0].capture(SnapLen::Headers)?;

    // Both sites initiate simultaneously.
    let [lyon, paris] = &clusters;
    std::thread::scope(|scope| -> Result {
        let theirs = scope.spawn(|| paris.any()?.apply(&toml(Site::Second, "always")));
        lyon.any()?.apply(&toml(Site::First, "always"))?;
        theirs.join().map_err(|_| "the other site panicked")?
    })?;
    let tunnel = one_tunnel(&clusters)?;
    check_traffic(&clusters)?;

    for site in 0..clusters.len() {
        let owner = owner(&clusters[site])?;
        clusters[site].kill(owner)?;
        eventually(TIMEOUT, || check_traffic(&clusters))?;
        ensure!(one_tunnel(&clusters)? == tunnel, "the tunnel was replaced when {owner} was killed");
        clusters[site].restart_and_rebalance(owner)?;
        check_traffic(&clusters)?;
    }
    ensure!(one_tunnel(&clusters)? == tunnel, "the tunnel was replaced by the end of the run");

    let seen = outside(&clusters[0], &capture.stop()?)?;
    i1_no_repeats::check(&seen).must_hold("I1")?;
    env.note(format_args!("one tunnel throughout; I1 holds for {} packets of both sites", seen.len()));
    Ok(())
}

/// Waits until both sites report the same single, stable IKE SA, and returns its SPIs.
fn one_tunnel(clusters: &[Cluster; 2]) -> Result<[String; 2]> {
    let read_spis = || -> Result<[String; 2]> {
        let mut reported = Vec::new();
        for cluster in clusters {
            let sa = cluster.any()?.only_sa()?;
            let children = sa["children"].as_array().map_or(0, Vec::len);
            ensure!(children == 1 && sa["state"] == "established", "{sa}");
            let spi = |of: &str| sa[of].as_str().map(str::to_owned).context("an SPI");
            reported.push([spi("spi_i")?, spi("spi_r")?]);
        }
        ensure!(reported[0] == reported[1], "the sites have different IKE SAs: {reported:?}");
        reported.pop().context("two sites")
    };
    eventually(TIMEOUT, || {
        let before = read_spis()?;
        std::thread::sleep(SETTLE_TIME);
        ensure!(read_spis()? == before, "the IKE SA is not stable yet");
        Ok(before)
    })
}

/// Returns the node of a site that owns the tunnel.
fn owner(cluster: &Cluster) -> Result<Edge> {
    let sas = cluster.any()?.sas()?;
    Edge::named(sas.first().context("no tunnel")?["owner"].as_str().context("the tunnel has no owner")?)
}

/// Checks that each site's server reaches the other.
fn check_traffic(clusters: &[Cluster; 2]) -> Result {
    echo_from(&clusters[0].server, Site::Second.at(SERVER).into(), None, 5).context("from lyon")?;
    echo_from(&clusters[1].server, SERVER.into(), None, 5).context("from paris")
}

/// Returns the packets on the first site's outer network, which include all traffic between the sites.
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
