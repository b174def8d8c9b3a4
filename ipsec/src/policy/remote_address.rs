//! `remote.address`: the addresses from which a peer may connect, and to which we initiate.
//!
//! The engine never waits for DNS. A [`PeerName`] holds the result of its last lookup and the requests for the next
//! one. The node serves these requests in the background.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Gateway, prefix_of};

/// The rank of a connection without `remote.address`, and of a range that is not a network.
const RANK_ANY: u8 = 1;
/// The rank of a single address. A network ranks by its prefix length, below this.
const RANK_HOST: u8 = 130;

/// The entries of `remote.address` in the order written. Without entries, any address is accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteAddress(pub Vec<PeerAddress>);

/// One entry of `remote.address`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerAddress {
    Host(IpAddr),
    Name(PeerName),
    /// The first and the last address of a network or a range. It only restricts peers that initiate.
    Range(IpAddr, IpAddr),
}

/// A DNS name and its addresses as this node last resolved them. Clones share that state.
#[derive(Clone, Debug)]
pub struct PeerName {
    name: String,
    state: Arc<Mutex<Resolution>>,
}

#[derive(Clone, Debug, Default)]
struct Resolution {
    addresses: Vec<IpAddr>,
    /// The result of the last lookup that succeeded.
    last_found: Vec<IpAddr>,
    /// The number of lookups requested, and how many of these requests the addresses answer.
    requested: u64,
    answered: u64,
    /// A peer's address was compared with `addresses` since the last lookup began.
    consulted: bool,
}

impl Gateway {
    /// Returns the DNS names of all connections.
    pub fn peer_names(&self) -> impl Iterator<Item = &PeerName> {
        self.connections.iter().flat_map(|connection| connection.remote_address.names())
    }

    /// Gives each name the addresses that it has in an earlier revision, until its first lookup ends.
    pub fn inherit_addresses(&self, earlier: &Gateway) {
        let known: HashMap<_, _> =
            earlier.peer_names().map(|name| (name.as_str(), name.state().clone())).collect();
        for name in self.peer_names() {
            let inherited = known.get(name.as_str()).cloned().unwrap_or_default();
            let mut state = name.state();
            state.addresses = inherited.addresses;
            state.last_found = inherited.last_found;
        }
    }
}

impl RemoteAddress {
    pub fn is_any(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if a peer may connect from this address.
    pub fn accepts(&self, peer: IpAddr) -> bool {
        self.rank(peer).is_some()
    }

    /// Returns true if an entry matches `peer`, other than one for all addresses such as `::/0`.
    pub(crate) fn singles_out(&self, peer: IpAddr) -> bool {
        let is_all = |entry: &PeerAddress| matches!(entry, PeerAddress::Range(first, last) if prefix_of(*first, *last) == Some(0));
        self.0.iter().any(|entry| !is_all(entry) && entry.rank(peer.to_canonical()).is_some())
    }

    /// Returns how specifically the best entry matches `peer`, or `None` if none does. Higher is better, in
    /// strongSwan's order: an address or a name, then networks by prefix length, then other ranges and any address.
    pub fn rank(&self, peer: IpAddr) -> Option<u8> {
        if self.is_any() {
            return Some(RANK_ANY);
        }
        self.0.iter().filter_map(|entry| entry.rank(peer.to_canonical())).max()
    }

    /// Returns true if an authenticated peer may stay at or move to this address. A name permits any: DNS follows a
    /// move late, and its failure must not close tunnels.
    pub fn keeps(&self, peer: IpAddr) -> bool {
        self.names().next().is_some() || self.accepts(peer)
    }

    /// Returns true if an entry is this address, or a name that had it when it last resolved.
    pub(crate) fn names_host(&self, peer: IpAddr) -> bool {
        self.hosts().any(|host| host == peer)
            || self.names().any(|name| name.state().last_found.contains(&peer))
    }

    /// Returns true until the first lookup of every name has ended, with or without an address.
    pub(crate) fn awaits_first_lookup(&self) -> bool {
        self.names().any(|name| name.state().answered == 0)
    }

    /// Returns true if each entry of `other` lies within one of these entries, whatever the names resolve to.
    pub(super) fn covers(&self, other: &RemoteAddress) -> bool {
        let is_covered = |narrow: &PeerAddress| {
            self.0.iter().any(|wide| match (wide, narrow) {
                (PeerAddress::Range(first, last), PeerAddress::Host(host)) => (first..=last).contains(&host),
                (PeerAddress::Range(first, last), PeerAddress::Range(from, to)) => {
                    first <= from && to <= last
                }
                _ => wide == narrow,
            })
        };
        self.is_any() || !other.is_any() && other.0.iter().all(is_covered)
    }

    /// Returns true if an entry names a host to which we can initiate.
    pub fn has_target(&self) -> bool {
        self.0.iter().any(|entry| !matches!(entry, PeerAddress::Range(..)))
    }

    /// Returns the addresses to which we can initiate now, in the order written. A name that does not resolve gives its last
    /// addresses, because the resolver may be behind that tunnel.
    pub fn targets(&self) -> Vec<IpAddr> {
        let of_entry = |entry: &PeerAddress| match entry {
            PeerAddress::Host(address) => vec![*address],
            PeerAddress::Name(name) => name.state().last_found.clone(),
            PeerAddress::Range(..) => Vec::new(),
        };
        self.0.iter().flat_map(of_entry).collect()
    }

    /// Returns the entries that are single addresses.
    pub fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.0.iter().filter_map(|entry| match entry {
            PeerAddress::Host(address) => Some(*address),
            _ => None,
        })
    }

    pub fn names(&self) -> impl Iterator<Item = &PeerName> {
        self.0.iter().filter_map(|entry| match entry {
            PeerAddress::Name(name) => Some(name),
            _ => None,
        })
    }
}

impl From<IpAddr> for RemoteAddress {
    fn from(address: IpAddr) -> RemoteAddress {
        RemoteAddress(vec![PeerAddress::Host(address)])
    }
}

impl PeerAddress {
    fn rank(&self, peer: IpAddr) -> Option<u8> {
        match self {
            PeerAddress::Host(address) => (*address == peer).then_some(RANK_HOST),
            PeerAddress::Name(name) => {
                let mut state = name.state();
                state.consulted = true;
                state.addresses.contains(&peer).then_some(RANK_HOST)
            }
            // All IPv4 addresses sort before all IPv6 addresses, so this also compares the family.
            PeerAddress::Range(first, last) => {
                (*first..=*last).contains(&peer).then(|| RANK_ANY + prefix_of(*first, *last).unwrap_or(0))
            }
        }
    }
}

impl std::fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PeerAddress::Host(address) => address.fmt(f),
            PeerAddress::Name(name) => f.write_str(name.as_str()),
            PeerAddress::Range(first, last) => super::Selector::addresses(*first, *last).fmt(f),
        }
    }
}

impl PeerName {
    /// Creates a name without addresses whose first lookup is requested.
    pub fn new(name: &str) -> PeerName {
        let state = Resolution { requested: 1, ..Resolution::default() };
        PeerName { name: name.to_ascii_lowercase(), state: Arc::new(Mutex::new(state)) }
    }

    pub fn as_str(&self) -> &str {
        &self.name
    }

    pub fn addresses(&self) -> Vec<IpAddr> {
        self.state().addresses.clone()
    }

    /// Returns true if the last lookup has failed, and an earlier one has not.
    pub fn is_outdated(&self) -> bool {
        let state = self.state();
        state.addresses.is_empty() && !state.last_found.is_empty()
    }

    /// Requests a lookup that begins after this call.
    pub fn request_lookup(&self) {
        self.state().requested += 1;
    }

    /// Returns true if a requested lookup has not ended yet.
    pub fn is_pending(&self) -> bool {
        let state = self.state();
        state.answered < state.requested
    }

    /// Returns true if a peer's address was compared with this name since the last lookup began.
    pub fn was_consulted(&self) -> bool {
        self.state().consulted
    }

    /// Records that a lookup begins. Returns the ticket for `finish_lookup`.
    pub fn begin_lookup(&self) -> u64 {
        let mut state = self.state();
        state.consulted = false;
        state.requested
    }

    /// Stores the result of a lookup. It is empty if the lookup failed.
    pub fn finish_lookup(&self, ticket: u64, addresses: Vec<IpAddr>) {
        let mut state = self.state();
        if !addresses.is_empty() {
            state.last_found.clone_from(&addresses);
        }
        state.answered = ticket;
        state.addresses = addresses;
    }

    fn state(&self) -> MutexGuard<'_, Resolution> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialEq for PeerName {
    fn eq(&self, other: &PeerName) -> bool {
        self.name == other.name
    }
}

impl Eq for PeerName {}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn range(first: &str, last: &str) -> RemoteAddress {
        RemoteAddress(vec![PeerAddress::Range(ip(first), ip(last))])
    }

    #[test]
    fn narrower_entries_rank_higher() {
        let peer = ip("192.0.2.7");
        let best_first = [
            RemoteAddress::from(peer),
            range("192.0.2.7", "192.0.2.7"),
            range("192.0.2.0", "192.0.2.255"),
            range("192.0.0.0", "192.0.255.255"),
            RemoteAddress::default(),
        ];
        let ranks = best_first.map(|address| address.rank(peer).unwrap());
        assert!(ranks.is_sorted_by(|better, worse| better > worse), "{ranks:?}");
        assert_eq!(range("192.0.2.5", "192.0.2.9").rank(peer), Some(RANK_ANY));
        assert_eq!(range("0.0.0.0", "255.255.255.255").rank(peer), Some(RANK_ANY));
        assert_eq!(range("192.0.2.8", "192.0.2.9").rank(peer), None);
        assert_eq!(range("::", "ffff::").rank(peer), None);
        assert_eq!(RemoteAddress::from(peer).rank(ip("::ffff:192.0.2.7")), Some(RANK_HOST));
    }

    #[test]
    fn name_matches_its_last_lookup() {
        let (name, peer) = (PeerName::new("Branch.example"), ip("192.0.2.7"));
        let address = RemoteAddress(vec![PeerAddress::Name(name.clone())]);
        assert!(!address.accepts(peer) && address.keeps(peer) && name.was_consulted());
        let ticket = name.begin_lookup();
        name.request_lookup();
        name.finish_lookup(ticket, vec![peer]);
        assert!(name.is_pending(), "the lookup began before the request");
        assert_eq!((address.rank(peer), address.targets()), (Some(RANK_HOST), vec![peer]));
        name.finish_lookup(name.begin_lookup(), Vec::new());
        assert!(!name.is_pending() && !address.accepts(peer));
    }
}
