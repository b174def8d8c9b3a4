//! Reads the `filter` tables of iptables-legacy into the form of `ruleset` (linux/netfilter_ipv4/ip_tables.h).
//!
//! A table is a sequence of entries, each a header, matches and a target. A jump names the offset of an entry, and an entry
//! with the target `ERROR` precedes each user chain.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsRawFd;

use socket2::{Domain, Socket, Type};

use super::expression::decode::{xt_match, xt_target};
use super::ruleset::{BaseChain, Condition, Field, FilterTable, Rule, Verdict};

const TABLE: &str = "filter";
const CHAINS: [(libc::c_int, &str); 2] =
    [(libc::NF_INET_LOCAL_IN, "INPUT"), (libc::NF_INET_FORWARD, "FORWARD")];

const SO_GET_INFO: libc::c_int = 64;
const SO_GET_ENTRIES: libc::c_int = 65;
/// The length of struct ipt_getinfo, and where it has each hook's first entry, each hook's policy, and the table's size.
const INFO_LEN: usize = 84;
const INFO_FIRST_AT: usize = 36;
const INFO_POLICY_AT: usize = 56;
const INFO_SIZE_AT: usize = 80;
/// Where struct ipt_get_entries has the size and the entries.
const SIZE_AT: usize = 32;
const ENTRIES_AT: usize = (SIZE_AT + 4).next_multiple_of(align_of::<u64>());
/// The header of a match or target: its length, name and revision.
const EXTENSION_LEN: usize = 32;
const VERDICT_DROP: i32 = -libc::NF_DROP - 1;
const VERDICT_RETURN: i32 = -libc::NF_REPEAT - 1;
/// The bits that invert the tests of the source, destination, input device, output device and protocol.
const INVERSIONS: [u8; 5] = [0x08, 0x10, 0x01, 0x02, 0x40];

/// What differs between struct ipt_entry and struct ip6t_entry.
struct Layout {
    name: &'static str,
    family: libc::c_int,
    level: libc::c_int,
    address_len: usize,
    /// The offset of the source address in an IP header.
    source_at: usize,
    flags_at: usize,
    goto_flag: u8,
    /// The flag of a test that is not evaluated: fragments, or the traffic class.
    unknown_flag: u8,
    /// Where the offsets of the target and of the next entry are.
    offsets_at: usize,
    matches_at: usize,
}

const LAYOUTS: [Layout; 2] = [
    Layout {
        name: "ip",
        family: libc::NFPROTO_IPV4,
        level: libc::IPPROTO_IP,
        address_len: 4,
        source_at: 12,
        flags_at: 82,
        goto_flag: 2,
        unknown_flag: 1,
        offsets_at: 88,
        matches_at: 112,
    },
    Layout {
        name: "ip6",
        family: libc::NFPROTO_IPV6,
        level: libc::IPPROTO_IPV6,
        address_len: 16,
        source_at: 8,
        flags_at: 131,
        goto_flag: 4,
        unknown_flag: 2,
        offsets_at: 140,
        matches_at: 168,
    },
];

/// Reads the tables of the calling thread's network namespace. Blocks, and needs CAP_NET_ADMIN.
pub fn filter_tables() -> io::Result<Vec<FilterTable>> {
    // Requesting a table that is not loaded would load it.
    LAYOUTS.iter().filter(|layout| is_loaded(layout, TABLE)).map(Layout::read).collect()
}

pub(super) fn has_nat_table() -> bool {
    LAYOUTS.iter().any(|layout| is_loaded(layout, "nat"))
}

fn is_loaded(layout: &Layout, table: &str) -> bool {
    match std::fs::read_to_string(format!("/proc/thread-self/net/{}_tables_names", layout.name)) {
        Ok(names) => names.lines().any(|name| name == table),
        // Only root may read the list. The module is loaded when the table is first used.
        Err(_) => std::fs::metadata(format!("/sys/module/{}table_{table}/initstate", layout.name)).is_ok(),
    }
}

impl Layout {
    fn read(&self) -> io::Result<FilterTable> {
        let socket = Socket::new(Domain::from(self.family), Type::DGRAM, None)?;
        let info = self.request(&socket, SO_GET_INFO, vec![0; INFO_LEN])?;
        let field = |at: usize| bytes(&info, at).map_or(0, u32::from_ne_bytes) as usize;
        let ends =
            CHAINS.map(|(hook, _)| [INFO_FIRST_AT, INFO_POLICY_AT].map(|at| field(at + 4 * hook as usize)));
        let size = field(INFO_SIZE_AT);
        let mut request = vec![0; ENTRIES_AT + size];
        request[SIZE_AT..][..4].copy_from_slice(&(size as u32).to_ne_bytes());
        let response = self.request(&socket, SO_GET_ENTRIES, request)?;
        self.table(&response[ENTRIES_AT..], ends).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn request(&self, socket: &Socket, option: libc::c_int, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        buffer[..TABLE.len()].copy_from_slice(TABLE.as_bytes());
        let mut len = buffer.len() as libc::socklen_t;
        // SAFETY: the kernel accesses at most `len` bytes of `buffer`, which outlives the call.
        let result = unsafe {
            libc::getsockopt(socket.as_raw_fd(), self.level, option, buffer.as_mut_ptr().cast(), &mut len)
        };
        if result == 0 { Ok(buffer) } else { Err(io::Error::last_os_error()) }
    }

    /// `ends` has the offsets of the first entry and the policy of each of `CHAINS`. The rules of a user chain are listed
    /// under its offset, and its name is listed without rules.
    fn table(&self, entries: &[u8], ends: [[usize; 2]; 2]) -> Option<FilterTable> {
        let mut rules: BTreeMap<String, Vec<Rule>> = BTreeMap::new();
        let (mut at, mut chain, mut hooked) = (0, String::new(), Vec::new());
        while at < entries.len() {
            if let Some(index) = ends.iter().position(|[first, _]| *first == at) {
                chain = CHAINS[index].1.to_owned();
            }
            let next = at + length(entries, at + self.offsets_at + 2)?;
            let entry = entries.get(at..next)?;
            let (tests, target) = entry.split_at_checked(length(entry, self.offsets_at)?)?;
            let (conditions, name) = (self.conditions(tests)?, extension_name(target)?);
            let verdict = match name {
                "" => Some(match i32::from_ne_bytes(bytes(target, EXTENSION_LEN)?) {
                    VERDICT_DROP => Verdict::Drop,
                    VERDICT_RETURN => Verdict::Return,
                    ..0 => Verdict::Accept,
                    to if to as usize == next => Verdict::Continue,
                    to if entry[self.flags_at] & self.goto_flag != 0 => Verdict::Goto(to.to_string()),
                    to => Verdict::Jump(to.to_string()),
                }),
                name => xt_target(name),
            };
            if let Some(index) = ends.iter().position(|[_, policy]| *policy == at) {
                let name = std::mem::replace(&mut chain, next.to_string());
                hooked.push(BaseChain {
                    name,
                    hook: CHAINS[index].0,
                    policy_accepts: verdict != Some(Verdict::Drop),
                });
            } else if name == "ERROR" {
                let user_chain = std::ffi::CStr::from_bytes_until_nul(target.get(EXTENSION_LEN..)?).ok()?;
                rules.entry(user_chain.to_string_lossy().into_owned()).or_default();
                chain = next.to_string();
            } else if let Some(verdict) = verdict {
                rules.entry(chain.clone()).or_default().push(Rule { conditions, verdict });
            }
            at = next;
        }
        let name = format!("{TABLE} of {}tables-legacy", self.name);
        Some(FilterTable { name, family: self.family, hooked, rules })
    }

    /// Decodes the part of an entry before its target.
    fn conditions(&self, tests: &[u8]) -> Option<Vec<Condition>> {
        let (header, mut matches) = tests.split_at_checked(self.matches_at)?;
        let [flags, inverted] = bytes(header, self.flags_at)?;
        let (address, device) = (self.address_len, libc::IFNAMSIZ);
        // Two values are followed by their two masks.
        let masked = |at: usize, len: usize| (&header[at..][..len], &header[at + 2 * len..][..len]);
        let protocol = [u16::from_ne_bytes(bytes(header, 4 * (address + device))?) as u8];
        let protocol_mask = [if protocol == [0] { 0 } else { u8::MAX }];
        let fields = [
            (Field::Network(self.source_at), masked(0, address)),
            (Field::Network(self.source_at + address), masked(address, address)),
            (Field::Meta(libc::NFT_META_IIFNAME), masked(4 * address, device)),
            (Field::Meta(libc::NFT_META_OIFNAME), masked(4 * address + device, device)),
            (Field::Meta(libc::NFT_META_L4PROTO), (&protocol[..], &protocol_mask[..])),
        ];
        let mut conditions = Vec::from_iter((flags & self.unknown_flag != 0).then(Condition::default));
        for ((field, (value, mask)), inversion) in fields.into_iter().zip(INVERSIONS) {
            let is_negated = inverted & inversion != 0;
            if is_negated || mask.iter().any(|byte| *byte != 0) {
                let values = vec![value.iter().zip(mask).map(|(value, mask)| value & mask).collect()];
                conditions.push(Condition {
                    field,
                    mask: mask.to_vec(),
                    values,
                    is_negated,
                    ranges: Vec::new(),
                });
            }
        }
        while !matches.is_empty() {
            let (first, rest) = matches.split_at_checked(length(matches, 0)?)?;
            let (head, info) = first.split_at_checked(EXTENSION_LEN)?;
            conditions.extend(xt_match(extension_name(head)?, head[EXTENSION_LEN - 1].into(), info));
            matches = rest;
        }
        Some(conditions)
    }
}

fn extension_name(extension: &[u8]) -> Option<&str> {
    std::ffi::CStr::from_bytes_until_nul(extension.get(2..)?).ok()?.to_str().ok()
}

fn length(data: &[u8], at: usize) -> Option<usize> {
    Some(u16::from_ne_bytes(bytes(data, at)?).into())
}

fn bytes<const N: usize>(data: &[u8], at: usize) -> Option<[u8; N]> {
    data.get(at..)?.first_chunk().copied()
}
