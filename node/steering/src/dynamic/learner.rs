//! Decides which routes of a kernel table a child learns, and which it keeps after a handover. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipsec::policy::{Gateway, Link, Network, Selector};
use node_config::active::host::Host;
use node_config::networks::network;
use raft_state::Prefixes;

use crate::ranges::{Ranges, host};

/// How long a node that has taken a link keeps the routes that its own routing daemon has not learned yet.
const RETENTION: Duration = Duration::from_secs(60);

/// Unspecified, loopback, link-local, multicast and reserved addresses. The halves of a default route overlap them.
const RESERVED: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/127", "fe80::/10", "ff00::/8"];

/// The networks that a learned route must not divert, each with the reason.
#[derive(Debug)]
pub struct Exclusions {
    reserved: Ranges,
    own: Vec<(Network, &'static str)>,
    /// The addresses of `own`, which spare most routes the comparison with each network.
    covered: Ranges,
    /// The remote addresses that links reach by a host route.
    peers: BTreeSet<Network>,
}

impl Exclusions {
    /// `members` are the `advertise` addresses.
    pub fn new(gateway: &Gateway, machine: &Host, members: &[IpAddr]) -> Exclusions {
        let pools = gateway.pools.iter().flat_map(|pool| &pool.addresses).copied();
        let links = gateway.links().map(|(.., link)| link.network);
        let mut own = Vec::from_iter(members.iter().map(|&ip| (host(ip), "contains a member's address")));
        own.extend(machine.networks().map(|network| (network, "overlaps a connected network")));
        own.extend(pools.chain(links).map(|network| (network, "overlaps a pool or a link")));
        Exclusions {
            reserved: Ranges::of(RESERVED.map(|text| network(text).expect("a valid constant"))),
            covered: Ranges::of(own.iter().map(|(network, _)| *network)),
            own,
            peers: gateway.links().filter_map(|(.., link)| link.distant_peer().map(host)).collect(),
        }
    }

    /// Returns the reason why a child with this link and `remote_ts` cannot learn `prefix`, if there is one.
    pub fn refusal(&self, prefix: Network, link: &Link, remote_ts: &[Selector]) -> Option<&'static str> {
        let (first, last) = (prefix.first(), prefix.last());
        let accepts_default = link.learn.is_some_and(|learn| learn.accepts_default);
        // Only the link's family is known to be forwarded on every node.
        if first.is_ipv4() != link.local.is_ipv4() {
            return Some("is not of the link's address family");
        }
        if !remote_ts.iter().any(|it| it.start <= first && last <= it.end) {
            return Some("is outside remote_ts");
        }
        if prefix.prefix == 0 {
            return (!accepts_default).then_some("is a default route, which needs learn.default = true");
        }
        if self.reserved.overlaps(first, last) {
            return Some("has reserved addresses");
        }
        if self.peers.contains(&prefix) && prefix != host(link.remote) {
            return Some("is the remote address of another link");
        }
        if !self.covered.overlaps(first, last) {
            return None;
        }
        // The more specific routes of these networks take precedence over a summary.
        match self.own.iter().find(|(own, _)| own.prefix <= prefix.prefix && own.overlaps(&prefix)) {
            Some((_, why)) => Some(why),
            None if accepts_default => None,
            None => Some("covers a network of this cluster, which needs learn.default = true"),
        }
    }
}

/// The learning of one child, from the moment at which this node got its link address.
#[derive(Debug)]
pub struct Learner {
    since: Instant,
    /// The routes of that moment that have not been in this node's table since.
    retained: BTreeSet<Network>,
}

impl Learner {
    pub fn new(known: &Prefixes, now: Instant) -> Learner {
        Learner { since: now, retained: announced(known).collect() }
    }

    /// Compares the kernel's `table` with the `known` prefixes. Returns the changes, and the refused routes with their
    /// reasons. At most `max_routes` are announced, those in use first, and at most `room` prefixes are new.
    pub fn compare(
        &mut self,
        table: &BTreeSet<Network>,
        known: &Prefixes,
        (max_routes, mut room): (usize, usize),
        refusal: impl Fn(Network) -> Option<&'static str>,
        now: Instant,
    ) -> (Prefixes, Vec<(Network, &'static str)>) {
        let retains = now < self.since + RETENTION;
        self.retained.retain(|prefix| retains && !table.contains(prefix));
        let (used, new): (Vec<Network>, Vec<Network>) =
            table.union(&self.retained).partition(|prefix| known.get(*prefix) == Some(&true));
        let (mut wanted, mut refused) = (BTreeSet::new(), Vec::new());
        for prefix in used.into_iter().chain(new) {
            let needed = usize::from(!known.contains_key(&prefix));
            let why = refusal(prefix)
                .or((wanted.len() >= max_routes).then_some("exceeds learn.max_routes"))
                .or((needed > room).then_some("exceeds the limit of guarded prefixes"));
            if let Some(why) = why {
                refused.push((prefix, why));
            } else {
                wanted.insert(prefix);
                room -= needed;
            }
        }
        let before: BTreeSet<Network> = announced(known).collect();
        (
            wanted.symmetric_difference(&before).map(|prefix| (*prefix, wanted.contains(prefix))).collect(),
            refused,
        )
    }
}

fn announced(known: &Prefixes) -> impl Iterator<Item = Network> {
    known.iter().filter(|(_, announced)| **announced).map(|(prefix, _)| *prefix)
}

#[cfg(test)]
mod tests {
    use node_config::networks::masked;

    use super::*;

    fn prefixes(digits: &str) -> BTreeSet<Network> {
        digits.chars().map(|n| network(&format!("10.20.{n}.0/24")).unwrap()).collect()
    }

    #[test]
    fn routes_are_retained_and_limited() {
        let mut known: Prefixes = prefixes("456").into_iter().map(|prefix| (prefix, true)).collect();
        let start = Instant::now();
        let mut learner = Learner::new(&known, start);
        for (second, table, expected, refusals, why) in [
            (0, "", "456", 0, "an empty table withdraws nothing"),
            (1, "47", "4567", 0, "a partial table only adds"),
            (2, "7", "567", 0, "the new session withdraws what it has announced"),
            (59, "127", "1567", 1, "routes in use are not displaced"),
            (60, "127", "127", 0, "the retention has ended"),
            (61, "34", "4", 1, "without room only a known prefix returns"),
        ] {
            let (limits, now) = ((4, 6 - known.len()), start + Duration::from_secs(second));
            let (changes, refused) = learner.compare(&prefixes(table), &known, limits, |_| None, now);
            known.extend(changes);
            assert_eq!(announced(&known).collect::<BTreeSet<_>>(), prefixes(expected), "{why}");
            assert_eq!(refused.len(), refusals, "{why}");
        }
    }

    #[test]
    fn routes_are_confined() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let down = vec![(ip("10.20.0.1"), 16)];
        let machine =
            Host { inside: vec![(ip("10.10.0.1"), 24)], connected: down.clone(), down, ..Host::default() };
        let exclusions = Exclusions::new(&Gateway::default(), &machine, &[ip("10.30.0.7")]);
        let local = ip("169.254.10.2");
        let remote = ip("169.254.10.1");
        for (prefix, remote_ts, without_default, with_default) in [
            ("10.20.0.0/16", "10.20.0.0/16", "learned", "learned"),
            ("10.20.0.0/15", "10.20.0.0/16", "remote_ts", "remote_ts"),
            ("0.0.0.0/0", "0.0.0.0/0", "learn.default", "learned"),
            ("0.0.0.0/0", "10.0.0.0/8", "remote_ts", "remote_ts"),
            ("128.0.0.0/1", "0.0.0.0/0", "reserved", "reserved"),
            ("10.0.0.0/8", "0.0.0.0/0", "learn.default", "learned"),
            ("10.30.0.0/16", "0.0.0.0/0", "learn.default", "learned"),
            ("10.30.0.7/32", "0.0.0.0/0", "member", "member"),
            ("10.10.0.0/24", "0.0.0.0/0", "connected", "connected"),
            ("10.10.0.128/25", "0.0.0.0/0", "connected", "connected"),
            ("fd00::/64", "::/0", "family", "family"),
        ] {
            let remote_ts = [Selector::network(network(remote_ts).unwrap())];
            for (accepts_default, expected) in [(false, without_default), (true, with_default)] {
                let learn = Some(ipsec::policy::Learn { table: 100, max_routes: 1, accepts_default });
                let link = Link { network: masked(local, 30), local, remote, learn };
                let found =
                    exclusions.refusal(network(prefix).unwrap(), &link, &remote_ts).unwrap_or("learned");
                assert!(found.contains(expected), "{prefix} {found}");
            }
        }
    }
}
