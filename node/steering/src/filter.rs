//! Mode `shared-mac`: the nftables filter that selects, from the frames that every node receives, those to forward into
//! this node's TUN.
//!
//! ```text
//!   frame to the shared address ─┬─ ping to a service address: segment 0 owned? else drop
//!                                ├─ inner destination ─> map ─> segment ─> owned? ─> PACKET_HOST: forwarded
//!                                └─ all else: not forwarded, because it arrived in a multicast frame
//! ```
//!
//! The kernel forwards no packet from a multicast frame unless a rule sets its type to `PACKET_HOST`. The rules do so
//! only for owned segments, so each packet is forwarded once, by the node that can seal it. Packets to the service
//! address itself are filtered at the sockets (`io::filter`), except pings, which the kernel answers.
//!
//! A takeover changes only the set of owned segments, in one transaction, however many clients are affected.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use ipsec::policy::Selector;
use ipsec::types::{Segment, Spi};
use node_datapath::destinations::Destination;
use node_io::nftables::{Change, Element, Expression, Hook, Key, SetKind, Table};

use super::Config;
use super::intervals::{Interval, disjoint, missing_in, step};
use super::neighbour::shared_mac;
use super::ranges::octets;

const TABLE: &str = "pontoon";
const PREROUTING: &str = "prerouting";
const CHAIN: &str = "shared";
const OWNED: &str = "owned";

/// This many removed and as many added IPv6 intervals fit in one transaction.
const INTERVALS_PER_TRANSACTION: usize = 500;

/// The host and network maps of one address family, and the position of the destination address in its header.
#[derive(Clone, Copy)]
struct Family {
    hosts: &'static str,
    sites: &'static str,
    key: Key,
    protocol: libc::c_int,
    destination_at: u32,
    len: u32,
    echo: (libc::c_int, u8),
    highest_forwarded: &'static [u8],
}

const FAMILIES: [Family; 2] = [
    Family {
        hosts: "hosts4",
        sites: "sites4",
        key: Key::Ipv4,
        protocol: libc::NFPROTO_IPV4,
        destination_at: 16,
        len: 4,
        echo: (libc::IPPROTO_ICMP, 8),
        highest_forwarded: &[254, 255, 255, 255],
    },
    Family {
        hosts: "hosts6",
        sites: "sites6",
        key: Key::Ipv6,
        protocol: libc::NFPROTO_IPV6,
        destination_at: 24,
        len: 16,
        echo: (libc::IPPROTO_ICMPV6, 128),
        highest_forwarded: &(u128::MAX - (1 << 120)).to_be_bytes(),
    },
];

/// linux/if_packet.h
const PACKET_HOST: u32 = 0;
const PACKET_MULTICAST: u8 = 2;

/// The nftables table and a copy of its contents.
#[derive(Debug)]
pub struct Filter {
    table: Table,
    owned: BTreeSet<Segment>,
    /// The IKE SAs that reach each address. The last has the lowest priority value, and the highest SPI of these.
    hosts: BTreeMap<IpAddr, Vec<Spi>>,
    sites: BTreeMap<(IpAddr, IpAddr), Vec<Spi>>,
    /// Sorted by address range and priority.
    selectors: BTreeMap<Spi, Vec<Destination>>,
    /// The content of each family's map of networks.
    intervals: [Vec<Interval>; 2],
    rewrites: u64,
}

impl Filter {
    /// Creates the filter for the sides in this mode, with no owned segments and no SAs.
    pub(super) fn open(config: &Config) -> io::Result<Filter> {
        let mut table = Table::create(TABLE)?;
        table.commit(&Filter::content(config))?;
        let (owned, hosts) = (BTreeSet::new(), BTreeMap::new());
        Ok(Filter {
            table,
            owned,
            hosts,
            sites: BTreeMap::new(),
            selectors: BTreeMap::new(),
            intervals: Default::default(),
            rewrites: 0,
        })
    }

    /// Returns the content of a new table.
    pub(super) fn content(config: &Config) -> Vec<Change> {
        let mut changes = vec![
            Change::Chain { name: PREROUTING, hook: Hook::Prerouting },
            Change::Target { name: CHAIN },
            Change::Set { name: OWNED, key: Key::Priority, value: None, kind: SetKind::Plain },
        ];
        for Family { hosts, sites, key, .. } in FAMILIES {
            let map = |name, kind| Change::Set { name, key, value: Some(Key::Priority), kind };
            changes.extend([map(hosts, SetKind::Plain), map(sites, SetKind::Intervals)]);
        }
        changes.extend(FAMILIES.iter().flat_map(Family::rules));
        // The device may also receive the frames to other multicast addresses, such as those of another cluster.
        for side in config.shared_sides() {
            for service in &side.addresses {
                let mut expressions = Vec::from(Expression::device(libc::NFT_META_IIFNAME, &side.device));
                expressions.extend([
                    Expression::Meta(libc::NFT_META_PKTTYPE as u32),
                    Expression::Is(vec![PACKET_MULTICAST]),
                    Expression::Link { at: 0, len: 6 },
                    Expression::Is(shared_mac(service.ip).to_vec()),
                    Expression::Goto(CHAIN),
                ]);
                changes.push(Change::Rule { chain: PREROUTING, expressions });
            }
        }
        changes
    }

    /// Empties all sets. After a failed update the kernel's sets are unknown, so they must be filled again from the start.
    pub fn clear(&mut self) -> io::Result<()> {
        let sets = FAMILIES.iter().flat_map(|family| [family.hosts, family.sites]).chain([OWNED]);
        self.table.commit(&sets.map(|set| Change::Clear { set }).collect::<Vec<_>>())?;
        self.owned.clear();
        self.hosts.clear();
        self.sites.clear();
        self.selectors.clear();
        self.intervals = Default::default();
        Ok(())
    }

    /// Replaces the set of segments whose packets are forwarded.
    pub fn set_owned(&mut self, owned: BTreeSet<Segment>) -> io::Result<()> {
        let elements = |segments: &mut dyn Iterator<Item = &Segment>| -> Vec<Element> {
            segments.map(|segment| Element::key(number_of(*segment))).collect()
        };
        let removed = elements(&mut self.owned.difference(&owned));
        let added = elements(&mut owned.difference(&self.owned));
        self.table.commit(&[
            Change::Take { set: OWNED, elements: removed },
            Change::Put { set: OWNED, elements: added },
        ])?;
        self.owned = owned;
        Ok(())
    }

    /// Sets the segments that receive packets to these networks while no SA covers them.
    pub fn set_traps(
        &mut self,
        of_segments: impl Iterator<Item = (Segment, Vec<Selector>)>,
    ) -> io::Result<()> {
        self.set_remote_selectors(of_segments.map(|(segment, remote)| (trap_spi(segment), remote)))
    }

    /// Replaces the remote selectors of these IKE SAs. An empty list removes the SA.
    pub fn set_remote_selectors(
        &mut self,
        sas: impl Iterator<Item = (Spi, Vec<impl Into<Destination>>)>,
    ) -> io::Result<()> {
        let mut before: BTreeMap<IpAddr, Option<Segment>> = BTreeMap::new();
        let mut sites_changed = false;
        for (spi, remote) in sas {
            let gone = self.selectors.remove(&spi).unwrap_or_default();
            let mut remote: Vec<Destination> = remote.into_iter().map(Into::into).collect();
            remote.sort_by_key(|it| (it.selector.start, it.selector.end, it.priority));
            let is_site = |it: &&Destination| !is_host(&it.selector);
            sites_changed |= gone.iter().filter(is_site).ne(remote.iter().filter(is_site));
            for ip in gone.iter().chain(&remote).filter(|it| !is_site(it)).map(|it| it.selector.start) {
                before.entry(ip).or_insert_with(|| segment_of(self.hosts.get(&ip)));
            }
            for destination in &gone {
                self.remove_selector(&destination.selector, spi);
            }
            for destination in &remote {
                self.add_selector(destination, spi);
            }
            if !remote.is_empty() {
                self.selectors.insert(spi, remote);
            }
        }
        let mut changes = Vec::new();
        for (index, family) in FAMILIES.iter().enumerate() {
            let (mut removed, mut added) = (Vec::new(), Vec::new());
            for (&ip, &was) in before.iter().filter(|(ip, _)| ip.is_ipv6() == (index == 1)) {
                let now = segment_of(self.hosts.get(&ip));
                if was != now {
                    removed.extend(was.map(|_| Element::key(octets(ip))));
                    added.extend(now.map(|segment| to_segment(octets(ip), segment)));
                }
            }
            changes.push(Change::Take { set: family.hosts, elements: removed });
            changes.push(Change::Put { set: family.hosts, elements: added });
        }
        // In this order, only a host that replaces a network is in neither map, and only between two transactions.
        if sites_changed {
            self.write_sites()?;
        }
        self.table.commit(&changes)
    }

    /// Writes only the intervals that differ, so that one site's change does not rewrite the networks of all (I14).
    fn write_sites(&mut self) -> io::Result<()> {
        for (index, family) in FAMILIES.into_iter().enumerate() {
            let of_family = self.sites.iter().filter(|((first, _), _)| first.is_ipv6() == (index == 1));
            let network = |(&(first, last), sas)| {
                Some(Interval { first: number(first), last: number(last), segment: segment_of(Some(sas))? })
            };
            let target = disjoint(&of_family.filter_map(network).collect::<Vec<_>>());
            let (set, current) = (family.sites, &mut self.intervals[index]);
            while *current != target {
                let mut next = step(current, &target, INTERVALS_PER_TRANSACTION);
                let removed = family.elements(missing_in(&next, current));
                let difference = [
                    Change::Take {
                        set,
                        elements: removed.into_iter().map(|it| Element { value: None, ..it }).collect(),
                    },
                    Change::Put { set, elements: family.elements(missing_in(current, &next)) },
                ];
                if let Err(error) = self.table.commit(&difference) {
                    // The check for overlapping intervals differs between kernels. Filling an empty map passes each.
                    tracing::debug!(%error, "rewriting the whole map of networks");
                    self.rewrites += 1;
                    self.table.commit(&[
                        Change::Clear { set },
                        Change::Put { set, elements: family.elements(target.iter()) },
                    ])?;
                    next.clone_from(&target);
                }
                *current = next;
            }
        }
        Ok(())
    }

    /// Returns how often the kernel has refused a difference, so that a whole map of networks was rewritten.
    pub fn rewrites(&self) -> u64 {
        self.rewrites
    }

    fn add_selector(&mut self, Destination { selector, priority }: &Destination, spi: Spi) {
        let is_preferred = |other: &Spi| {
            let all = self.selectors.get(other).map_or(&[][..], Vec::as_slice);
            let range = (selector.start, selector.end);
            *other != trap_spi(other.segment())
                && all
                    .get(all.partition_point(|it| (it.selector.start, it.selector.end) < range))
                    .is_some_and(|it| {
                        // All nodes must choose the same SA, in whichever order they saw its changes.
                        let wins_tie = it.priority == *priority && *other > spi;
                        (it.selector.start, it.selector.end) == range && (it.priority < *priority || wins_tie)
                    })
        };
        let sas = match is_host(selector) {
            true => self.hosts.entry(selector.start).or_default(),
            false => self.sites.entry((selector.start, selector.end)).or_default(),
        };
        if !sas.contains(&spi) {
            // An SA takes precedence over a trap.
            let place = if spi == trap_spi(spi.segment()) {
                0
            } else {
                sas.iter().position(is_preferred).unwrap_or(sas.len())
            };
            sas.insert(place, spi);
        }
    }

    fn remove_selector(&mut self, selector: &Selector, spi: Spi) {
        if is_host(selector) {
            if let Some(sas) = self.hosts.get_mut(&selector.start) {
                sas.retain(|other| *other != spi);
                if sas.is_empty() {
                    self.hosts.remove(&selector.start);
                }
            }
        } else if let Some(sas) = self.sites.get_mut(&(selector.start, selector.end)) {
            sas.retain(|other| *other != spi);
            if sas.is_empty() {
                self.sites.remove(&(selector.start, selector.end));
            }
        }
    }
}

impl Family {
    /// Returns the start of each interval, followed by its end unless it reaches the family's last address.
    fn elements<'a>(&self, intervals: impl Iterator<Item = &'a Interval>) -> Vec<Element> {
        let unused = size_of::<u128>() - self.len as usize;
        let key = |address: u128| address.to_be_bytes()[unused..].to_vec();
        let mut elements = Vec::new();
        for interval in intervals {
            elements.push(to_segment(key(interval.first), interval.segment));
            if interval.last < u128::MAX >> (8 * unused) {
                elements.push(Element { key: key(interval.last + 1), value: None, is_end: true });
            }
        }
        elements
    }

    fn rules(&self) -> Vec<Change> {
        let is_family =
            || [Expression::Meta(libc::NFT_META_NFPROTO as u32), Expression::Is(vec![self.protocol as u8])];
        let destination = || Expression::Network { at: self.destination_at, len: self.len };
        let rule = |more: Vec<Expression>| Change::Rule {
            chain: CHAIN,
            expressions: is_family().into_iter().chain(more).collect(),
        };
        let (protocol, kind) = self.echo;
        let echo = || {
            vec![
                Expression::DestinationType,
                Expression::Is(u32::from(libc::RTN_LOCAL).to_ne_bytes().to_vec()),
                Expression::Meta(libc::NFT_META_L4PROTO as u32),
                Expression::Is(vec![protocol as u8]),
                Expression::Transport { at: 0, len: 1 },
                Expression::Is(vec![kind]),
            ]
        };
        let segment_0 = [&Expression::zero_key()[..], &[Expression::In(OWNED)]].concat();
        // The kernel resets the priority when it forwards the packet.
        let segment = libc::NFT_META_PRIORITY as u32;
        let find_segment = |map| vec![destination(), Expression::Map(map), Expression::SetMeta(segment)];
        let is_owned =
            |map| [find_segment(map), vec![Expression::Meta(segment), Expression::In(OWNED)]].concat();
        let accept = || vec![Expression::SetPacketType(PACKET_HOST), Expression::Accept];
        // A default route also contains the service addresses, the aliases of source NAT and IPv6 multicast groups.
        let is_forwarded = vec![
            destination(),
            Expression::AtMost(self.highest_forwarded.to_vec()),
            Expression::DestinationType,
            Expression::IsNot(u32::from(libc::RTN_LOCAL).to_ne_bytes().to_vec()),
        ];
        vec![
            rule([echo(), segment_0, vec![Expression::Accept]].concat()),
            rule([echo(), vec![Expression::Drop]].concat()),
            rule([is_owned(self.hosts), accept()].concat()),
            // A host entry of another node's segment overrides a network of an owned segment.
            rule([find_segment(self.hosts), vec![Expression::Drop]].concat()),
            rule([is_owned(self.sites), is_forwarded, accept()].concat()),
        ]
    }
}

/// Returns the placeholder SPI for a segment's traps. Real SPIs also have bits set below the segment.
fn trap_spi(segment: Segment) -> Spi {
    Spi(u64::from(segment.0) << 56)
}

fn is_host(selector: &Selector) -> bool {
    selector.start == selector.end
}

fn segment_of(sas: Option<&Vec<Spi>>) -> Option<Segment> {
    sas?.last().map(|spi| spi.segment())
}

fn number_of(segment: Segment) -> Vec<u8> {
    u32::from(segment.0).to_ne_bytes().to_vec()
}

fn to_segment(key: Vec<u8>, segment: Segment) -> Element {
    Element::entry(key, number_of(segment))
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}
