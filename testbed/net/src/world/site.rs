//! The address plans of two sites. Clusters that can reach each other differ only in their addresses.
//!
//! ```text
//!   first    198.51.100.1    nodes .11 ..     10.10.0.0/24    fd00:10::/64
//!   second   198.51.100.101  nodes .111 ..    10.20.0.0/24    fd00:20::/64
//! ```

use std::net::{Ipv4Addr, Ipv6Addr};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Site {
    /// The site that the constants of `world` describe.
    #[default]
    First,
    Second,
}

impl Site {
    pub fn other(self) -> Site {
        match self {
            Site::First => Site::Second,
            Site::Second => Site::First,
        }
    }

    /// Translates an address of the first site to this site.
    pub fn at(self, first: Ipv4Addr) -> Ipv4Addr {
        let [a, b, c, d] = first.octets();
        match self {
            Site::First => first,
            Site::Second if a == 10 => Ipv4Addr::new(a, b + 10, c, d),
            Site::Second => Ipv4Addr::new(a, b, c, d + 100),
        }
    }

    pub fn at6(self, first: Ipv6Addr) -> Ipv6Addr {
        let mut parts = first.segments();
        parts[1] += if self == Site::Second { 0x10 } else { 0 };
        parts.into()
    }

    /// Returns the protected network.
    pub fn net(self) -> &'static str {
        match self {
            Site::First => super::NET,
            Site::Second => "10.20.0.0/24",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::{CLIENT, INSIDE6, SERVER, SERVICE};

    #[test]
    fn sites_have_distinct_addresses() {
        assert_eq!([SERVICE, CLIENT].map(|ip| Site::Second.at(ip).octets()[3]), [101, 110]);
        assert_eq!(Site::Second.at(SERVER).to_string(), "10.20.0.9");
        assert_eq!(Site::Second.at6(INSIDE6).to_string(), "fd00:20::1");
        assert_eq!((Site::First.at(SERVER), Site::First.at6(INSIDE6)), (SERVER, INSIDE6));
    }
}
