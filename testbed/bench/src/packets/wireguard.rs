//! wireguard-go as the gateway and as its peer, with all offloads on. It compares with the case `aggregated`.

use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use testbed_net::fixtures::peered::Peered;
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::{CLIENT, NET, SERVER, echo_from, eventually};
use testbed_support::ensure;
use testbed_support::exec::Daemon;
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::{Bench, MEASURED, Subject};

pub const PROGRAM: &str = "wireguard-go";
const PORT: u16 = 51_820;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Private and public keys: the test vectors of RFC 7748, 6.1.
const KEYS: [(&str, &str); 2] = [
    (
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ),
    (
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ),
];

pub(super) fn run(bench: &mut Bench<'_>) -> Result {
    let mut cluster = Cluster::build(bench.env, ClusterSpec { nodes: 1, ..ClusterSpec::default() })?;
    let (edge, source) = (Edge::named("edge-1")?, Peered::source(1));
    cluster.kill(edge)?;
    let gateway = start(&cluster, cluster.machine(edge), 0, CLIENT, &format!("{source}/32"))?;
    let peer = start(&cluster, &cluster.client, 1, edge.outside(), NET)?;
    cluster.client.address("wg1", &format!("{source}/32"))?;
    cluster.server.ip(&format!("route add {source} via {}", edge.inside()))?;
    eventually(TIMEOUT, || echo_from(&cluster.client, SERVER.into(), None, 1))?;
    let subject = Subject {
        gateway: &cluster,
        pids: vec![gateway.pid()],
        peer_pids: vec![peer.pid()],
        host: &cluster.client,
        sources: vec![source],
        is_steered: true,
    };
    bench.measure(MEASURED, PROGRAM, &subject)
}

/// Starts end 0 or 1 of the tunnel, and routes `remote` into it.
fn start(cluster: &Cluster, machine: &Netns, end: usize, peer: Ipv4Addr, remote: &str) -> Result<Daemon> {
    let device = format!("wg{end}");
    let log = cluster.path(&format!("{device}.log"));
    let daemon = Daemon::start(machine.command(PROGRAM).args(["-f", &device]), &log)?;
    let path = format!("/var/run/wireguard/{device}.sock");
    let mut control = eventually(TIMEOUT, || UnixStream::connect(&path).context(&path))?;
    write!(control, "set=1\nprivate_key={}\nlisten_port={PORT}\n", KEYS[end].0)?;
    write!(control, "public_key={}\nendpoint={peer}:{PORT}\nallowed_ip={remote}\n\n", KEYS[1 - end].1)?;
    let mut response = String::new();
    BufReader::new(control).read_line(&mut response)?;
    ensure!(response.trim() == "errno=0", "{PROGRAM} rejected its configuration: {response}");
    machine.ip_all(&[&format!("link set {device} up"), &format!("route add {remote} dev {device}")])?;
    Ok(daemon)
}
