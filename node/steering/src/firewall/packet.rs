//! Evaluates a firewall's rules for a packet of which only some properties are known.

use std::collections::BTreeMap;

use ipsec::policy::Network;
use node_io::nftables::ruleset::{self, Condition, Field, FilterTable, Verdict};

use crate::ranges::octets;

/// Bits of `ct state`, and the bit of `ct status` for destination NAT.
pub(super) const INVALID: u32 = 1;
pub(super) const ESTABLISHED: u32 = 1 << 1;
pub(super) const NEW: u32 = 1 << 3;
pub(super) const UNTRACKED: u32 = 1 << 6;
const STATUS_DNAT: u32 = 1 << 5;

/// The known properties of a packet.
#[derive(Clone, Copy)]
pub(super) struct Packet<'a> {
    pub from: &'a Interface,
    /// `None` for a packet to the host.
    pub to: Option<&'a Interface>,
    pub protocol: u8,
    pub state: u32,
    /// Networks of one family that contain the two addresses.
    pub source: Network,
    pub destination: Network,
    pub destination_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub name: String,
    index: Option<u32>,
}

impl Interface {
    pub(super) fn named(name: &str) -> Interface {
        Interface { name: name.to_owned(), index: ruleset::device_index(name) }
    }
}

/// The most permissive result that a chain can have for a packet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Drops,
    MayReturn,
    MayAccept,
}

impl Packet<'_> {
    /// Names a chain that is certain to drop the packet.
    pub(super) fn dropped_by(self, tables: &[FilterTable]) -> Option<String> {
        let hook = if self.to.is_some() { libc::NF_INET_FORWARD } else { libc::NF_INET_LOCAL_IN };
        for table in tables.iter().filter(|table| [libc::NFPROTO_INET, self.family()].contains(&table.family))
        {
            for chain in table.hooked.iter().filter(|chain| chain.hook == hook) {
                let needed = if chain.policy_accepts { Outcome::MayReturn } else { Outcome::MayAccept };
                if self.evaluate(table, &chain.name, &mut BTreeMap::new()) < needed {
                    // firewalld has a table with its own name, but ufw shares that of iptables.
                    let program =
                        if table.rules.keys().any(|name| name.starts_with("ufw")) { " (ufw)" } else { "" };
                    return Some(format!("chain {} of table {}{program}", chain.name, table.name));
                }
            }
        }
        None
    }

    /// Evaluates each chain once, and keeps its outcome in `known`.
    fn evaluate<'t>(
        self,
        table: &'t FilterTable,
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
        for [first, last] in &condition.ranges {
            let bounds = (0..first.len()).map(|at| {
                let (byte, known) = field.get(at).copied().unwrap_or_default();
                let mask = condition.mask.get(at).copied().unwrap_or(u8::MAX);
                (byte & known & mask, (byte | !known) & mask)
            });
            let (lowest, highest): (Vec<u8>, Vec<u8>) = bounds.unzip();
            if *first <= lowest && highest <= *last {
                return Some(!condition.is_negated);
            }
            if *first <= highest && lowest <= *last {
                is_equal = None;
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
            Field::Meta(libc::NFT_META_OIFNAME) => name(self.to?),
            Field::Meta(libc::NFT_META_IIF) => self.from.index?.to_ne_bytes().to_vec(),
            Field::Meta(libc::NFT_META_OIF) => self.to?.index?.to_ne_bytes().to_vec(),
            Field::Meta(libc::NFT_META_NFPROTO) => vec![self.family() as u8],
            Field::Meta(libc::NFT_META_L4PROTO) => vec![self.protocol],
            Field::KernelIpsec => vec![0],
            Field::Conntrack(libc::NFT_CT_STATE) => self.state.to_ne_bytes().to_vec(),
            Field::Conntrack(libc::NFT_CT_STATUS) => {
                return Some(STATUS_DNAT.to_ne_bytes().map(|known| (0, known)).to_vec());
            }
            Field::Network(offset) => return Some(self.header().into_iter().skip(offset).collect()),
            Field::Transport(offset) => {
                let port = self.destination_port?.to_be_bytes().map(|byte| (byte, u8::MAX));
                return Some([(0, 0); 2].into_iter().chain(port).skip(offset).collect());
            }
            _ => return None,
        };
        Some(bytes.into_iter().map(|byte| (byte, u8::MAX)).collect())
    }

    /// Returns the IP header up to the end of the addresses.
    fn header(self) -> Vec<(u8, u8)> {
        let (protocol_at, source_at) = if self.source.address.is_ipv4() { (9, 12) } else { (6, 8) };
        let mut header = vec![(0, 0); source_at];
        header[protocol_at] = (self.protocol, u8::MAX);
        for network in [self.source, self.destination] {
            let bounds = octets(network.first()).into_iter().zip(octets(network.last()));
            header.extend(bounds.map(|(first, last)| (first, !(first ^ last))));
        }
        header
    }

    fn family(self) -> libc::c_int {
        if self.source.address.is_ipv4() { libc::NFPROTO_IPV4 } else { libc::NFPROTO_IPV6 }
    }
}
