//! Derives the commands for firewalld and ufw from `node.toml` and the host's addresses.
//!
//! A peer's packets to this node pass the input chain, and those to other nodes the forward chain. The latter must be
//! dropped here too: after source NAT, or with a pool inside the LAN, the other node cannot tell them from a member's.

use ipsec::policy::Network;
use node_api::error::UserError;
use node_config::networks::masked;
use node_config::{Interfaces, NodeConfig};
use node_io::netlink::host_prefix;

use crate::setup::host::{Device, Host};

/// A program and its arguments.
pub type Words = Vec<String>;

/// What a firewall must admit, and what it must keep from the tunnels.
pub struct Openings<'a> {
    /// `None` on a witness.
    interfaces: Option<&'a Interfaces>,
    /// The cluster's port for each network with nodes, and the device that leads there.
    cluster: Vec<(Port, &'a str)>,
    /// The nodes' ports that peers must not reach.
    closed: Vec<Port>,
}

#[derive(Clone, Copy)]
struct Port {
    network: Network,
    number: u16,
    protocol: &'static str,
}

impl<'a> Openings<'a> {
    pub fn new(
        config: &'a NodeConfig,
        host: &'a Host,
        further: &[Network],
    ) -> Result<Openings<'a>, UserError> {
        let advertise = config.advertise.all();
        if let Some(network) =
            further.iter().find(|it| advertise.iter().all(|own| own.is_ipv4() != it.address.is_ipv4()))
        {
            return Err(UserError::usage(format!(
                "--cluster-network: no advertise address has the family of {network}"
            )));
        }
        let mut cluster = Vec::new();
        for address in advertise {
            let (ip, number) = (address.ip(), address.port());
            let own = host.devices.iter().find(|device| device.addresses.iter().any(|(own, _)| *own == ip));
            let subnet = masked(ip, own.and_then(|it| it.prefix_of(ip)).unwrap_or(host_prefix(ip)));
            // An address on the loopback device is reached through the others.
            for device in own.map_or_else(|| host.candidates(), |own| vec![own]) {
                for &network in
                    [&subnet].into_iter().chain(further).filter(|it| it.address.is_ipv4() == ip.is_ipv4())
                {
                    cluster.extend(
                        ["tcp", "udp"]
                            .map(|protocol| (Port { network, number, protocol }, device.name.as_str())),
                    );
                }
            }
        }
        let mut closed = Vec::from_iter(cluster.iter().map(|(port, _)| *port));
        if let Some(http) = config.http.filter(|http| !http.ip().is_loopback()) {
            let listens = |subnet: &Network| match http.ip().is_unspecified() {
                true => http.is_ipv6() || subnet.address.is_ipv4(),
                false => subnet.contains(http.ip()),
            };
            let subnets = host.devices.iter().flat_map(Device::subnets).filter(listens);
            closed.extend(subnets.chain(further.iter().copied()).map(|network| Port {
                network,
                number: http.port(),
                protocol: "tcp",
            }));
        }
        Ok(Openings { interfaces: config.interfaces.as_ref(), cluster, closed })
    }

    pub fn cluster_networks(&self) -> Vec<String> {
        distinct(self.cluster.iter().map(|(port, _)| port.network.to_string()).collect())
    }

    /// `zone_of` returns the zone of `interface=NAME` or `source=NETWORK`, if it is bound to one.
    ///
    /// The host's zones refer to no definition of the package: firewalld would fail to start after its removal.
    pub fn firewalld(&self, default_zone: &str, zone_of: &dyn Fn(&str) -> Option<String>) -> Vec<Words> {
        let zone = |device: &str| zone_of(&format!("interface={device}")).unwrap_or(default_zone.to_owned());
        let permanent = |options: &str| words(&format!("firewall-cmd --permanent {options}"));
        let rule = |place: &str, end: &str, Port { network, number, protocol }: Port, action: &str| {
            let family = if network.address.is_ipv4() { "ipv4" } else { "ipv6" };
            let rule = format!(
                "rule family={family} {end} address={network} port port={number} protocol={protocol} {action}"
            );
            [permanent(&format!("{place} --add-rich-rule")), vec![rule]].concat()
        };
        let mut changes = Vec::new();
        for ports in self.cluster.chunk_by(|a, b| (a.0.network, a.1) == (b.0.network, b.1)) {
            let (Port { network, .. }, device) = ports[0];
            let zone = zone_of(&format!("source={network}")).unwrap_or_else(|| zone(device));
            changes.extend(
                ports.iter().map(|(port, _)| rule(&format!("--zone={zone}"), "source", *port, "accept")),
            );
        }
        if let Some(Interfaces { outside, tun, .. }) = self.interfaces {
            changes.push(permanent(&format!("--zone={} --add-service=ipsec", zone(&outside.device))));
            changes.extend(
                self.closed.iter().map(|port| rule("--policy=from-pontoon", "destination", *port, "reject")),
            );
            changes.push(permanent(&format!("--zone=pontoon --change-interface={tun}")));
        }
        // The first reload reads definitions that were installed while firewalld was running.
        let reload = vec![words("firewall-cmd --reload")];
        [reload.clone(), distinct(changes), reload].concat()
    }

    /// The first rule that matches applies, so the rejections precede the host's own rules.
    pub fn ufw(&self) -> Vec<Words> {
        let mut lines = Vec::new();
        for (Port { network, number, protocol }, device) in &self.cluster {
            lines.push(format!(
                "ufw allow in on {device} from {network} to any port {number} proto {protocol}"
            ));
        }
        if let Some(Interfaces { outside, tun, .. }) = self.interfaces {
            lines.extend(
                ["app pontoon", "proto esp"]
                    .map(|what| format!("ufw allow in on {} to any {what}", outside.device)),
            );
            for Port { network, number, protocol } in &self.closed {
                lines.push(format!("ufw prepend reject in on {tun} to any port {number} proto {protocol}"));
                lines.push(format!(
                    "ufw route prepend reject in on {tun} to {network} port {number} proto {protocol}"
                ));
            }
            lines.extend(["in", "out"].map(|direction| format!("ufw route allow {direction} on {tun}")));
        }
        distinct(lines.iter().map(|line| words(line)).collect())
    }
}

/// Returns the command as it is typed in a shell.
pub fn quoted(words: &[String]) -> String {
    let quote =
        |word: &String| match word.chars().all(|it| it.is_ascii_alphanumeric() || "-_=./:".contains(it)) {
            true => word.clone(),
            false => format!("'{}'", word.replace('\'', r"'\''")),
        };
    Vec::from_iter(words.iter().map(quote)).join(" ")
}

/// Splits at spaces, which the names of devices and zones cannot contain.
fn words(line: &str) -> Words {
    line.split(' ').map(str::to_owned).collect()
}

fn distinct<T: Clone + Ord>(mut items: Vec<T>) -> Vec<T> {
    let mut seen = std::collections::BTreeSet::new();
    items.retain(|item| seen.insert(item.clone()));
    items
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use node_config::networks::network;

    use super::*;

    #[test]
    fn witness_opens_only_its_port_in_the_zone_of_each_network() {
        let toml = "name = 'w'\nrole = 'witness'\nadvertise = ['10.1.0.5:7400', '[fd00::5]:7500']";
        let config = NodeConfig::parse("node.toml", toml, Path::new("/")).0.unwrap();
        let devices = [("eth0", "10.1.0.5", 24), ("eth1", "fd00::5", 64)].map(|(name, ip, prefix)| Device {
            name: name.into(),
            addresses: vec![(ip.parse().unwrap(), prefix)],
        });
        let host = Host { devices: devices.into(), ..Host::default() };
        let openings = Openings::new(&config, &host, &[network("10.2.0.0/16").unwrap()]).unwrap();
        let zone_of = |binding: &str| match binding {
            "interface=eth1" => Some("internal".to_owned()),
            "source=10.2.0.0/16" => Some("work".to_owned()),
            _ => None,
        };
        let commands = Vec::from_iter(openings.firewalld("public", &zone_of).iter().map(|it| quoted(it)));
        let expected = [("public", 4, "10.1.0.0/24", 7400), ("work", 4, "10.2.0.0/16", 7400), ("internal", 6, "fd00::/64", 7500)]
            .map(|(zone, family, network, port)| ["tcp", "udp"].map(|protocol| format!(
                "firewall-cmd --permanent --zone={zone} --add-rich-rule \
                 'rule family=ipv{family} source address={network} port port={port} protocol={protocol} accept'"
            )));
        assert_eq!(commands[1..commands.len() - 1], expected.concat());
        assert_eq!(openings.ufw().len(), 6);
    }
}
