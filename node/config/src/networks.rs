//! Parsers for networks, addresses and traffic selectors.
//!
//! ```text
//!   10.0.0.0/8    2001:db8::/32    192.0.2.7    10.0.0.1-10.0.0.9    10.0.0.0/8[tcp/80]    10.0.0.0/8[udp/500-600]
//! ```

use std::net::IpAddr;

use ipsec::policy::{Network, Selector};

use crate::diagnostic::{InvalidValue, invalid};
use crate::reader::is_name_byte;

const PROTOCOLS: &[(&str, u8)] = &[
    ("icmp", 1),
    ("tcp", 6),
    ("udp", 17),
    ("gre", 47),
    ("esp", 50),
    ("icmpv6", 58),
    ("ipv6-icmp", 58),
    ("sctp", 132),
];

/// Parses `address/prefix` with no host bits set. A bare address is a single-host network.
pub fn network(text: &str) -> Result<Network, InvalidValue> {
    let (address, prefix) = address_and_prefix(text)?;
    let network = masked(address, prefix);
    if network.address != address {
        let help = format!("did you mean {network}?  or {address}/{}", width(address));
        return invalid(format!("{text} has host bits set"), help);
    }
    Ok(network)
}

/// Parses an interface address, `address/prefix`, where the prefix length is that of the link.
pub fn link_address(text: &str) -> Result<(IpAddr, u8), InvalidValue> {
    if !text.contains('/') {
        let help =
            format!("add the link's prefix length: {text}/{}", if text.contains(':') { 64 } else { 24 });
        return invalid(format!("{text} has no prefix"), help);
    }
    let (address, prefix) = address_and_prefix(text)?;
    if address.is_unspecified() || address.is_multicast() {
        return invalid(format!("{text} is not a host address"), "write an address such as 192.0.2.1/24");
    }
    Ok((address, prefix))
}

pub fn address(text: &str) -> Result<IpAddr, InvalidValue> {
    text.parse()
        .map_err(|_| (format!("{text:?} is not an IP address"), "write 192.0.2.1 or 2001:db8::1".to_owned()))
}

/// Returns true for a DNS name without a trailing dot (RFC 1035, 2.3.4).
pub(crate) fn is_dns_name(name: &str) -> bool {
    const NAME_LEN_MAX: usize = 253;
    const LABEL_LEN_MAX: usize = 63;
    let is_label =
        |label: &str| (1..=LABEL_LEN_MAX).contains(&label.len()) && label.bytes().all(is_name_byte);
    name.len() <= NAME_LEN_MAX && name.split('.').all(is_label)
}

/// Returns the fewest networks that exactly cover an address range, or `None` if the range is invalid.
pub fn cover(start: IpAddr, end: IpAddr) -> Option<Vec<Network>> {
    let (width, mut at, end) = match (start, end) {
        (IpAddr::V4(start), IpAddr::V4(end)) => {
            (32, u128::from(u32::from(start)), u128::from(u32::from(end)))
        }
        (IpAddr::V6(start), IpAddr::V6(end)) => (128, u128::from(start), u128::from(end)),
        _ => return None,
    };
    let address = |bits: u128| match u32::try_from(bits) {
        Ok(bits) if width == 32 => IpAddr::V4(bits.into()),
        _ => IpAddr::V6(bits.into()),
    };
    let mut networks = Vec::new();
    while at <= end {
        // Take the largest aligned network that does not extend past the end.
        let mut host_bits = at.trailing_zeros().min(width);
        let last = |host_bits: u32| at | 1u128.checked_shl(host_bits).map_or(u128::MAX, |size| size - 1);
        while last(host_bits) > end {
            host_bits -= 1;
        }
        networks.push(Network { address: address(at), prefix: u8::try_from(width - host_bits).ok()? });
        match last(host_bits).checked_add(1) {
            Some(next) => at = next,
            None => break,
        }
    }
    (!networks.is_empty()).then_some(networks)
}

/// Parses a traffic selector (RFC 7296, 3.13.1).
pub fn selector(text: &str) -> Result<Selector, InvalidValue> {
    let (addresses, ports) = split_selector(text)?;
    let selector = match addresses.split_once('-') {
        Some((start, end)) => {
            let (start, end) = (address(start)?, address(end)?);
            if start.is_ipv4() != end.is_ipv4() || start > end {
                let help = "write the lower address first, and use one address family";
                return invalid(format!("{addresses} is not a valid address range"), help);
            }
            Selector::addresses(start, end)
        }
        None => Selector::network(network(addresses)?),
    };
    with_ports(selector, ports)
}

/// Writes a selector as a configuration has it: a host without a prefix length, and the protocol by its name.
pub fn selector_text(selector: &Selector) -> String {
    let mut text = selector.to_string();
    if selector.start == selector.end {
        text = text.replacen(&format!("/{}", width(selector.start)), "", 1);
    }
    match PROTOCOLS.iter().find(|(_, number)| *number == selector.protocol) {
        Some((name, number)) => text.replace(&format!("[{number}"), &format!("[{name}")),
        None => text,
    }
}

/// Splits a selector into its addresses and the text in brackets, which is empty without them.
pub(crate) fn split_selector(text: &str) -> Result<(&str, &str), InvalidValue> {
    let Some((addresses, rest)) = text.split_once('[') else { return Ok((text, "")) };
    let unclosed = || (format!("{text:?} has no closing bracket"), format!("write {text}]"));
    Ok((addresses, rest.strip_suffix(']').ok_or_else(unclosed)?))
}

/// Parses `address/prefix`, or a bare address as a single host.
pub fn address_and_prefix(text: &str) -> Result<(IpAddr, u8), InvalidValue> {
    let (address_text, prefix_text) = text.split_once('/').map_or((text, None), |(a, p)| (a, Some(p)));
    let Ok(address) = address_text.parse::<IpAddr>() else {
        return invalid(format!("{text} is not a network"), "write 10.20.0.0/16 or 2001:db8::/32");
    };
    let width = width(address);
    match prefix_text.map(str::parse::<u8>) {
        None => Ok((address, width)),
        Some(Ok(prefix)) if prefix <= width => Ok((address, prefix)),
        Some(_) => {
            invalid(format!("{text} is not a network"), format!("the prefix length must be 0 to {width}"))
        }
    }
}

/// Restricts a selector to a protocol and ports, such as `tcp/80`.
pub(crate) fn with_ports(selector: Selector, text: &str) -> Result<Selector, InvalidValue> {
    let (protocol, ports) =
        text.split_once('/').map_or((text, None), |(protocol, ports)| (protocol, Some(ports)));
    let number = match PROTOCOLS.iter().find(|(name, _)| *name == protocol) {
        Some((_, number)) => *number,
        None if matches!(protocol, "any" | "") => 0,
        None => protocol.parse().or_else(|_| {
            let help = "write tcp, udp, icmp, any, or a number up to 255";
            invalid(format!("{protocol:?} is not a known protocol"), help)
        })?,
    };
    let invalid_ports =
        || (format!("{text:?} has invalid ports"), "write [tcp/80] or [udp/500-600]".to_owned());
    let (start, end) = match ports {
        None | Some("any") => (0, u16::MAX),
        Some("opaque") => (u16::MAX, 0),
        Some(ports) => {
            let (start, end) = ports.split_once('-').unwrap_or((ports, ports));
            let (start, end): (u16, u16) =
                (start.parse().map_err(|_| invalid_ports())?, end.parse().map_err(|_| invalid_ports())?);
            if start > end {
                return Err(invalid_ports());
            }
            (start, end)
        }
    };
    if number == 0 && (start, end) != (0, u16::MAX) {
        return invalid(format!("{text:?} has ports without a protocol"), "write [tcp/…] or [udp/…]");
    }
    Ok(Selector { protocol: number, start_port: start, end_port: end, ..selector })
}

fn width(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Returns the network of that prefix length that contains `address`.
pub fn masked(address: IpAddr, prefix: u8) -> Network {
    Network::containing(address, prefix).unwrap_or(Network { address, prefix })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_selectors_are_parsed() {
        for (text, shown) in [
            ("10.10.0.0/24", "10.10.0.0/24"),
            ("192.0.2.7", "192.0.2.7/32"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("::/0", "::/0"),
            ("2001:db8::/32", "2001:db8::/32"),
            ("10.0.0.1-10.0.0.9", "10.0.0.1-10.0.0.9"),
            ("10.0.0.0/8[tcp/80]", "10.0.0.0/8[6/80]"),
            ("10.0.0.0/8[6/80]", "10.0.0.0/8[6/80]"),
            ("10.0.0.0/8[udp/500-600]", "10.0.0.0/8[17/500-600]"),
            ("10.0.0.0/8[80]", "10.0.0.0/8[80]"),
            ("10.0.0.0/8[icmp]", "10.0.0.0/8[1]"),
            ("10.0.0.0/8[tcp/opaque]", "10.0.0.0/8[6/opaque]"),
        ] {
            assert_eq!(selector(text).unwrap().to_string(), shown, "{text}");
        }
    }

    #[test]
    fn invalid_selectors_are_rejected() {
        for (text, expected_error) in [
            ("10.20.0.0/33", "is not a network"),
            ("2001:db8::/129", "is not a network"),
            ("10.10.0.5/24", "host bits set"),
            ("10.0.0.0/", "is not a network"),
            ("10.0.0.0/8/8", "is not a network"),
            ("example.org", "is not a network"),
            ("", "is not a network"),
            ("10.0.0.9-10.0.0.1", "not a valid address range"),
            ("10.0.0.9-::1", "not a valid address range"),
            ("10.0.0.0/8[tcp/80", "closing bracket"),
            ("10.0.0.0/8[tcp/99999]", "invalid ports"),
            ("10.0.0.0/8[tcp/9-1]", "invalid ports"),
            ("10.0.0.0/8[any/80]", "ports without a protocol"),
            ("10.0.0.0/8[carrier-pigeon]", "is not a known protocol"),
        ] {
            let (what, _) = selector(text).expect_err(text);
            assert!(what.contains(expected_error), "{text}: {what}");
        }
        assert_eq!(network("10.10.0.5/24").unwrap_err().1, "did you mean 10.10.0.0/24?  or 10.10.0.5/32");
    }
}
