//! dnsmasq on every node answers the DHCPINFORM by which Windows asks for routes (docs/clients/windows-routes.md).
//!
//! The client is strongSwan, and the scenario sends the request through its tunnel.

use std::net::UdpSocket;

use crate::prelude::*;

scenarios! {
    /// the manual's dnsmasq returns option 249: after a takeover, from a restarted node, and under access rules
    "windows_routes::dhcp_inform" => dhcp_inform,
}

const PAGE: &str = "clients/windows-routes.md";
const TIMEOUT: Duration = Duration::from_secs(20);

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
/// The length of a DHCP message before its magic cookie (RFC 2131, 2).
const HEADER_LEN: usize = 236;
const MAGIC_COOKIE: [u8; 4] = [99, 130, 83, 99];
const OPTION_MESSAGE_TYPE: u8 = 53;
const OPTION_PARAMETER_REQUEST: u8 = 55;
const OPTION_ROUTES: u8 = 249;
const OPTION_END: u8 = 255;
const DHCPACK: u8 = 5;
const DHCPINFORM: u8 = 8;

/// The manual's routes, each as its prefix length, significant octets and router (RFC 3442).
const ROUTES: &[u8] = &[24, 10, 10, 0, 0, 0, 0, 0, 16, 10, 20, 0, 0, 0, 0];

fn dhcp_inform(env: &TestEnv) -> Result {
    exec::require("dnsmasq")?;
    let gateway = gateway()?;
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &gateway)?;
    let _servers = cluster.edges().map(|edge| dnsmasq(&cluster, edge)).collect::<Result<Vec<_>>>()?;
    let client = cluster.start_client(&Settings { tunnels_gateway: true, ..Settings::default() })?;
    // Windows proposes all addresses, and lets the gateway narrow them.
    client.connect(&Connection { remote_ts: vec!["0.0.0.0/0".into()], ..Connection::ipv4_client(ALICE) })?;
    let sa = client.only_sa(ALICE)?;
    wait_routes(&cluster, &sa)?;

    let first = cluster.owner_of(&sa)?;
    cluster.fail_over(first)?;
    wait_routes(&cluster, &sa).context("after a takeover")?;

    // This node's dnsmasq is older than its TUN device.
    cluster.restart_and_rebalance(first)?;
    if cluster.owner_of(&sa)? != first {
        cluster.move_segment(cluster.segment_of(&sa)?, first)?;
    }
    wait_routes(&cluster, &sa).context("after a move to the restarted node")?;

    let with_rule = |to: &str| {
        let gateway = gateway.replace("[connections.clients]\n", "[connections.clients]\naccess = 'rules'\n");
        cluster.any()?.apply(&format!("{gateway}\n[access.all]\ngroups = ['*']\nto = ['{to}']\n"))
    };
    with_rule(NET)?;
    wait_until!(TIMEOUT, inform(&cluster.client, &sa).is_err(), "the request passes without a rule")?;
    with_rule("255.255.255.255[udp/67]")?;
    wait_routes(&cluster, &sa).context("with the manual's access rule")
}

/// Returns the default gateway with the manual's `local_ts`.
fn gateway() -> Result<String> {
    let local_ts = |toml: &str| {
        toml.lines().find(|line| line.starts_with("local_ts")).map(str::to_owned).context("no local_ts")
    };
    let default = Gateway::default().toml();
    let example = manual_block(PAGE, "Setting up", "toml")?;
    Ok(default.replace(&local_ts(&default)?, &local_ts(&example)?))
}

fn dnsmasq(cluster: &Cluster, edge: Edge) -> Result<Daemon> {
    let dir = cluster.path(&format!("{edge}/dnsmasq"));
    let config = manual_block(PAGE, "Setting up", "ini")?;
    write_files(&dir, &[("dnsmasq.conf", config.as_str())])?;
    let mut command = cluster.machine(edge).command("dnsmasq");
    command.args(["--no-daemon", "-C"]).arg(dir.join("dnsmasq.conf"));
    Daemon::start(&mut command, &dir.join("log"))
}

/// Waits until the tunnel's owner answers with the manual's routes.
fn wait_routes(cluster: &Cluster, sa: &IkeSa) -> Result {
    eventually(TIMEOUT, || {
        let (server, reply) = inform(&cluster.client, sa)?;
        let owner = cluster.owner_of(sa)?;
        ensure!(server == IpAddr::V4(owner.inside()), "{server} answered, and the owner is {owner}");
        ensure!(option(&reply, OPTION_MESSAGE_TYPE) == Some(&[DHCPACK][..]), "not a DHCPACK: {reply:?}");
        let routes = option(&reply, OPTION_ROUTES);
        ensure!(routes == Some(ROUTES), "option 249 is {routes:?}");
        Ok(())
    })
}

/// Broadcasts a DHCPINFORM from the leased address. Returns the source of the reply, and the reply.
fn inform(client: &Netns, sa: &IkeSa) -> Result<(IpAddr, Vec<u8>)> {
    let IpAddr::V4(leased) = sa.inner()? else { return Err("the client has no IPv4 address".into()) };
    let socket = client.within(move || UdpSocket::bind((leased, CLIENT_PORT)))?.context("the DHCP socket")?;
    socket.set_broadcast(true)?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send_to(&request(leased), (Ipv4Addr::BROADCAST, SERVER_PORT)).context("send DHCPINFORM")?;
    let mut reply = [0; 1500];
    let (length, from) = socket.recv_from(&mut reply).context("no reply to DHCPINFORM")?;
    Ok((from.ip(), reply[..length].to_vec()))
}

fn request(leased: Ipv4Addr) -> Vec<u8> {
    let mut message = vec![0; HEADER_LEN];
    // BOOTREQUEST, from a device that is not Ethernet and has no hardware address.
    message[..2].copy_from_slice(&[1, 8]);
    // `ciaddr`, by which the server finds the pool.
    message[12..16].copy_from_slice(&leased.octets());
    message.extend(MAGIC_COOKIE);
    message.extend([OPTION_MESSAGE_TYPE, 1, DHCPINFORM]);
    message.extend([OPTION_PARAMETER_REQUEST, 1, OPTION_ROUTES]);
    message.push(OPTION_END);
    message
}

/// Returns the value of an option. dnsmasq puts no padding between options.
fn option(message: &[u8], wanted: u8) -> Option<&[u8]> {
    let mut options = message.get(HEADER_LEN + MAGIC_COOKIE.len()..)?;
    while let [code, length, rest @ ..] = options {
        let (value, following) = rest.split_at_checked(usize::from(*length))?;
        if *code == wanted {
            return Some(value);
        }
        options = following;
    }
    None
}
