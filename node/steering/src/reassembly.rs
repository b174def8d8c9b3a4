//! The kernel settings that make it costly to exhaust the memory for IP fragments, which all senders share (I13).
//!
//! By default, 4 MiB hold incomplete packets for 30 s or 60 s, and further fragments are dropped. Fewer than 100 first
//! fragments a second then block the fragmented IKE and ESP of all peers.

use std::fs;

use super::sysctl;

/// Each key with the kernel's default and the value to set, in seconds or bytes.
const SETTINGS: [(&str, u32, u32); 6] = [
    ("net.ipv4.ipfrag_time", 30, 3),
    ("net.ipv4.ipfrag_high_thresh", 4 << 20, 64 << 20),
    ("net.ipv6.ip6frag_time", 60, 3),
    ("net.ipv6.ip6frag_high_thresh", 4 << 20, 64 << 20),
    // With connection tracking, netfilter reassembles IPv6 itself.
    ("net.netfilter.nf_conntrack_frag6_timeout", 60, 3),
    ("net.netfilter.nf_conntrack_frag6_high_thresh", 4 << 20, 64 << 20),
];

/// Changes the settings that have their default, until the next boot. Returns each change or failure as a sentence.
pub fn harden() -> Vec<String> {
    let unchanged = SETTINGS.iter().filter(|(key, default, _)| sysctl::read(key) == Some(*default));
    let set = |(key, _, value): &(&str, u32, u32)| match fs::write(sysctl::path(key), value.to_string()) {
        Ok(()) => format!("set {key}={value}, so that a few stray fragments do not block those of the peers"),
        Err(error) => format!("cannot set {key}={value}: {error}"),
    };
    unchanged.map(set).collect()
}
