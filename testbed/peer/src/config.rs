//! The addresses of a run, and the gateway's configuration. The seed chooses its lifetimes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crypto::cipher::Cipher;
use ipsec::client;
use ipsec::policy::{Dialect, Gateway, Network};
use node_config::GatewaySource;

use crate::random::Random;

pub const GATEWAY: IpAddr = ip(192, 0, 2, 1);
pub const GATEWAY_NAT_T: SocketAddr = SocketAddr::new(GATEWAY, 4_500);
pub const BYSTANDER: IpAddr = ip(203, 0, 113, 1);
/// The public address of all honest neighbours.
pub const NEIGHBOURS: IpAddr = ip(203, 0, 113, 2);
/// The responder of the connection that the gateway initiates.
pub const DIALLED: IpAddr = ip(198, 51, 100, 200);
/// A host without credentials that receives at its address.
pub const FLOODER: IpAddr = ip(198, 18, 0, 1);
/// A host behind the gateway.
pub const SERVER: IpAddr = ip(10, 10, 0, 7);

pub const LOCAL_TS: [&str; 2] = ["10.10.0.0/16", "fd00:10::/32"];
pub const SITES_TS: [&str; 2] = ["172.16.0.0/12", "fd00:16::/32"];
pub const DIALLED_TS: [&str; 2] = ["10.20.0.0/16", "fd00:20::/32"];
pub const BRANCH_TS: [&str; 2] = ["10.30.1.0/24", "10.30.2.0/24"];

pub const PSK: &str = "correct horse battery staple";

/// The most logins of one identity on the connection `never`.
pub const MAX_TUNNELS: usize = 10;

pub const fn ip(a: u8, b: u8, c: u8, d: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

pub fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns a source address at which no host of the run receives.
pub fn spoofed(random: &mut Random) -> SocketAddr {
    SocketAddr::new(ip(100, 64, random.below(256) as u8, random.below(256) as u8), 4_500)
}

pub fn is_spoofed(address: SocketAddr) -> bool {
    (ip(100, 64, 0, 0)..=ip(100, 64, 255, 255)).contains(&address.ip())
}

pub fn network(text: &str) -> Network {
    let parse = |(address, prefix): (&str, &str)| {
        Some(Network { address: address.parse().ok()?, prefix: prefix.parse().ok()? })
    };
    text.split_once('/').and_then(parse).expect("the text is a prefix")
}

/// Configures the built-in client to lease an address.
pub fn client(address: IpAddr, identity: &str, psk: &str) -> client::Config {
    client::Config::new(address, GATEWAY, identity, psk.as_bytes(), Cipher::AesGcm128, network(LOCAL_TS[0]))
}

/// Generates the configuration. The bystander shares its small pool with the connection `replace`.
pub fn gateway(dials: bool, random: &mut Random) -> Gateway {
    let mut toml = format!(
        r#"version = 1
        [pools.shared]
        addresses = "10.99.0.0/28"
        [pools.devices]
        addresses = ["10.98.0.0/24", "fd00:98::/120"]
        [pools.home]
        addresses = "10.97.0.0/24"
        [pools.kiosk]
        addresses = "10.96.0.1-10.96.0.2"
        [secrets.all]
        ids = ["*"]
        psk = "{PSK}"
        "#
    );
    let local_ts = format!("local_ts = {LOCAL_TS:?}");
    let start = if dials { "always" } else { "none" };
    let dialled = format!("remote.address = '{DIALLED}'\nstart = '{start}'");
    let (replace, never, sites) = (limits(random), limits(random), limits(random));
    for (name, id, keys, child) in [
        // With ports in the selector, a fragment has to wait for the first one of its datagram.
        ("bystander", "bystander.test", "pool = 'shared'".into(), format!("local_ts = '{SERVER}[udp/7]'")),
        ("replace", "replace.test", format!("pool = 'shared'\n{replace}"), local_ts.clone()),
        (
            "never",
            "never.test",
            format!("pool = 'devices'\nunique = 'never'\nmax_tunnels = {MAX_TUNNELS}\n{never}"),
            local_ts.clone(),
        ),
        (
            "sites",
            "*.sites.test",
            format!("remote.address = '198.51.100.0/24'\n{sites}"),
            format!("{local_ts}\nremote_ts = {SITES_TS:?}"),
        ),
        (
            "host",
            "host.test",
            String::new(),
            format!("{local_ts}\nremote_ts = ['dynamic', '{}']", SITES_TS[0]),
        ),
        ("dialled", "dialled.test", dialled, format!("{local_ts}\nremote_ts = {DIALLED_TS:?}")),
    ] {
        let dpd = random.pick(&[0, 5, 30]);
        let (ike_rekey, child_rekey) = (random.pick(&[60, 90, 3_600]), random.pick(&[60, 75, 3_600]));
        toml += &format!(
            r#"
            [connections.{name}]
            local = {{ id = "gateway.test", auth = "psk" }}
            remote.id = "{id}"
            remote.auth = "psk"
            ike = ["aes128gcm16-prfsha256-x25519", "aes128gcm16-prfsha256-modp4096"]
            dpd = "{dpd}s"
            rekey = "{ike_rekey}s"
            {keys}
            [connections.{name}.children.net]
            esp = "aes128gcm16"
            rekey = "{child_rekey}s"
            {child}
            "#
        );
    }
    for (name, keys, child) in [
        ("home", format!("pool = 'home'\nunique = 'never'\nmax_tunnels = {MAX_TUNNELS}"), String::new()),
        ("kiosk", format!("pool = 'kiosk'\nunique = 'never'\nmax_tunnels = {MAX_TUNNELS}"), String::new()),
        ("branch", String::new(), format!("remote_ts = {BRANCH_TS:?}")),
    ] {
        toml += &format!(
            r#"
            [connections.{name}]
            local = {{ id = "gateway.test", auth = "psk" }}
            remote = {{ id = "{name}.test", auth = "psk" }}
            dpd = "0s"
            {keys}
            [connections.{name}.children.net]
            {local_ts}
            {child}
            "#
        );
    }
    crate::report::event(format_args!("{toml}"));
    let source = GatewaySource { toml, ..GatewaySource::default() }.with_dialect(Dialect::LATEST);
    let gateway = node_config::compile(&source, 1).expect("the configuration is valid");
    Gateway { addresses: vec![GATEWAY], ..gateway }
}

fn limits(random: &mut Random) -> String {
    format!("idle = '{}s'\nreauth = '{}s'", random.pick(&[0, 0, 20, 70]), random.pick(&[0, 0, 40, 150]))
}
