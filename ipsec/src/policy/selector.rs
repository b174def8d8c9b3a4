//! Prefixes and traffic selectors, with their intersections and their text.

use std::net::IpAddr;

/// A prefix: `address` has no bit set past `prefix`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network {
    pub address: IpAddr,
    pub prefix: u8,
}

/// A traffic selector: a range of addresses and of ports of one protocol (RFC 7296, 3.13.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Selector {
    /// IP protocol number; 0 is any.
    pub protocol: u8,
    /// Ports in host order; 0 to 65535 is any, 65535 to 0 is "opaque". Also holds the ICMP type and code.
    pub start_port: u16,
    pub end_port: u16,
    /// Both of one family, `start <= end`.
    pub start: IpAddr,
    pub end: IpAddr,
}

impl Network {
    pub fn contains(&self, ip: IpAddr) -> bool {
        match (self.address, ip) {
            (IpAddr::V4(net), IpAddr::V4(ip)) => {
                let mask = u32::MAX.checked_shl(32 - u32::from(self.prefix)).unwrap_or(0);
                u32::from(ip) & mask == u32::from(net)
            }
            (IpAddr::V6(net), IpAddr::V6(ip)) => {
                let mask = u128::MAX.checked_shl(128 - u32::from(self.prefix)).unwrap_or(0);
                u128::from(ip) & mask == u128::from(net)
            }
            _ => false,
        }
    }

    pub fn first(&self) -> IpAddr {
        self.address
    }

    pub fn last(&self) -> IpAddr {
        match self.address {
            IpAddr::V4(net) => {
                let host = u32::MAX.checked_shr(u32::from(self.prefix)).unwrap_or(0);
                IpAddr::V4((u32::from(net) | host).into())
            }
            IpAddr::V6(net) => {
                let host = u128::MAX.checked_shr(u32::from(self.prefix)).unwrap_or(0);
                IpAddr::V6((u128::from(net) | host).into())
            }
        }
    }
}

impl Selector {
    /// Selects all protocols and ports of an address range.
    pub fn addresses(start: IpAddr, end: IpAddr) -> Selector {
        Selector { protocol: 0, start_port: 0, end_port: u16::MAX, start, end }
    }

    pub fn host(ip: IpAddr) -> Selector {
        Selector::addresses(ip, ip)
    }

    pub fn network(network: Network) -> Selector {
        Selector::addresses(network.first(), network.last())
    }

    /// Returns the prefix that is equivalent to this selector, if there is one.
    pub fn as_network(&self) -> Option<Network> {
        let prefix = prefix_of(self.start, self.end).filter(|_| self.protocol == 0 && self.any_port())?;
        Some(Network { address: self.start, prefix })
    }

    pub fn any_port(&self) -> bool {
        self.start_port == 0 && self.end_port == u16::MAX
    }

    /// Returns the intersection, or `None` if it is empty. Opaque ports intersect only with opaque and "any".
    pub fn intersect(&self, other: &Selector) -> Option<Selector> {
        if self.start.is_ipv4() != other.start.is_ipv4() {
            return None;
        }
        let protocol = match (self.protocol, other.protocol) {
            (0, protocol) | (protocol, 0) => protocol,
            (ours, theirs) if ours == theirs => ours,
            _ => return None,
        };
        let (start_port, end_port) = if self.any_port() {
            (other.start_port, other.end_port)
        } else if other.any_port() {
            (self.start_port, self.end_port)
        } else if self.is_opaque() || other.is_opaque() {
            if self.is_opaque() != other.is_opaque() {
                return None;
            }
            (u16::MAX, 0)
        } else {
            let (start, end) = (self.start_port.max(other.start_port), self.end_port.min(other.end_port));
            if start > end {
                return None;
            }
            (start, end)
        };
        let (start, end) = (self.start.max(other.start), self.end.min(other.end));
        (start <= end).then_some(Selector { protocol, start_port, end_port, start, end })
    }

    /// Returns true if `other` is a subset of this selector.
    pub fn covers(&self, other: &Selector) -> bool {
        self.intersect(other) == Some(*other)
    }

    pub fn is_opaque(&self) -> bool {
        self.start_port == u16::MAX && self.end_port == 0
    }
}

impl std::fmt::Display for Selector {
    /// Writes a prefix if possible, else a range, followed by `[protocol/port]` if these are restricted.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match prefix_of(self.start, self.end) {
            Some(prefix) => write!(f, "{}/{prefix}", self.start)?,
            None => write!(f, "{}-{}", self.start, self.end)?,
        }
        match (self.protocol, self.any_port()) {
            (0, true) => Ok(()),
            (protocol, true) => write!(f, "[{protocol}]"),
            (protocol, false) if self.is_opaque() => write!(f, "[{protocol}/opaque]"),
            (protocol, false) if self.start_port == self.end_port => {
                write!(f, "[{protocol}/{}]", self.start_port)
            }
            (protocol, false) => write!(f, "[{protocol}/{}-{}]", self.start_port, self.end_port),
        }
    }
}

pub(super) fn prefix_of(start: IpAddr, end: IpAddr) -> Option<u8> {
    let (width, differing) = match (start, end) {
        (IpAddr::V4(start), IpAddr::V4(end)) => (32, u128::from(u32::from(start) ^ u32::from(end))),
        (IpAddr::V6(start), IpAddr::V6(end)) => (128, u128::from(start) ^ u128::from(end)),
        _ => return None,
    };
    let prefix = width - (128 - differing.leading_zeros() as u8).min(width);
    let network = Network { address: start, prefix };
    let aligned = match start {
        IpAddr::V4(ip) => u32::from(ip).checked_shl(u32::from(prefix)).unwrap_or(0) == 0,
        IpAddr::V6(ip) => u128::from(ip).checked_shl(u32::from(prefix)).unwrap_or(0) == 0,
    };
    (aligned && network.last() == end).then_some(prefix)
}

impl std::fmt::Display for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::samples::net;

    #[test]
    fn selectors_intersect_and_display() {
        assert_eq!(net("10.0.0.0/8").intersect(&net("10.1.0.0/16")), Some(net("10.1.0.0/16")));
        assert_eq!(net("10.0.0.0/8").intersect(&net("11.0.0.0/8")), None);
        assert_eq!(net("0.0.0.0/0").intersect(&net("::/0")), None);
        assert!(net("::/0").covers(&net("2001:db8::/32")));
        assert_eq!(net("10.0.0.0/8").to_string(), "10.0.0.0/8");
        assert_eq!(net("::/0").to_string(), "::/0");
        let range = Selector::addresses("10.0.0.1".parse().unwrap(), "10.0.0.6".parse().unwrap());
        assert_eq!(range.to_string(), "10.0.0.1-10.0.0.6");
        let tcp = Selector { protocol: 6, start_port: 80, end_port: 80, ..net("10.0.0.0/8") };
        assert_eq!(net("10.0.0.0/8").intersect(&tcp), Some(tcp));
        assert_eq!(tcp.to_string(), "10.0.0.0/8[6/80]");
    }
}
