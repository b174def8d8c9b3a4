//! Further clients for `pontoon demo --keep`, so that the console has tunnels, traffic and refused attempts to show.
//!
//! They run on one thread of the client subprocess. Each has its own outer address and sends UDP datagrams through its
//! tunnel to the server's echo service, at a rate that rises and falls.

use std::f64::consts::TAU;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Instant;

use crypto::cipher::Cipher;
use crypto::rng::OsRng;
use ipsec::client::{Client, Config};
use ipsec::policy::Network;
use node_api::error::UserError;
use node_io::UdpSocket;
use node_io::client_driver::{Driver, udp_packet};
use node_io::clock::{Clock, SystemClock};

use super::net::{NET, Net, OUTSIDE_DEVICE, PREFIX, SERVER, SERVICE};
use super::server::{self, ECHO};

/// The user names of the clients that the gateway admits.
const NAMES: [&str; 16] = [
    "bruno", "chen", "dara", "elif", "farid", "greta", "hana", "ivan", "jonas", "kofi", "lena", "mateo",
    "nadia", "omar", "priya", "rosa",
];
/// The last octet of the first client's outer address.
const FIRST_HOST: u8 = 100;
/// Each client sends at most one packet in this time.
const TICK_MS: u32 = 20;
/// The size of an inner packet in bytes.
const PACKET_LEN: u16 = 1_200;

/// Connects the clients, and keeps them sending until the process exits.
pub fn run(psk: &str) -> Result<(), UserError> {
    let configs = configs(psk);
    server::block_on(async {
        let net = Net::open()?;
        for host in (FIRST_HOST..).take(configs.len()) {
            net.add_address(OUTSIDE_DEVICE, outer(host), PREFIX).await?;
        }
        Ok(())
    })?;
    let sockets: Result<Vec<UdpSocket>, _> =
        configs.iter().flat_map(|config| [config.local, config.local_nat_t]).map(UdpSocket::open).collect();
    let sockets = sockets.map_err(|error| UserError::failed(format!("demo client: {error}")))?;
    drive(sockets, configs)
        .map_err(|error| UserError::failed("I/O error on a demo client's socket").why(error))
}

/// Returns the admitted clients, then one with a wrong key and one that asks for a network that is not offered.
fn configs(psk: &str) -> Vec<Config> {
    let offered = Network { address: NET.0.into(), prefix: NET.1 };
    let other = Network { address: Ipv4Addr::new(172, 16, 0, 0).into(), prefix: 12 };
    let refused = [("sven", "an outdated key", offered), ("tomas", psk, other)];
    let clients = NAMES.into_iter().map(|name| (name, psk, offered)).chain(refused);
    let config = |(host, (name, psk, remote)): (u8, (&str, &str, Network))| {
        let id = format!("{name}@example.org");
        Config::new(outer(host).into(), SERVICE.into(), &id, psk.as_bytes(), Cipher::AesGcm256, remote)
    };
    (FIRST_HOST..).zip(clients).map(config).collect()
}

fn outer(host: u8) -> Ipv4Addr {
    let [a, b, c, _] = SERVICE.octets();
    Ipv4Addr::new(a, b, c, host)
}

fn drive(sockets: Vec<UdpSocket>, configs: Vec<Config>) -> io::Result<()> {
    let mut driver = Driver::new(sockets)?;
    for config in configs {
        let (client, output) = Client::new(config, SystemClock.now(), &mut OsRng);
        driver.add(client, output);
    }
    let (started, mut last_tick, mut credits) = (Instant::now(), Instant::now(), [0.0; NAMES.len()]);
    loop {
        driver.poll(Some(TICK_MS), |_| {})?;
        if last_tick.elapsed().as_millis() < TICK_MS.into() {
            continue;
        }
        last_tick = Instant::now();
        for (client, credit) in credits.iter_mut().enumerate() {
            *credit += activity(client, started.elapsed().as_secs_f64());
            if *credit >= 1.0 {
                *credit -= 1.0;
                if let Some(&IpAddr::V4(inner)) = driver.clients()[client].addresses().first() {
                    driver.send_inner(
                        client,
                        &udp_packet(inner, SocketAddrV4::new(SERVER, ECHO.port()), PACKET_LEN),
                    );
                }
            }
        }
    }
}

/// Returns the share of the ticks in which a client sends: a wave with a period and a height of its own.
fn activity(client: usize, seconds: f64) -> f64 {
    let (period, height) = (25.0 + 7.0 * client as f64, 1.0 / (1 + client % 3) as f64);
    height * (0.55 + 0.45 * (TAU * seconds / period + client as f64).sin())
}
