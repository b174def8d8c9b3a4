//! Checks the host against the configuration, without changing anything.

use std::net::IpAddr;

use node_config::networks::masked;
use node_io::netlink::{Address, Link, Netlink};

use super::{
    Config, Device, MTU_MIN, Mode, RELAY_HEADERS_V4, RELAY_HEADERS_V6, ServiceAddress, Side, SteeringError,
};

/// Looks up a device by name. `setting` is the configuration key to cite in the error.
pub(super) async fn device(
    netlink: &Netlink,
    name: &str,
    setting: &'static str,
) -> Result<Link, SteeringError> {
    netlink.link(name).await?.ok_or_else(|| SteeringError::NoDevice { device: name.to_owned(), setting })
}

/// Returns the devices of both sides that are up, once per mode, with the service addresses that they can answer for.
/// Appends to `errors` every problem with a side or one of its addresses. `tun` is the index of the TUN device.
pub(super) async fn devices(
    netlink: &Netlink,
    config: &Config,
    addresses: &[Address],
    tun: Option<u32>,
    errors: &mut Vec<SteeringError>,
) -> Vec<Device> {
    let mut devices: Vec<Device> = Vec::new();
    for (section, side) in [("outside", &config.outside), ("inside", &config.inside)] {
        let link = match side_link(netlink, section, side).await {
            Ok(link) => link,
            Err(error) => {
                errors.push(error);
                continue;
            }
        };
        let (mut ips, mut own) = (Vec::new(), Vec::new());
        for service in &side.addresses {
            match own_address(service, (section, side), &link, addresses, tun) {
                Ok(found) => {
                    ips.push(service.ip);
                    own.extend(found);
                }
                Err(error) => errors.push(error),
            }
        }
        if side.mode == Mode::External {
            let usable = addresses.iter().filter(|own| own.link == link.index && !own.tentative);
            own = usable.map(|own| own.ip).collect();
        }
        match devices.iter_mut().find(|known| (known.link.index, known.mode) == (link.index, side.mode)) {
            Some(known) => {
                known.ips.extend(ips);
                own.retain(|ip| !known.own.contains(ip));
                known.own.extend(own);
            }
            None => {
                let connected = addresses.iter().filter(|own| own.link == link.index);
                let subnets = connected.map(|own| masked(own.ip, own.prefix)).collect();
                devices.push(Device { link, mode: side.mode, ips, own, subnets });
            }
        }
    }
    devices
}

/// Returns the device of a side. It must be up, and must be Ethernet if neighbours resolve service addresses on it.
async fn side_link(netlink: &Netlink, section: &'static str, side: &Side) -> Result<Link, SteeringError> {
    let setting = if section == "outside" { "outside.device" } else { "inside.device" };
    let link = device(netlink, &side.device, setting).await?;
    if !link.up {
        return Err(SteeringError::DeviceDown { device: link.name });
    }
    if !matches!(side.mode, Mode::External | Mode::Own) && link.mac.is_none() && !side.addresses.is_empty() {
        return Err(SteeringError::NotEthernet { device: link.name, section });
    }
    Ok(link)
}

/// Returns the node's own address on `link` in the subnet of `service`; only mode `external` works without one. The
/// other modes also fail if the service address is on any device but the TUN, unless the side has a hook. In mode `own`
/// it must be the host's.
fn own_address(
    service: &ServiceAddress,
    (section, &Side { mode, has_hook, .. }): (&'static str, &Side),
    link: &Link,
    addresses: &[Address],
    tun: Option<u32>,
) -> Result<Option<IpAddr>, SteeringError> {
    if mode == Mode::Own {
        return match addresses.iter().any(|own| own.ip == service.ip) {
            true => Ok(Some(service.ip)),
            false => Err(SteeringError::NotHostAddress { ip: service.ip }),
        };
    }
    let elsewhere = |own: &&Address| own.ip == service.ip && tun.is_some_and(|tun| own.link != tun);
    if let Some(own) = addresses.iter().find(elsewhere).filter(|_| mode != Mode::External && !has_hook) {
        let device = if own.link == link.index { link.name.clone() } else { format!("device {}", own.link) };
        return Err(SteeringError::AddressInstalled { ip: service.ip, device, section });
    }
    match addresses.iter().find(|own| own.link == link.index && in_subnet(service, own)) {
        None if mode != Mode::External => {
            Err(SteeringError::NoOwnAddress { device: link.name.clone(), service: *service })
        }
        found => Ok(found.map(|own| own.ip)),
    }
}

/// Returns the TUN's MTU: the configured one, or less if a relayed packet of that size would not fit a link between
/// the nodes. A link is skipped while no device has its address, which may be translated or not yet configured.
//= CL-39
pub(super) async fn tun_mtu(
    netlink: &Netlink,
    config: &Config,
    addresses: &[Address],
    tun: u32,
) -> Result<u32, SteeringError> {
    let mut mtu = config.mtu;
    // The TUN has an `advertise` address too if that is also a service address.
    for own in addresses.iter().filter(|own| own.link != tun && config.cluster_addresses.contains(&own.ip)) {
        let headers = if own.ip.is_ipv6() { RELAY_HEADERS_V6 } else { RELAY_HEADERS_V4 };
        mtu = mtu.min(netlink.mtu(own.link).await?.saturating_sub(headers).max(MTU_MIN));
    }
    Ok(mtu)
}

fn in_subnet(service: &ServiceAddress, own: &Address) -> bool {
    own.ip != service.ip && masked(service.ip, service.prefix).contains(own.ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_address_must_be_in_service_subnet() {
        for (service, prefix, own, fits) in [
            ("192.0.2.1", 24, "192.0.2.11", true),
            ("192.0.2.1", 24, "192.0.2.1", false),
            ("192.0.2.1", 24, "192.0.3.11", false),
            ("192.0.2.1", 32, "192.0.2.11", false),
            ("192.0.2.1", 0, "10.0.0.1", true),
            ("2001:db8::1", 64, "2001:db8::ffff", true),
            ("2001:db8::1", 64, "fe80::1", false),
            ("192.0.2.1", 0, "2001:db8::1", false),
        ] {
            let service = ServiceAddress { ip: service.parse().unwrap(), prefix };
            let own = Address { prefix: 24, ..Address::host(1, own.parse().unwrap()) };
            assert_eq!(in_subnet(&service, &own), fits, "{service:?} {own:?}");
        }
    }
}
