//! A member's addresses as they are stored and sent: one `IP:port` for each path, separated by commas.
//!
//! Nodes of cluster version 1 read the text as a single address, so a list of several needs version 2.

use std::net::SocketAddr;

/// The most addresses of one member.
pub const PATHS_MAX: usize = 4;

const SEPARATOR: &str = ",";

/// Returns the stored form of `addresses`.
pub fn join(addresses: &[SocketAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(SEPARATOR)
}

/// Returns the addresses in `list`, in order of preference. Skips any other form, which would come from a later release.
pub fn parse(list: &str) -> Vec<SocketAddr> {
    list.split(SEPARATOR).filter_map(|address| address.parse().ok()).take(PATHS_MAX).collect()
}

/// Returns the preferred address in `list`.
pub fn first(list: &str) -> &str {
    list.split_once(SEPARATOR).map_or(list, |(first, _)| first)
}

/// Returns the first cluster version whose nodes can read `list`.
pub fn min_version(list: &str) -> u32 {
    if list.contains(SEPARATOR) { 2 } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::ADDRESS_LEN_MAX;

    #[test]
    fn single_address_keeps_the_form_of_version_1() {
        let list = join(&["198.18.0.11:7400".parse().unwrap()]);
        assert_eq!((list.as_str(), first(&list), min_version(&list)), ("198.18.0.11:7400", list.as_str(), 1));
    }

    #[test]
    fn list_round_trips_and_needs_version_2() {
        let list = "198.18.0.11:7400,[2001:db8::11]:7400";
        assert_eq!(
            (join(&parse(list)).as_str(), first(list), min_version(list)),
            (list, "198.18.0.11:7400", 2)
        );
    }

    #[test]
    fn unknown_forms_and_excess_addresses_are_skipped() {
        assert_eq!(join(&parse("edge-1:7400,,192.0.2.1:1")), "192.0.2.1:1");
        assert_eq!(parse(&["192.0.2.1:1"; 9].join(",")).len(), PATHS_MAX);
    }

    #[test]
    fn longest_list_fits_the_state() {
        let longest = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535".parse().unwrap();
        assert!(join(&[longest; PATHS_MAX]).len() <= ADDRESS_LEN_MAX);
    }
}
