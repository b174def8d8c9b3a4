//! Finds a forward chain of the host that lets no connection of the tunnels pass, as Docker and ufw install by default.
//!
//! The check evaluates the rules for packets of which only the devices, the protocol, the tracking state and the peers'
//! prefix are known. Any other condition may or may not hold. A firewall that admits some hosts or ports is therefore
//! not reported, and the check needs no traffic and costs nothing per packet. ICMP and connections that are already
//! established do not count, because ufw passes both by default.

use std::collections::BTreeMap;
use std::io;

use ipsec::policy::Network;
use node_io::nftables::legacy;
use node_io::nftables::ruleset::{self, Condition, Field, ForwardTable, Verdict};

use super::ranges::{octets, supernets};

/// Bits of `ct state`, and the bit of `ct status` for destination NAT.
const ESTABLISHED: u32 = 1 << 1;
const NEW: u32 = 1 << 3;
const UNTRACKED: u32 = 1 << 6;
const STATUS_DNAT: u32 = 1 << 5;

/// The states of a connection's packets from and to the peer: opened by the peer, opened towards it, or not tracked.
const CONNECTIONS: [(u32, u32); 3] = [(NEW, ESTABLISHED), (ESTABLISHED, NEW), (UNTRACKED, UNTRACKED)];

/// Checks the host's forward chains, and reads them again only after a change.
#[derive(Clone, Debug)]
pub struct FirewallCheck {
    devices: [String; 3],
    checked: Option<Inputs>,
    findings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Inputs {
    generation: i32,
    /// These have no generation, so each update reads them.
    legacy: Vec<ForwardTable>,
    devices: [Interface; 3],
    /// For each family in use, the longest prefix that contains all networks behind tunnels.
    peers: Vec<Network>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Interface {
    name: String,
    index: Option<u32>,
}

impl FirewallCheck {
    /// Takes the names of the three devices.
    pub fn new(tun: &str, inside: &str, outside: &str) -> FirewallCheck {
        FirewallCheck {
            devices: [tun, inside, outside].map(String::from),
            checked: None,
            findings: Vec::new(),
        }
    }

    /// Updates the findings for the `networks` behind tunnels. Blocks while it reads the rules.
    pub fn update(&mut self, networks: &[Network]) -> io::Result<()> {
        let inputs = Inputs {
            generation: ruleset::generation()?,
            legacy: legacy::forward_tables()?,
            devices: self.devices.clone().map(|name| Interface { index: ruleset::device_index(&name), name }),
            peers: [true, false].into_iter().filter_map(|is_ipv4| common_prefix(networks, is_ipv4)).collect(),
        };
        if self.checked.as_ref() != Some(&inputs) {
            let mut tables = ruleset::forward_tables()?;
            tables.extend_from_slice(&inputs.legacy);
            self.findings =
                inputs.peers.iter().filter_map(|peers| finding(&tables, &inputs.devices, *peers)).collect();
            self.checked = Some(inputs);
        }
        Ok(())
    }

    /// Returns a sentence for each address family in which no connection passes.
    pub fn findings(&self) -> &[String] {
        &self.findings
    }
}

fn common_prefix(networks: &[Network], is_ipv4: bool) -> Option<Network> {
    let of_family = || networks.iter().filter(move |network| network.address.is_ipv4() == is_ipv4);
    let lowest = of_family().map(|network| network.first()).min()?;
    let highest = of_family().map(|network| network.last()).max()?;
    supernets(lowest).find(|wider| wider.contains(highest))
}

fn finding(tables: &[ForwardTable], devices: &[Interface; 3], peers: Network) -> Option<String> {
    let [tun, inside, outside] = devices;
    let request =
        Packet { from: tun, to: inside, protocol: libc::IPPROTO_TCP, state: NEW, peers, is_from_peer: true };
    // A full tunnel may be limited to the outside device.
    if request.may_connect(tables) || (Packet { to: outside, ..request }).may_connect(tables) {
        return None;
    }
    let (chain, Packet { from, to, .. }) = match request.dropped_by(tables) {
        // A hub may be limited to traffic between its tunnels.
        Some(_) if (Packet { to: tun, ..request }).may_connect(tables) => return None,
        Some(chain) => (chain, request),
        None => {
            let reply = request.reverse(ESTABLISHED);
            (reply.dropped_by(tables)?, reply)
        }
    };
    let family = if peers.address.is_ipv4() { "IPv4" } else { "IPv6" };
    Some(format!("{chain} drops the tunnels' {family} traffic from {} to {}", from.name, to.name))
}

/// The known properties of a forwarded packet.
#[derive(Clone, Copy)]
struct Packet<'a> {
    from: &'a Interface,
    to: &'a Interface,
    protocol: libc::c_int,
    state: u32,
    /// Contains the source address if `is_from_peer`, and otherwise the destination.
    peers: Network,
    is_from_peer: bool,
}

/// The most permissive result that a chain can have for a packet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Drops,
    MayReturn,
    MayAccept,
}

impl Packet<'_> {
    fn reverse(self, state: u32) -> Self {
        Packet { from: self.to, to: self.from, state, is_from_peer: !self.is_from_peer, ..self }
    }

    /// Returns whether both directions of some TCP or UDP connection between the two devices may pass.
    fn may_connect(self, tables: &[ForwardTable]) -> bool {
        [libc::IPPROTO_TCP, libc::IPPROTO_UDP].into_iter().any(|protocol| {
            CONNECTIONS.into_iter().any(|(state, reverse)| {
                let packet = Packet { protocol, state, ..self };
                packet.dropped_by(tables).is_none() && packet.reverse(reverse).dropped_by(tables).is_none()
            })
        })
    }

    /// Names a chain that is certain to drop the packet.
    fn dropped_by(self, tables: &[ForwardTable]) -> Option<String> {
        for table in tables.iter().filter(|table| [libc::NFPROTO_INET, self.family()].contains(&table.family))
        {
            for (chain, policy_accepts) in &table.hooked {
                let needed = if *policy_accepts { Outcome::MayReturn } else { Outcome::MayAccept };
                if self.evaluate(table, chain, &mut BTreeMap::new()) < needed {
                    return Some(format!("chain {chain} of table {}", table.name));
                }
            }
        }
        None
    }

    /// Evaluates each chain once, and keeps its outcome in `known`.
    fn evaluate<'t>(
        self,
        table: &'t ForwardTable,
        chain: &'t str,
        known: &mut BTreeMap<&'t str, Outcome>,
    ) -> Outcome {
        if let Some(outcome) = known.get(chain) {
            return *outcome;
        }
        // The kernel refuses loops, but a dump that spans a transaction can contain one.
        known.insert(chain, Outcome::MayAccept);
        let (mut best, mut at_end) = (Outcome::Drops, Outcome::MayReturn);
        for rule in table.rules.get(chain).into_iter().flatten() {
            let results: Vec<Option<bool>> = rule.conditions.iter().map(|it| self.meets(it)).collect();
            if results.contains(&Some(false)) {
                continue;
            }
            best = best.max(match &rule.verdict {
                Verdict::Accept => Outcome::MayAccept,
                Verdict::Drop => Outcome::Drops,
                Verdict::Return => Outcome::MayReturn,
                Verdict::Continue => continue,
                Verdict::Goto(target) => self.evaluate(table, target, known),
                Verdict::Jump(target) => match self.evaluate(table, target, known) {
                    Outcome::MayReturn => continue,
                    outcome => outcome,
                },
            });
            if !results.contains(&None) {
                at_end = Outcome::Drops;
                break;
            }
        }
        let outcome = best.max(at_end);
        known.insert(chain, outcome);
        outcome
    }

    /// Returns `None` if the result depends on bits that are not known.
    fn meets(self, condition: &Condition) -> Option<bool> {
        let field = self.read(condition.field)?;
        let mut is_equal = Some(false);
        for value in &condition.values {
            let (mut differs, mut is_certain) = (false, true);
            for (at, wanted) in value.iter().enumerate() {
                let (byte, known) = field.get(at).copied().unwrap_or_default();
                let mask = condition.mask.get(at).copied().unwrap_or(u8::MAX);
                let unknown = mask & !known;
                differs |= ((byte & mask) ^ *wanted) & !unknown != 0;
                is_certain &= unknown == 0;
            }
            match (differs, is_certain) {
                (false, true) => return Some(!condition.is_negated),
                (false, false) => is_equal = None,
                (true, _) => {}
            }
        }
        is_equal.map(|is_equal| is_equal != condition.is_negated)
    }

    /// Returns each byte of a field with the mask of its known bits.
    fn read(self, field: Field) -> Option<Vec<(u8, u8)>> {
        let name = |device: &Interface| -> Vec<u8> {
            device.name.bytes().chain(std::iter::repeat(0)).take(libc::IFNAMSIZ).collect()
        };
        let bytes = match field {
            Field::Meta(libc::NFT_META_IIFNAME) => name(self.from),
            Field::Meta(libc::NFT_META_OIFNAME) => name(self.to),
            Field::Meta(libc::NFT_META_IIF) => self.from.index?.to_ne_bytes().to_vec(),
            Field::Meta(libc::NFT_META_OIF) => self.to.index?.to_ne_bytes().to_vec(),
            Field::Meta(libc::NFT_META_NFPROTO) => vec![self.family() as u8],
            Field::Meta(libc::NFT_META_L4PROTO) => vec![self.protocol as u8],
            Field::Conntrack(libc::NFT_CT_STATE) => self.state.to_ne_bytes().to_vec(),
            Field::Conntrack(libc::NFT_CT_STATUS) => {
                return Some(STATUS_DNAT.to_ne_bytes().map(|known| (0, known)).to_vec());
            }
            Field::Network(offset) => return Some(self.header().into_iter().skip(offset).collect()),
            _ => return None,
        };
        Some(bytes.into_iter().map(|byte| (byte, u8::MAX)).collect())
    }

    /// Returns the IP header up to the end of the peer's address. Between two tunnels, both addresses are a peer's.
    fn header(self) -> Vec<(u8, u8)> {
        let (protocol_at, source_at, destination_at): (usize, usize, usize) =
            if self.peers.address.is_ipv4() { (9, 12, 16) } else { (6, 8, 24) };
        let is_between_peers = self.from == self.to;
        let mut header =
            vec![(0, 0); if self.is_from_peer || is_between_peers { source_at } else { destination_at }];
        header[protocol_at] = (self.protocol as u8, u8::MAX);
        let bounds = octets(self.peers.first()).into_iter().zip(octets(self.peers.last()));
        header.extend(bounds.map(|(first, last)| (first, !(first ^ last))));
        if is_between_peers {
            header.extend_from_within(source_at..);
        }
        header
    }

    fn family(self) -> libc::c_int {
        if self.peers.address.is_ipv4() { libc::NFPROTO_IPV4 } else { libc::NFPROTO_IPV6 }
    }
}
