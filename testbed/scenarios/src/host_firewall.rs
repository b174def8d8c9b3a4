//! Three nodes behind the firewalls of docs/deploy/firewalls.md, with a full tunnel and source NAT.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use testbed_net::fixtures::internet::{self, REMOTE, gateway_toml};
use testbed_net::world::cluster::paths::LinkPath;
use testbed_net::world::firewall::Firewall;
use testbed_net::world::pontoon;

use crate::forwarding::separate_owner_from_holder;
use crate::prelude::*;
use crate::snat::{Stream, check_datagrams};

scenarios! {
    /// firewalld is reported until `setup` configures it; snat works, and the nodes' ports are closed to the tunnels
    "host_firewall::firewalld" => |env| managed(env, &FIREWALLD),
    /// the same with ufw
    "host_firewall::ufw" => |env| managed(env, &UFW),
    /// the manual's ruleset closes the nodes' ports to the tunnels
    "host_firewall::nftables" => nftables,
}

const TIMEOUT: Duration = Duration::from_secs(40);
/// The time after which a connection counts as dropped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SMALL_POOL: &str = "10.99.0.0/24";
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

struct Product {
    name: &'static str,
    /// The directory into which the package installs `node/dist/NAME`.
    definitions: &'static str,
    /// An administrator's rules, which open the ports to all and accept what comes from the tunnels.
    by_hand: &'static str,
    reload: &'static str,
}

const FIREWALLD: Product = Product {
    name: "firewalld",
    definitions: "/usr/lib",
    by_hand: "firewall-cmd --permanent --add-port=7400/tcp --add-port=7400/udp --add-port=9477/tcp
              firewall-cmd --permanent --zone=trusted --add-interface=pontoon0; firewall-cmd --reload",
    reload: "firewall-cmd --reload",
};

const UFW: Product = Product {
    name: "ufw",
    definitions: "/etc",
    by_hand: "ufw allow 7400; ufw allow 9477/tcp; ufw route allow in on pontoon0",
    reload: "ufw reload",
};

fn managed(env: &TestEnv, product: &Product) -> Result {
    let (mut fixture, remote) = start(env)?;
    let (cluster, program) = (&fixture.cluster, pontoon::program()?);
    let mut firewalls = Vec::new();
    for (index, edge) in cluster.edges().enumerate() {
        let (node, dir) = (cluster.node(edge), cluster.path(&edge.to_string()));
        let firewall = Firewall::start(product.name, cluster.machine(edge), &dir.join("firewall.log"))?;
        let setup =
            |dir: &Path, flags: &str| firewall.shell(&format!("{program:?} setup --dir {dir:?} {flags}"));
        if index == 0 {
            let blocked = [product.name, "UDP 500 and UDP 4500", "IP protocol 50", "TCP 7400 and UDP 7400"];
            eventually(TIMEOUT, || expect_text(&node.health_text("firewall-blocks")?, &blocked))?;
            node.wait_health("firewall-drops", Some(product.name), TIMEOUT)?;
            let (code, findings) = doctor(cluster, edge)?;
            expect_text(&findings, &[&blocked[..], &["firewall-drops"]].concat())?;
            ensure!(code == Some(1), "doctor exits with {code:?}");

            firewall.shell(product.by_hand)?;
            eventually(TIMEOUT, || {
                let text = node.health_text("firewall-drops")?;
                ensure!(text.contains("replies to snat") && !text.contains("traffic"), "{text}");
                Ok(())
            })?;
            let refusal = setup(&dir, "--firewall").err().context("setup needs no definitions")?;
            expect_text(&refusal.to_string(), &["install the definitions"])?;
        }
        firewall.shell(&format!("cp -r {ROOT:?}/node/dist/{} {}", product.name, product.definitions))?;
        if index == 1 {
            // Without the flag, a new node's commands are only printed. They work in a shell, and can be repeated.
            let flags = format!(
                "-o json --join --name new --address {SERVICE} --inside-address {INSIDE} --advertise {}",
                edge.link()
            );
            let report: Value = serde_json::from_str(&setup(&dir.join("new"), &flags)?).context("setup")?;
            expect_text(&doctor(cluster, edge)?.1, &["UDP 500"])?;
            for command in report["firewall"]["commands"].as_array().context("no commands")? {
                firewall.shell(command.as_str().context("no command")?)?;
            }
            let (_, findings) = doctor(cluster, edge)?;
            ensure!(
                !findings.contains("UDP 500") && !findings.contains(&edge.link().to_string()),
                "the printed commands leave a port blocked: {findings}"
            );
        }
        expect_text(&setup(&dir, "--firewall")?, &[&format!("{} is configured", product.name)])?;
        firewalls.push(firewall);
    }
    // Connections from before the firewall must not hide a closed port.
    restart_all(&mut fixture.cluster)?;
    fixture.client.initiate(ALICE)?;
    let (owner, _) = separate_owner_from_holder(&fixture)?;
    let mut stream = Stream::open(&fixture, &remote, REMOTE)?;
    check_datagrams(&fixture, &remote)?;
    Stream::open(&fixture, &fixture.cluster.server, SERVER)?.check()?;
    wait_no_findings(&fixture.cluster)?;

    fixture.cluster.fail_over(owner)?;
    stream.check().context("after a takeover")?;
    fixture.cluster.restart_and_rebalance(owner)?;
    firewalls.iter().try_for_each(|firewall| firewall.shell(product.reload).map(drop))?;
    stream.check().context("after a reload")?;

    masquerade(&fixture)?;
    check_ports(&fixture, false)?;
    check_return(&fixture)
}

/// Checks that a connection without source NAT survives when its tunnel returns to a node that has tracked it before.
fn check_return(fixture: &ClusterFixture) -> Result {
    /// More than the sockets buffer.
    const UNSEEN: usize = 16 << 20;
    let cluster = &fixture.cluster;
    let without_snat = gateway_toml(SMALL_POOL, "node").replace("snat", "# snat");
    cluster.any()?.apply(&without_snat)?;
    let segment = cluster.segment_of(&fixture.client.only_sa(ALICE)?)?.to_string();
    let mut connection = cluster.client.within(|| TcpStream::connect((SERVER, http::PORT)))??;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.write_all(format!("GET /bytes/{}/1 HTTP/1.1\r\n\r\n", 3 * UNSEEN).as_bytes())?;
    let first = fixture.owner()?;
    for owner in cluster.edges().filter(|edge| *edge != first).chain([first]) {
        cluster.any()?.cli_ok(&["segments", "move", &segment, &owner.to_string()])?;
        connection.read_exact(&mut vec![0; UNSEEN]).context(format!("a download through {owner}"))?;
    }
    Ok(())
}

fn nftables(env: &TestEnv) -> Result {
    let (fixture, remote) = start(env)?;
    let cluster = &fixture.cluster;
    fixture.client.initiate(ALICE)?;
    wait_no_findings(cluster)?;
    masquerade(&fixture)?;
    check_ports(&fixture, true)?;
    let ruleset = manual_ruleset()?
        .replace("{ 198.18.0.0/24", "{ 198.19.0.0/24, 198.18.0.0/24")
        .replace("\"eth2\"", "{ eth2, eth3 }");
    cluster.edges().try_for_each(|edge| cluster.machine(edge).load_ruleset(&ruleset))?;
    for edge in cluster.edges() {
        expect_text(&doctor(cluster, edge)?.1, &["when its tunnel returns"])?;
        cluster.machine(edge).sysctl("net.netfilter.nf_conntrack_tcp_be_liberal", "1")?;
    }
    check_ports(&fixture, false)?;
    check_datagrams(&fixture, &remote)?;
    wait_no_findings(cluster)
}

/// Returns the nftables ruleset that the manual recommends.
pub(super) fn manual_ruleset() -> Result<String> {
    let page = std::fs::read_to_string(Path::new(ROOT).join("docs/deploy/firewalls.md"))?;
    let block = page.split("```").find_map(|block| block.strip_prefix("text\n"));
    block.map(str::to_owned).context("the manual has no ruleset")
}

/// Starts nodes that have two `advertise` networks and serve the status page on all addresses.
fn start(env: &TestEnv) -> Result<(ClusterFixture, Netns)> {
    let spec = ClusterSpec { second_path: true, ..ClusterSpec::wan() };
    let (mut fixture, remote) = internet::start(env, spec, &gateway_toml(SMALL_POOL, &SERVICE.to_string()))?;
    // The client is also the nodes' next hop, and must not answer their network checks through its full tunnel.
    fixture.cluster.client.ip(&format!("rule add pref 1 from {CLIENT} lookup main"))?;
    for edge in fixture.cluster.edges() {
        let path = node_toml(&fixture.cluster, edge);
        std::fs::write(&path, std::fs::read_to_string(&path)?.replace(METRICS, "0.0.0.0:9477"))?;
    }
    restart_all(&mut fixture.cluster)?;
    Ok((fixture, remote))
}

fn restart_all(cluster: &mut Cluster) -> Result {
    exec::require("conntrack")?;
    cluster.edges().try_for_each(|edge| cluster.kill(edge).map(drop))?;
    for edge in cluster.edges() {
        cluster.machine(edge).run("conntrack", &["-F"])?;
        cluster.restart(edge)?;
    }
    cluster.wait_ready()?;
    cluster.wait_rebalanced()
}

/// Gives the client's packets the owner's addresses, which the other nodes' input chains accept.
fn masquerade(fixture: &ClusterFixture) -> Result {
    fixture.cluster.any()?.apply(&gateway_toml(SMALL_POOL, "node"))
}

/// Checks whether the client reaches each node's cluster ports and status page, with each node as its owner.
fn check_ports(fixture: &ClusterFixture, are_open: bool) -> Result {
    let cluster = &fixture.cluster;
    let segment = cluster.segment_of(&fixture.client.only_sa(ALICE)?)?.to_string();
    for owner in cluster.edges() {
        if fixture.owner()? != owner {
            cluster.any()?.cli_ok(&["segments", "move", &segment, &owner.to_string()])?;
        }
        Stream::open(fixture, &cluster.server, SERVER)?.check()?;
        let mut attempts = Vec::new();
        for edge in cluster.edges() {
            let ports = [(edge.link(), 7400), (LinkPath::Second.address(edge), 7400), (edge.inside(), 9477)];
            for address in ports.map(SocketAddr::from) {
                let limit = if are_open { TIMEOUT } else { CONNECT_TIMEOUT };
                attempts.push((
                    address,
                    cluster.client.spawn(move || TcpStream::connect_timeout(&address, limit))?,
                ));
            }
        }
        for (address, attempt) in attempts {
            let outcome = attempt.join().map_err(|_| "a thread panicked")??;
            ensure!(outcome.is_ok() == are_open, "a connection through {owner} to {address}: {outcome:?}");
        }
    }
    Ok(())
}

fn wait_no_findings(cluster: &Cluster) -> Result {
    cluster.wait_forwarding("inside")?;
    cluster.edges().try_for_each(|edge| {
        cluster.node(edge).wait_health("firewall-blocks", None, TIMEOUT)?;
        wait_eq(TIMEOUT, "doctor's result", (Some(0), String::new()), || doctor(cluster, edge))
    })
}

/// Returns doctor's exit code, and its warnings and failures except those about the test machine's disk.
fn doctor(cluster: &Cluster, edge: Edge) -> Result<(Option<i32>, String)> {
    let output =
        cluster.node(edge).cli(&["doctor", "--config", &node_toml(cluster, edge).to_string_lossy()])?;
    expect_text(&output.stdout, &["rules for the guard", "rules for forwarding", "rules for snat"])?;
    let findings = output.stdout.lines().filter(|line| line.starts_with("warn") || line.starts_with("fail"));
    Ok((
        output.code,
        findings.filter(|line| !line.contains("fdatasync") && !line.contains("disk-")).collect(),
    ))
}

fn node_toml(cluster: &Cluster, edge: Edge) -> PathBuf {
    cluster.path(&format!("{edge}/node.toml"))
}
