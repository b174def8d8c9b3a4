//! The sysctls that a node requires: one list for start-up, the reconciler, `pontoon doctor` and the test of the shipped
//! pontoon-sysctl.conf.

use std::fmt;
use std::fs;
use std::io;
use std::net::IpAddr;

use node_io::ipv6_forwarding;

use super::{Config, Mode, SteeringError};

/// An unsuitable sysctl value, with its consequence and fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SysctlAdvice {
    /// The key in sysctl(8) notation.
    pub key: String,
    pub found: u32,
    /// The consequence of the current value.
    pub why: &'static str,
    /// The command that corrects it.
    pub fix: String,
}

impl fmt::Display for SysctlAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}: {}", self.key, self.found, self.why)
    }
}

/// One setting of one device, or of `all`.
#[derive(Clone, Debug)]
pub(super) struct Sysctl {
    pub(super) device: String,
    pub(super) impact: Impact,
    rule: &'static Rule,
}

/// The consequence of an unsuitable setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Impact {
    /// The node cannot carry packets of an address family.
    Forwarding,
    /// Mode `shared-mac` does not work.
    SharedMac,
    /// A single node works, a cluster does not.
    Cluster,
}

#[derive(Debug)]
struct Rule {
    family: &'static str,
    name: &'static str,
    /// The kernel uses the higher of the device's value and that of `all`.
    max_with_all: bool,
    /// The values that work; the first is recommended.
    accepted: &'static [u32],
    why: &'static str,
}

const NOT_FORWARDED: &str = "packets between clients and the protected network are not forwarded";

const FORWARDING4: Rule =
    Rule { family: "ipv4", name: "forwarding", max_with_all: false, accepted: &[1], why: NOT_FORWARDED };
const FORWARDING6: Rule = Rule { family: "ipv6", accepted: &[1, 2], ..FORWARDING4 };
const DISABLE_IPV6: Rule = Rule {
    family: "ipv6",
    name: "disable_ipv6",
    max_with_all: false,
    accepted: &[0],
    why: "the TUN device accepts no IPv6 addresses or routes",
};
const DROP_UNICAST4: Rule = Rule {
    family: "ipv4",
    name: "drop_unicast_in_l2_multicast",
    max_with_all: true,
    accepted: &[0],
    why: "frames to the shared Ethernet address are dropped",
};
const DROP_UNICAST6: Rule = Rule { family: "ipv6", ..DROP_UNICAST4 };
/// With 3 to 7 the kernel still answers for addresses of other devices.
const ARP_IGNORE: Rule = Rule {
    family: "ipv4",
    name: "arp_ignore",
    max_with_all: true,
    accepted: &[1, 2, 8],
    why: "in a cluster, nodes that do not hold the service address also answer ARP for it",
};
const ARP_ANNOUNCE: Rule = Rule {
    name: "arp_announce",
    accepted: &[2],
    why: "in a cluster, nodes that do not hold the service address claim it in their ARP requests",
    ..ARP_IGNORE
};
const RP_FILTER: Rule = Rule {
    name: "rp_filter",
    accepted: &[2, 0],
    why: "in a cluster, relayed packets on an asymmetric path are dropped",
    ..ARP_IGNORE
};

/// Reads a setting by its key; `None` if the kernel has no such setting.
pub(super) type Read<'a> = &'a dyn Fn(&str) -> Option<u32>;

/// Returns the settings that `config` needs to forward the address families of `inner` and of its inside addresses.
pub(super) fn required(config: &Config, inner: impl IntoIterator<Item = IpAddr>) -> Vec<Sysctl> {
    let inner: Vec<IpAddr> = config.inside.addresses.iter().map(|address| address.ip).chain(inner).collect();
    let mut list = Vec::new();
    let mut need = |device: &str, rule, impact| list.push(Sysctl { device: device.to_owned(), impact, rule });
    // IPv4 forwards per incoming device; IPv6 has one switch for all of them.
    if inner.iter().any(IpAddr::is_ipv4) {
        need(&config.inside.device, &FORWARDING4, Impact::Forwarding);
        need(&config.tun, &FORWARDING4, Impact::Forwarding);
    }
    if inner.iter().any(IpAddr::is_ipv6) {
        need("all", &FORWARDING6, Impact::Forwarding);
    }
    if inner.iter().copied().chain(config.service_addresses()).any(|ip| ip.is_ipv6()) {
        need(&config.tun, &DISABLE_IPV6, Impact::Forwarding);
    }
    let sides = [&config.outside, &config.inside];
    let mut devices = sides.map(|side| &side.device).to_vec();
    devices.dedup();
    for device in devices {
        let shared = sides.iter().any(|side| side.device == *device && side.mode == Mode::SharedMac);
        if shared {
            need(device, &DROP_UNICAST4, Impact::SharedMac);
            need(device, &DROP_UNICAST6, Impact::SharedMac);
        }
        let arp = if shared { Impact::SharedMac } else { Impact::Cluster };
        need(device, &ARP_IGNORE, arp);
        need(device, &ARP_ANNOUNCE, arp);
        need(device, &RP_FILTER, Impact::Cluster);
    }
    list
}

/// Turns on IPv6 forwarding if the inside needs it. Returns an error for the first setting that prevents the node from
/// working.
pub(super) fn prepare(config: &Config) -> Result<(), SteeringError> {
    ensure(config, &required(config, []))
}

/// Like `prepare`, for the forwarding of the address families of `addresses`.
pub(super) fn prepare_forwarding(
    config: &Config,
    addresses: impl Iterator<Item = IpAddr>,
) -> Result<(), SteeringError> {
    let mut settings = required(config, addresses);
    settings.retain(|setting| setting.impact == Impact::Forwarding);
    ensure(config, &settings)
}

fn ensure(config: &Config, settings: &[Sysctl]) -> Result<(), SteeringError> {
    if settings.iter().any(Sysctl::is_automatic) {
        match ipv6_forwarding::enable(&config.tun) {
            Ok(changes) if changes.is_empty() => {}
            Ok(changes) => tracing::info!(sysctls = changes.join(" "), "turned on IPv6 forwarding"),
            Err(error) => tracing::warn!(%error, "cannot turn on IPv6 forwarding"),
        }
    }
    settings.iter().find_map(Sysctl::error).map_or(Ok(()), Err)
}

/// Returns the settings that work for one node but not for a cluster.
pub(super) fn advice(config: &Config) -> Vec<SysctlAdvice> {
    let settings = required(config, []).into_iter().filter(|setting| setting.impact == Impact::Cluster);
    settings.filter_map(|setting| setting.advice(&read)).collect()
}

impl Sysctl {
    /// Returns the key in sysctl(8) notation.
    pub(super) fn key(&self) -> String {
        self.key_of(&self.device)
    }

    /// Returns whether the daemon makes this setting itself. No sysctl file can turn on IPv6 forwarding and keep SLAAC.
    pub(super) fn is_automatic(&self) -> bool {
        (self.rule.family, self.rule.name) == (FORWARDING6.family, FORWARDING6.name)
            && ipv6_forwarding::can_enable()
    }

    /// Returns `None` if the setting is suitable. A device that does not exist yet will inherit `default`.
    pub(super) fn advice(&self, read: Read<'_>) -> Option<SysctlAdvice> {
        let (found, keys) = self.unsuitable(read)?;
        // The TUN's own key disappears if the daemon exits, which `-e` tolerates.
        let mut fix = if keys.len() > 1 { "sysctl -ew" } else { "sysctl -w" }.to_owned();
        fix.extend(keys.iter().map(|key| format!(" {key}={}", self.rule.accepted[0])));
        Some(SysctlAdvice { key: self.key(), found, why: self.rule.why, fix })
    }

    /// Follows the advice, if there is any. Returns the changes as `key=value`.
    pub(super) fn correct(&self) -> Option<Result<String, String>> {
        let ((_, keys), value) = (self.unsuitable(&read)?, self.rule.accepted[0].to_string());
        let write = |key: &String| {
            fs::write(path(key), &value).map_err(|error| format!("cannot set {key}: {error}"))?;
            Ok(format!("{key}={value}"))
        };
        Some(keys.iter().map(write).collect::<Result<Vec<_>, _>>().map(|changes| changes.join(" ")))
    }

    /// Returns the value in effect and the keys to change, unless the value is suitable.
    fn unsuitable(&self, read: Read<'_>) -> Option<(u32, Vec<String>)> {
        let Rule { family, name, max_with_all, accepted, .. } = *self.rule;
        let own = read(&self.key()).or_else(|| read(&self.key_of("default")));
        let all = if max_with_all { read(&self.key_of("all")) } else { None };
        let found = own.max(all).filter(|found| !accepted.contains(found))?;
        let keys = match (family, name) {
            ("ipv4", "forwarding") => vec!["net.ipv4.ip_forward".to_owned()],
            // Each start creates the TUN anew.
            (_, "disable_ipv6") if read(&self.key()).is_some() => vec![self.key_of("default"), self.key()],
            (_, "disable_ipv6") => vec![self.key_of("default")],
            _ if all > Some(accepted[0]) => vec![self.key_of("all")],
            _ => vec![self.key()],
        };
        Some((found, keys))
    }

    /// Returns an error if the setting is unsuitable and prevents the node from working.
    pub(super) fn error(&self) -> Option<SteeringError> {
        match self.impact {
            Impact::Forwarding => self.advice(&read).map(SteeringError::NotForwarding),
            Impact::SharedMac => self.advice(&read).map(SteeringError::Setting),
            Impact::Cluster => None,
        }
    }

    /// Writes the recommended value.
    pub(super) fn restore(&self) -> io::Result<()> {
        fs::write(path(&self.key()), self.rule.accepted[0].to_string())
    }

    fn key_of(&self, device: &str) -> String {
        format!("net.{}.conf.{}.{}", self.rule.family, device.replace('.', "/"), self.rule.name)
    }
}

/// Reads a sysctl. Returns `None` if the kernel lacks it: a family that is compiled out needs no forwarding.
pub(super) fn read(key: &str) -> Option<u32> {
    fs::read_to_string(path(key)).ok()?.trim().parse().ok()
}

/// Returns the /proc/sys path of `key`. In sysctl(8) notation, dots in a device name are written as slashes.
pub(super) fn path(key: &str) -> String {
    let parts: Vec<String> = key.split('.').map(|part| part.replace('/', ".")).collect();
    format!("/proc/sys/{}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::Side;

    fn config() -> Config {
        Config::of_devices("pontoon0", "eth0.5", "eth1", Mode::Announce)
    }

    const V4: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    const V6: IpAddr = IpAddr::V6(std::net::Ipv6Addr::LOCALHOST);

    /// Returns the unsuitable keys with this impact, on a host where every sysctl not in `settings` is 0.
    fn unmet(config: &Config, inner: &[IpAddr], impact: Impact, settings: &[(&str, u32)]) -> Vec<String> {
        let settings: BTreeMap<&str, u32> = settings.iter().copied().collect();
        let read = |key: &str| Some(settings.get(key).copied().unwrap_or(0));
        let required = required(config, inner.iter().copied()).into_iter().filter(|it| it.impact == impact);
        required.filter_map(|setting| setting.advice(&read)).map(|advice| advice.key).collect()
    }

    #[test]
    fn distribution_defaults_disable_forwarding() {
        let unmet = |inner: &[IpAddr], on: &[(&str, u32)]| unmet(&config(), inner, Impact::Forwarding, on);
        let [eth1, tun, all] = [
            "net.ipv4.conf.eth1.forwarding",
            "net.ipv4.conf.pontoon0.forwarding",
            "net.ipv6.conf.all.forwarding",
        ];
        assert!(unmet(&[], &[]).is_empty());
        assert_eq!(unmet(&[V4], &[]), [eth1, tun]);
        assert_eq!(unmet(&[V6], &[]), [all]);
        assert_eq!(unmet(&[V4], &[(eth1, 1)]), [tun]);
        assert!(unmet(&[V4, V6], &[(eth1, 1), (tun, 1), (all, 1)]).is_empty());
        let required = required(&config(), [V4, V6]);
        assert!(required[0].advice(&|_| Some(0)).unwrap().fix.contains("net.ipv4.ip_forward=1"));
        assert!(required.iter().all(|setting| setting.advice(&|_| None).is_none()), "no such family");
    }

    #[test]
    fn shared_mac_requires_additional_sysctls() {
        let shared = Config { inside: Side { mode: Mode::SharedMac, ..config().inside }, ..config() };
        let good = [("net.ipv4.conf.eth1.arp_ignore", 1), ("net.ipv4.conf.eth1.arp_announce", 2)];
        let dropping = [good[0], good[1], ("net.ipv6.conf.all.drop_unicast_in_l2_multicast", 1)];
        let unmet =
            |config: &Config, settings: &[(&str, u32)]| unmet(config, &[], Impact::SharedMac, settings);
        assert!(unmet(&shared, &good).is_empty());
        assert_eq!(unmet(&shared, &good[..1]), [good[1].0]);
        assert_eq!(unmet(&shared, &good[1..]), [good[0].0]);
        assert_eq!(unmet(&shared, &dropping), ["net.ipv6.conf.eth1.drop_unicast_in_l2_multicast"]);
        assert!(unmet(&config(), &dropping).is_empty(), "nothing is shared");
    }

    #[test]
    fn higher_of_all_and_device_value_applies() {
        for (settings, expected) in [
            ("all.arp_ignore=1 all.arp_announce=2", ""),
            ("all.arp_ignore=1 all.arp_announce=2 eth1.rp_filter=1", "eth1.rp_filter"),
            ("all.arp_ignore=1 all.arp_announce=2 eth1.rp_filter=1 all.rp_filter=2", ""),
            ("all.arp_ignore=1 all.arp_announce=2 all.rp_filter=1 eth1.rp_filter=2", "eth0/5.rp_filter"),
            ("all.arp_ignore=1 all.arp_announce=2 eth1.arp_ignore=3", "eth1.arp_ignore"),
            (
                "eth1.arp_ignore=1 all.arp_announce=1 eth1.arp_announce=2",
                "eth0/5.arp_ignore eth0/5.arp_announce",
            ),
        ] {
            let full = |short: &str| format!("net.ipv4.conf.{short}");
            let settings: Vec<String> = settings.split(' ').map(full).collect();
            let settings: Vec<(&str, u32)> = settings.iter().filter_map(|line| assignment(line)).collect();
            let expected: Vec<String> = expected.split_whitespace().map(full).collect();
            assert_eq!(unmet(&config(), &[], Impact::Cluster, &settings), expected);
        }
    }

    #[test]
    fn the_shipped_file_meets_every_requirement_but_ipv6_forwarding() {
        let file = include_str!("../../dist/pontoon-sysctl.conf");
        let mut settings: Vec<(&str, u32)> = file.lines().filter_map(assignment).collect();
        assert!(settings.iter().all(|(key, _)| !key.contains("ipv6")));
        settings.push(("net.ipv6.conf.all.forwarding", 1));
        // The kernel copies `ip_forward` to every device.
        assert!(settings.contains(&("net.ipv4.ip_forward", 1)));
        settings.extend([("net.ipv4.conf.eth1.forwarding", 1), ("net.ipv4.conf.pontoon0.forwarding", 1)]);
        for mode in [Mode::Announce, Mode::SharedMac, Mode::External] {
            let config = Config { outside: Side { mode, ..config().outside }, ..config() };
            for impact in [Impact::Forwarding, Impact::SharedMac, Impact::Cluster] {
                assert_eq!(unmet(&config, &[V4, V6], impact, &settings), [""; 0], "{mode:?}");
            }
        }
    }

    fn assignment(line: &str) -> Option<(&str, u32)> {
        let (key, value) = line.split_once('=')?;
        Some((key.trim(), value.trim().parse().ok()?))
    }
}
