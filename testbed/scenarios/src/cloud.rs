//! Hosts that have the service address themselves, as cloud VMs do. pontoon serves on it and never removes it.
//!
//! ```text
//!   client 198.51.100.10 ── .1 provider 10.0.0.1 ── 10.0.0.5 vm        the provider maps 198.51.100.1 to 10.0.0.5
//!                                 10.10.0.1 └── 10.10.0.9 server
//! ```

use std::os::unix::fs::PermissionsExt;

use testbed_net::world::pontoon;
use testbed_support::{netns, root};

use crate::prelude::*;
use crate::steering::set_next_hops;

scenarios! {
    /// the manual's VM with one address, behind a 1:1 NAT: connect, a new port of the client, kill, restart with another address, stop
    "cloud::vm" => single_vm,
    /// every node has the service address on `lo`: takeover and stop
    "cloud::cluster" => cluster,
    /// the shipped hook moves the address at a stand-in provider with a source filter: takeover, failure, retry
    "cloud::hook" => hook,
    /// the shipped hook alone, with stand-ins for `aws` and `curl`: the sources of the region, and IPv6
    "cloud::hook_example" => hook_example,
}

const VM: &str = "10.0.0.5";
/// The VM's address after a restart, as a container gets one.
const NEXT_VM: &str = "10.0.0.6";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the first code block in `language` of a section of docs/deploy/networks.md.
pub(super) fn manual_example(heading: &str, language: &str) -> Result<String> {
    manual_block("deploy/networks.md", heading, language)
}

fn single_vm(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let (provider, vm) = (&*world.gateway, Netns::create("vm")?);
    world.assign_service_addresses()?;
    netns::add_veth(&vm, "eth0", provider, "vm")?;
    provider.ip_all(&["address add 10.0.0.1/24 dev vm", &format!("route add {POOL} via {VM}")])?;
    translate(provider, VM, 4_500)?;
    // A small MTU shows that the TUN's is derived from this device, and not from the TUN's copy of the address.
    vm.ip_all(&[
        "link set eth0 mtu 1460",
        &format!("address add {VM}/24 dev eth0"),
        "route add default via 10.0.0.1",
    ])?;
    provider.ip("link set vm mtu 1460")?;
    vm.sysctl("net.ipv4.ip_forward", "1")?;

    let (config, socket) = (world.path("node.toml"), world.path("control.sock"));
    let example = manual_example("A cloud VM with one address", "toml")?;
    let node_toml = format!(
        "data_dir = \"data\"\n{example}[control]\nsocket = \"control.sock\"\n[timing]\nprofile = \"wan\"\n"
    );
    let program = pontoon::program()?.to_string_lossy().into_owned();
    let cli = |line: &str, file: Option<&Path>| {
        exec::run(vm.command(&program).arg("--socket").arg(&socket).args(line.split(' ')).args(file))
    };
    std::fs::write(&config, node_toml.replace("external", "announce"))?;
    for command in ["run --config", "doctor --config"] {
        let refusal =
            cli(command, Some(&config)).err().context(format!("`{command}` accepts announce"))?.to_string();
        ensure!(
            refusal.contains("outside.steering = \"external\"") && !refusal.contains("remove"),
            "{refusal}"
        );
    }
    std::fs::write(&config, &node_toml)?;
    let start =
        || Daemon::start(vm.command(&program).args(["run", "--config"]).arg(&config), &world.path("log"));
    let mut daemon = start()?;
    eventually(TIMEOUT, || cli("init", None))?;
    let gateway = Gateway { pools: vec![POOL.into()], ..Gateway::default() };
    write_files(&world.path(""), &[("gateway.toml", &gateway.toml()), ("clients.psk", PSK)])?;
    cli("config apply", Some(&world.path("gateway.toml")))?;
    cli("wait --for ready", None)?;
    let findings = cli("doctor --config", Some(&config))?;
    ensure!(!findings.contains("ipv6"), "doctor mentions IPv6 on a node without it: {findings}");

    let client = world.start_client(&Settings::default())?;
    client.connect(&Connection { mobike: true, ..Connection::ipv4_client(ALICE) })?;
    ensure!(client.log().contains("remote host is behind NAT"), "the client detects no NAT");
    transfer_both_ways(&world.client, server(false), MIB / 4)?;
    client.rekey_ike(ALICE)?;
    expect_text(&vm.ip("link show pontoon0")?, &["mtu 1391 "])?;
    translate(provider, VM, 61_000)?;
    eventually(Duration::from_secs(10), || world.ping(server(false), 3))
        .context("from the client's new port")?;

    daemon.kill()?;
    check_has_address(&vm, "eth0", VM)?;
    let mut daemon = start()?;
    eventually(TIMEOUT, || world.ping(server(false), 3)).context("after a restart")?;

    daemon.kill()?;
    vm.ip_all(&[
        &format!("address del {VM}/24 dev eth0"),
        &format!("address add {NEXT_VM}/24 dev eth0"),
        "route replace default via 10.0.0.1",
    ])?;
    provider.ip(&format!("route replace {POOL} via {NEXT_VM}"))?;
    translate(provider, NEXT_VM, 61_000)?;
    std::fs::write(&config, node_toml.replace(VM, NEXT_VM))?;
    let mut daemon = start()?;
    eventually(TIMEOUT, || world.ping(server(false), 3)).context("after a restart with another address")?;
    ensure!(daemon.stop(TIMEOUT)?.success(), "the daemon did not stop cleanly");
    check_has_address(&vm, "eth0", NEXT_VM)?;
    world
        .client
        .run("ping", &["-nqc1", "-W3", &SERVICE.to_string()])
        .context("the VM after the stop")
        .map(drop)
}

/// Makes `provider` a stateless 1:1 NAT to `vm`, and also the client's NAT, which maps its port 4500 to `port`.
fn translate(provider: &Netns, vm: &str, port: u16) -> Result {
    provider.load_ruleset(&format!(
        "table ip nat {{
           chain in {{
             type filter hook prerouting priority -300;
             ip daddr {SERVICE} udp sport 4500 udp sport set {port}
             ip daddr {SERVICE} ip daddr set {vm}
           }}
           chain out {{
             type filter hook postrouting priority 100;
             ip daddr {CLIENT} udp dport != {{ 500, {port} }} drop
             ip daddr {CLIENT} udp dport {port} udp dport set 4500
             ip daddr {CLIENT} ip saddr {vm} ip saddr set {SERVICE}
           }}
         }}"
    ))
}

fn cluster(env: &TestEnv) -> Result {
    let spec = ClusterSpec { steering: "external", ..ClusterSpec::wan() };
    let mut fixture = ClusterFixture::without_tunnel(env, spec)?;
    for edge in fixture.cluster.edges() {
        fixture.cluster.machine(edge).address("lo", &format!("{SERVICE}/32"))?;
    }
    set_next_hops(&fixture, &fixture.cluster.present())?;
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    let owner = fixture.owner()?;
    fixture.cluster.kill(owner)?;
    set_next_hops(&fixture, &fixture.cluster.present())?;
    fixture.cluster.wait_served()?;
    fixture.ping().context("after the takeover")?;
    fixture.cluster.restart_and_wait(owner)?;
    fixture.cluster.stop(owner)?;
    check_has_address(fixture.cluster.machine(owner), "lo", &SERVICE.to_string())?;
    fixture.ping()
}

/// A stand-in for `aws`, for which the ID of an interface is its MAC address. It fails if it has a capability.
const AWS: &str = r#"#!/bin/sh
set -eu
[ ! -e "$0.down" ] || { echo RequestLimitExceeded >&2; exit 254; }
grep -q '^CapPrm:.0*$' /proc/self/status
case $2 in
describe-network-interfaces) echo "${4##*=}" ;;
assign-private-ip-addresses) echo "$7 $5" > "$0.requests" ;;
*) exit 252 ;;
esac
"#;

/// Serves the requests of `AWS`: the client's machine exchanges the packets of an address with one interface only.
const PROVIDER: &str = r#"while read -r address mac; do
    nft "table netdev provider; flush table netdev provider; table netdev provider { chain sources {
        type filter hook ingress device eth0 priority 0; ip saddr $address ether saddr != $mac drop; }; }"
    ip neighbour replace "$address" lladdr "$mac" dev eth0 nud permanent
done <> "$0""#;

fn hook(env: &TestEnv) -> Result {
    let mut cluster = Cluster::build(env, ClusterSpec::wan())?;
    let bin = cluster.path("bin");
    let path = install_stand_ins(&bin, AWS)?;
    let with_hook = format!("[outside]\nhook = \"{}\"", bin.join("holder").display());
    std::fs::copy(root().join("node/dist/holder-aws"), bin.join("holder"))?;
    let requests = bin.join("aws.requests");
    exec::run(Command::new("mkfifo").arg(&requests))?;
    let _provider = Daemon::start(
        cluster.client.command("sh").args(["-ec", PROVIDER]).arg(requests),
        &cluster.path("provider"),
    )?;
    cluster.isolate_nodes()?;
    for edge in cluster.edges() {
        cluster.supervise(edge, vec![("PATH", path.clone())]);
        cluster.restart_with_node_toml(edge, |text| text.replace("[outside]", &with_hook))?;
    }
    cluster.form(3, &Gateway::default().toml())?;
    // The next holder has executed itself again, and must still reach its hook runner.
    for edge in cluster.edges().skip(1) {
        cluster.leave(edge)?;
        cluster.join(edge)?;
    }
    cluster.wait_rebalanced()?;
    ensure!(cluster.holder()? == Edge::named("edge-1")?, "a join has moved the address");
    // As the provider's agent does.
    let holder = cluster.holder()?;
    cluster.machine(holder).address(OUTER_DEVICE, &format!("{SERVICE}/32"))?;
    let client = cluster.start_client(&Settings::default())?;
    client.connect(&Connection::ipv4_client(ALICE))?;
    let segment = cluster.movable_segment(&client, ALICE)?;
    cluster.move_segment(segment, cluster.other_than(&[cluster.holder()?])?)?;
    transfer_both_ways(&cluster.client, server(false), MIB / 4).context("through the holder")?;
    client.rekey_ike(ALICE).context("through the holder")?;
    let is_cut_off = cluster.node(holder).log().contains("code=cut-off");
    ensure!(
        !is_cut_off && cluster.holder()? == holder,
        "{holder} gave up because its device has the address"
    );

    write_files(&bin, &[("aws.down", "")])?;
    cluster.kill(cluster.holder()?)?;
    eventually(TIMEOUT, || {
        expect_text(&cluster.node(cluster.holder()?).health_text("hook-failed")?, &["RequestLimitExceeded"])
    })?;
    ensure!(cluster.ping(server(false), 1).is_err(), "the address moved without the hook");
    std::fs::remove_file(bin.join("aws.down"))?;
    cluster.node(cluster.holder()?).wait_health("hook-failed", None, TIMEOUT)?;
    transfer_both_ways(&cluster.client, server(false), MIB / 4).context("after the takeover")?;
    cluster.restart_and_wait(holder).context("a start with the address on the device")?;
    check_has_address(cluster.machine(holder), OUTER_DEVICE, &SERVICE.to_string())
}

/// A stand-in for `aws` that prints its changes. This host has 2001:db8::1, another one ::2, and none has ::3.
const AWS_PRINTING: &str = r#"#!/bin/sh
set -eu
case $* in
"configure get region") echo "$CONFIGURED" ;;
*SubnetId*) echo subnet-1 ;;
*mac-address* | *"=2001:db8::1 "*subnet-1*) echo eni-own ;;
*"=2001:db8::2 "*subnet-1*) echo eni-other ;;
*describe-network-interfaces*) echo None ;;
*) echo "$AWS_DEFAULT_REGION $*" ;;
esac
"#;

/// A stand-in for `curl` that responds like the metadata service, and opens no connection.
const CURL: &str = r#"#!/bin/sh
[ -z "$NO_METADATA" ] || exit 7
case $* in
*PUT*/latest/api/token) printf abc ;;
*"X-aws-ec2-metadata-token: abc"*/latest/meta-data/placement/region) printf metadata-1 ;;
*) exit 22 ;;
esac
"#;

fn hook_example(env: &TestEnv) -> Result {
    let (machine, path) = (Netns::create("vm")?, install_stand_ins(&env.path("bin"), AWS_PRINTING)?);
    let run = |variables: &[(&str, &str)], addresses: &str| {
        let mut command = machine.command(root().join("node/dist/holder-aws"));
        command.env_clear().env("PATH", &path).env("PONTOON_DEVICE", "lo").envs(variables.iter().copied());
        exec::run(command.args(addresses.split(' ')))
    };
    let calls = run(&[], "2001:db8::1 10.0.0.7 2001:db8::2 10.0.0.8 2001:db8::3")?;
    let expected = [
        "assign-private-ip-addresses --allow-reassignment --network-interface-id eni-own --private-ip-addresses 10.0.0.7 10.0.0.8",
        "unassign-ipv6-addresses --network-interface-id eni-other --ipv6-addresses 2001:db8::2",
        "assign-ipv6-addresses --network-interface-id eni-own --ipv6-addresses 2001:db8::2",
        "assign-ipv6-addresses --network-interface-id eni-own --ipv6-addresses 2001:db8::3",
    ];
    ensure!(
        calls.lines().eq(expected.map(|call| format!("metadata-1 ec2 {call}"))),
        "the hook called:\n{calls}"
    );
    for source in ["AWS_REGION", "AWS_DEFAULT_REGION", "CONFIGURED"] {
        let calls = run(&[(source, "given-1")], "2001:db8::3")?;
        ensure!(calls.trim() == format!("given-1 ec2 {}", expected[3]), "with {source}: {calls}");
    }
    let failure =
        run(&[("NO_METADATA", "1")], "10.0.0.7").err().context("the hook succeeds without a region")?;
    expect_text(&failure.to_string(), &["set AWS_REGION"])
}

/// Writes the programs `aws` and `curl` into `bin`, and returns a `PATH` that prefers them.
fn install_stand_ins(bin: &Path, aws: &str) -> Result<String> {
    for (name, script) in [("aws", aws), ("curl", CURL)] {
        write_files(bin, &[(name, script)])?;
        std::fs::set_permissions(bin.join(name), PermissionsExt::from_mode(0o755))?;
    }
    Ok(format!("{}:{}", bin.display(), std::env::var("PATH").context("PATH")?))
}

fn check_has_address(machine: &Netns, device: &str, ip: &str) -> Result {
    expect_text(&machine.ip(&format!("address show dev {device}"))?, &[&format!("inet {ip}/")])
}
