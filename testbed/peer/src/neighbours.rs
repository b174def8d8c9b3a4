//! Honest devices that share an identity. One that answers keeps its tunnel, and a dead IKE SA never blocks its successor.
//!
//! | connection | devices |
//! |---|---|
//! | `home` | two laptops behind a NAT that gives both one port, and a phone that sleeps for a minute |
//! | `kiosk` | one device whose pool has two addresses, and which has another port after each reboot |
//! | `branch` | a site with an IKE SA for each of two children, which opens only the second after a reboot |

use std::net::SocketAddr;

use ipsec::client::{Client, Config, Output};
use ipsec::datagram::Datagram;
use ipsec::policy::Selector;
use ipsec::record::Phase;
use ipsec::types::{Millis, Spi};

use crate::checker::Sender;
use crate::config::{self, BRANCH_TS, NEIGHBOURS, PSK};
use crate::gateway::Gateway;
use crate::random::Random;
use crate::report::require;

const SLEEP_MS: u64 = 60_000;
/// The time after which a device without a tunnel starts again, and after which it must have one.
const RETRY_MS: u64 = 12_000;
const BLOCKED_MS_MAX: u64 = 60_000;
/// The time for which a dead IKE SA may outlast the login that shows it. It allows for refused commits.
const DEAD_MS_MAX: u64 = 20_000;
/// The ticks between two reboots or sleeps of one device, on average.
const EVENT_TICKS: u64 = 80;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Laptop,
    Phone,
    Kiosk,
    FirstChild,
    SecondChild,
}

pub struct Neighbours {
    random: Random,
    devices: Vec<Device>,
    takeovers: u32,
}

struct Device {
    kind: Kind,
    config: Config,
    client: Option<Client>,
    /// The gateway's SPI, once the device has a tunnel.
    tunnel: Option<Spi>,
    /// The IKE SAs that it has lost, and that its next login must end.
    dead: Vec<Spi>,
    started_at: Millis,
    /// The time at which it has got or lost its tunnel.
    changed_at: Millis,
    asleep_until: Millis,
}

impl Neighbours {
    pub fn new(random: Random) -> Neighbours {
        let kinds =
            [Kind::Laptop, Kind::Laptop, Kind::Phone, Kind::Kiosk, Kind::FirstChild, Kind::SecondChild];
        Neighbours { random, devices: kinds.map(Device::new).into(), takeovers: 0 }
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.devices.iter().filter_map(|device| device.client.as_ref()?.next_timeout()).min()
    }

    pub fn timeout(&mut self, gateway: &mut Gateway) {
        for client in self.devices.iter_mut().flat_map(|device| &mut device.client) {
            if client.is_due(gateway.now) {
                send(client.timeout(gateway.now, &mut self.random), gateway);
            }
        }
    }

    /// A device ignores the messages of the others.
    pub fn receive(&mut self, datagram: &Datagram, gateway: &mut Gateway) {
        let now = gateway.now;
        let awake = self.devices.iter_mut().filter(|device| device.asleep_until <= now);
        for client in awake.flat_map(|device| &mut device.client) {
            send(client.handle(datagram, now, &mut self.random).unwrap_or_default(), gateway);
        }
    }

    pub fn tick(&mut self, gateway: &mut Gateway) {
        // A takeover ends the checks of clients, and the ordinary ones are off. Those of a site begin again.
        if std::mem::replace(&mut self.takeovers, gateway.takeovers) != gateway.takeovers {
            for device in &mut self.devices {
                device.dead.retain(|_| device.kind == Kind::SecondChild);
                device.changed_at = gateway.now;
            }
        }
        let mut has_site_rebooted = None;
        for (at, device) in self.devices.iter_mut().enumerate() {
            device.check(gateway);
            if device.tunnel.is_none() {
                device.connect(&mut self.random, gateway);
            } else if device.kind != Kind::FirstChild && self.random.one_in(EVENT_TICKS) {
                device.sleep_or_reboot(gateway.now);
                has_site_rebooted = has_site_rebooted.or((device.kind == Kind::SecondChild).then_some(at));
            }
        }
        if let Some(second) = has_site_rebooted
            && let Some(first) = self.devices.iter().position(|device| device.kind == Kind::FirstChild)
        {
            let lost = self.devices[first].tunnel;
            self.devices[second].dead.extend(lost);
            self.devices.remove(first);
        }
    }
}

impl Device {
    fn new(kind: Kind) -> Device {
        let (identity, port) = match kind {
            Kind::Laptop => ("home.test", 4_500),
            Kind::Phone => ("home.test", 5_000),
            Kind::Kiosk => ("kiosk.test", 6_000),
            Kind::FirstChild | Kind::SecondChild => ("branch.test", 7_000),
        };
        let mut config = config::client(NEIGHBOURS, identity, PSK);
        config.local_nat_t = SocketAddr::new(NEIGHBOURS, port);
        config.encapsulate = true;
        config.initial_contact = false;
        if matches!(kind, Kind::FirstChild | Kind::SecondChild) {
            let network = config::network(BRANCH_TS[usize::from(kind == Kind::SecondChild)]);
            config.ask_ip4 = false;
            config.local_ts = vec![Selector::network(network)];
        }
        let never = Millis(0);
        Device {
            kind,
            config,
            client: None,
            tunnel: None,
            dead: Vec::new(),
            started_at: never,
            changed_at: never,
            asleep_until: never,
        }
    }

    fn connect(&mut self, random: &mut Random, gateway: &mut Gateway) {
        let now = gateway.now;
        if let Some(client) =
            self.client.as_ref().filter(|client| client.is_up() && !client.children().is_empty())
        {
            self.tunnel = client.ike_keys().last().map(|(_, spi, ..)| spi);
            self.changed_at = now;
        } else if self.client.is_none() || now.since(self.started_at) >= RETRY_MS {
            let (client, output) = Client::new(self.config.clone(), now, random);
            self.client = Some(client);
            self.started_at = now;
            send(output, gateway);
        }
    }

    fn sleep_or_reboot(&mut self, now: Millis) {
        if self.kind == Kind::Phone {
            self.asleep_until = now.after(SLEEP_MS);
            return;
        }
        let lost = self.tunnel.take();
        if self.kind == Kind::Kiosk {
            self.config.local_nat_t.set_port(self.config.local_nat_t.port() + 1);
        } else {
            self.dead.extend(lost);
        }
        self.client = None;
        self.changed_at = now;
    }

    fn check(&mut self, gateway: &Gateway) {
        let is_up = |spi: &Spi| gateway.state.record(*spi).is_some_and(|it| it.phase == Phase::Established);
        let (identity, elapsed_ms) = (&self.config.local_id, gateway.now.since(self.changed_at));
        self.dead.retain(is_up);
        let Some(tunnel) = self.tunnel else {
            let details = format_args!("{identity} has waited for {elapsed_ms} ms");
            return require(
                elapsed_ms <= BLOCKED_MS_MAX,
                "a dead tunnel does not block its successor",
                details,
            );
        };
        require(is_up(&tunnel), "a tunnel whose peer answers stays", format_args!("{tunnel} of {identity}"));
        let has_ended = self.dead.is_empty() || elapsed_ms <= DEAD_MS_MAX;
        require(
            has_ended,
            "a login ends the dead tunnels of its device",
            format_args!("{:?} of {identity}", self.dead),
        );
    }
}

fn send(output: Output, gateway: &mut Gateway) {
    for datagram in output.datagrams {
        gateway.receive(&datagram.reversed(), Sender::Keyed);
    }
}
