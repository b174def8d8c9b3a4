//! Decodes another program's rule into conditions and a verdict.
//!
//! The result errs towards accepting: a test that is not understood becomes a condition on `Field::Unknown`, and a
//! verdict that is not understood becomes `Verdict::Accept`.

use super::{
    BITWISE_DREG, BITWISE_MASK, BITWISE_SREG, BITWISE_XOR, CMP_DATA, CMP_OP, CMP_SREG, CT_DREG, CT_KEY,
    DATA_VERDICT, EXPR_DATA, EXPR_NAME, IMMEDIATE_DATA, IMMEDIATE_DREG, LOOKUP_DREG, LOOKUP_FLAGS,
    LOOKUP_SET, LOOKUP_SREG, META_DREG, META_KEY, PAYLOAD_BASE, PAYLOAD_DREG, PAYLOAD_OFFSET, VERDICT_CHAIN,
    VERDICT_CODE,
};
use crate::nftables::persistent::{attributes, text};
use crate::nftables::{DATA_VALUE, ELEM_DATA, ELEM_FLAGS, ELEM_INTERVAL_END, ELEM_KEY, LIST_ELEM};

/// A verdict that applies if all conditions hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub conditions: Vec<Condition>,
    pub verdict: Verdict,
}

/// Holds if the masked field starts with one of the values or lies in one of the ranges. Negation inverts the result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    pub field: Field,
    /// Empty if all bits count.
    pub mask: Vec<u8>,
    pub values: Vec<Vec<u8>>,
    /// The first and the last number of each range, in network byte order.
    pub ranges: Vec<[Vec<u8>; 2]>,
    pub is_negated: bool,
}

/// The property of a packet that a condition tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Field {
    /// `NFT_META_...`
    Meta(libc::c_int),
    /// `NFT_CT_...`
    Conntrack(libc::c_int),
    /// The network header from this offset.
    Network(usize),
    /// The transport header from this offset.
    Transport(usize),
    /// One byte: whether the kernel's own IPsec has decrypted the packet, or will encrypt it.
    KernelIpsec,
    #[default]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Accept,
    /// Also a rejection.
    Drop,
    Continue,
    Return,
    Jump(String),
    Goto(String),
}

/// Attributes of a range.
const RANGE_SREG: u16 = 1;
const RANGE_OP: u16 = 2;
const RANGE_ENDS: [u16; 2] = [3, 4];

/// The keys of `meta ipsec` and `rt ipsec`, and the attributes of the latter.
const META_SECPATH: i32 = 25;
const RT_XFRM: i32 = 4;
const RT_DREG: u16 = 1;
const RT_KEY: u16 = 2;

/// The offset of `flags` in struct xt_policy_info, and their bit for `--pol none`.
const XT_POLICY_FLAGS_AT: usize = 304;
const XT_POLICY_NONE: u16 = 4;

/// Attributes of a match or target of iptables.
const EXTENSION_NAME: u16 = 1;
const EXTENSION_REVISION: u16 = 2;
const EXTENSION_INFO: u16 = 3;

/// The offset of `match_flags`, `invert_flags` and `state_mask` in struct xt_conntrack_mtinfo3, and their bits.
const XT_FLAGS_AT: usize = 146;
const XT_STATE: u16 = 1;
const XT_STATE_ALIAS: u16 = 1 << 13;
/// Invalid, established, related and new have the same bits as in nftables. Untracked is two bits higher.
const XT_COMMON_STATES: u16 = 0xf;
const XT_UNTRACKED: u16 = 1 << 8;

/// The bit of `invflags` in struct xt_tcp and xt_udp that inverts the destination ports.
const XT_INVERT_DESTINATION: u8 = 2;
/// The value of `flags` in struct xt_multiport_v1 for destination ports, and the length of its arrays.
const XT_MULTIPORT_DESTINATION: u8 = 1;
const XT_MULTI_PORTS: usize = 15;

/// Decodes a list of expressions. Returns no rule if it has no verdict, and one for each element of a verdict map.
/// `read_set` returns the encoded elements of a set, if they are known.
pub(crate) fn rules(list: &[u8], mut read_set: impl FnMut(&str) -> Option<Vec<Vec<u8>>>) -> Vec<Rule> {
    let mut conditions: Vec<Condition> = Vec::new();
    // The field and the mask of the value that the previous expression left in the first register.
    let mut register = Condition::default();
    for expression in attributes(list, LIST_ELEM) {
        let (loaded, data) = (std::mem::take(&mut register), first(expression, EXPR_DATA));
        let is = |kind: u16, wanted: i32| number(data, kind) == Some(wanted);
        let in_register = |kind: u16| is(kind, libc::NFT_REG_1);
        match text(expression, EXPR_NAME).as_str() {
            "counter" | "log" => {}
            "meta" if in_register(META_DREG) => {
                register.field = match number(data, META_KEY) {
                    Some(META_SECPATH) => Field::KernelIpsec,
                    key => key.map_or(Field::Unknown, Field::Meta),
                };
            }
            "ct" if in_register(CT_DREG) => {
                register.field = number(data, CT_KEY).map_or(Field::Unknown, Field::Conntrack);
            }
            "rt" if in_register(RT_DREG) && is(RT_KEY, RT_XFRM) => register.field = Field::KernelIpsec,
            // It ends the rule for a packet without such a state.
            "xfrm" => conditions.push(kernel_ipsec(true)),
            "payload" if in_register(PAYLOAD_DREG) => {
                register.field = match number(data, PAYLOAD_BASE).zip(number(data, PAYLOAD_OFFSET)) {
                    Some((libc::NFT_PAYLOAD_NETWORK_HEADER, at)) => Field::Network(at as usize),
                    Some((libc::NFT_PAYLOAD_TRANSPORT_HEADER, at)) => Field::Transport(at as usize),
                    _ => Field::Unknown,
                };
            }
            "bitwise" if in_register(BITWISE_SREG) && in_register(BITWISE_DREG) && loaded.mask.is_empty() => {
                let (mask, xor) = (value(data, BITWISE_MASK), value(data, BITWISE_XOR));
                // A shift has no mask.
                let is_and = !mask.is_empty() && xor.iter().all(|byte| *byte == 0);
                register = if is_and { Condition { mask, ..loaded } } else { Condition::default() };
            }
            "cmp" if in_register(CMP_SREG) => {
                register = loaded.clone();
                let operand = value(data, CMP_DATA);
                let (lowest, highest) = (vec![0; operand.len()], vec![u8::MAX; operand.len()]);
                let (values, ranges) = match number(data, CMP_OP) {
                    Some(libc::NFT_CMP_LTE | libc::NFT_CMP_GT) => (Vec::new(), vec![[lowest, operand]]),
                    Some(libc::NFT_CMP_GTE | libc::NFT_CMP_LT) => (Vec::new(), vec![[operand, highest]]),
                    _ => (vec![operand], Vec::new()),
                };
                let is_negated =
                    [libc::NFT_CMP_NEQ, libc::NFT_CMP_GT, libc::NFT_CMP_LT].iter().any(|op| is(CMP_OP, *op));
                conditions.push(Condition { values, ranges, is_negated, ..loaded });
            }
            "range" if in_register(RANGE_SREG) => conditions.push(Condition {
                ranges: vec![RANGE_ENDS.map(|end| value(data, end))],
                is_negated: is(RANGE_OP, libc::NFT_RANGE_NEQ),
                ..loaded
            }),
            "lookup" => {
                // Another flag marks a catch-all element.
                let elements = read_set(&text(data, LOOKUP_SET)).filter(|all| {
                    in_register(LOOKUP_SREG) && all.iter().all(|it| flags(it) & !ELEM_INTERVAL_END == 0)
                });
                let has_intervals = elements.iter().flatten().any(|it| flags(it) != 0);
                match (elements, is(LOOKUP_DREG, libc::NFT_REG_VERDICT)) {
                    (Some(elements), true) if !has_intervals => {
                        return verdict_map(&conditions, &loaded, &elements);
                    }
                    (_, true) => return vec![Rule { conditions, verdict: Verdict::Accept }],
                    (Some(elements), false) if has_intervals => conditions.push(Condition {
                        ranges: intervals(&elements),
                        is_negated: is(LOOKUP_FLAGS, libc::NFT_LOOKUP_F_INV),
                        ..loaded
                    }),
                    (Some(elements), false) => conditions.push(Condition {
                        values: elements.iter().map(|element| value(element, ELEM_KEY)).collect(),
                        is_negated: is(LOOKUP_FLAGS, libc::NFT_LOOKUP_F_INV),
                        ..loaded
                    }),
                    (None, false) => conditions.push(Condition::default()),
                }
            }
            "immediate" if is(IMMEDIATE_DREG, libc::NFT_REG_VERDICT) => {
                return vec![Rule { conditions, verdict: verdict(first(data, IMMEDIATE_DATA)) }];
            }
            "reject" => return vec![Rule { conditions, verdict: Verdict::Drop }],
            "queue" | "synproxy" => return vec![Rule { conditions, verdict: Verdict::Accept }],
            "target" => {
                if let Some(verdict) = xt_target(&text(data, EXTENSION_NAME)) {
                    return vec![Rule { conditions, verdict }];
                }
            }
            "match" => {
                let revision = number(data, EXTENSION_REVISION).unwrap_or(0);
                conditions.extend(xt_match(
                    &text(data, EXTENSION_NAME),
                    revision,
                    first(data, EXTENSION_INFO),
                ));
            }
            _ => conditions.push(Condition::default()),
        }
    }
    Vec::new()
}

/// Returns the verdict of a target of iptables, if it has one.
pub(crate) fn xt_target(name: &str) -> Option<Verdict> {
    match name {
        "REJECT" => Some(Verdict::Drop),
        "NFQUEUE" | "SYNPROXY" => Some(Verdict::Accept),
        _ => None,
    }
}

/// Returns the conditions of a match of iptables.
pub(crate) fn xt_match(name: &str, revision: i32, info: &[u8]) -> Vec<Condition> {
    match (name, revision) {
        ("comment", _) => Vec::new(),
        ("conntrack", 3) => vec![conntrack_state(info).unwrap_or_default()],
        ("udp", 0) => xt_ports(info.get(..9).unwrap_or_default()),
        ("tcp", 0) => xt_ports(info.get(..12).unwrap_or_default()),
        ("multiport", 1) => vec![xt_multiport(info).unwrap_or_default()],
        ("policy", 0) => {
            let flags =
                info.get(XT_POLICY_FLAGS_AT..).and_then(<[u8]>::first_chunk).copied().map(u16::from_ne_bytes);
            vec![flags.map(|flags| kernel_ipsec(flags & XT_POLICY_NONE == 0)).unwrap_or_default()]
        }
        _ => vec![Condition::default()],
    }
}

fn kernel_ipsec(applies: bool) -> Condition {
    Condition { field: Field::KernelIpsec, values: vec![vec![applies.into()]], ..Condition::default() }
}

/// Translates struct xt_udp or xt_tcp: source ports, destination ports, TCP's option and flags, and the inversions.
fn xt_ports(info: &[u8]) -> Vec<Condition> {
    let &[a, b, c, d, e, f, g, h, ref tcp @ .., inverted] = info else { return vec![Condition::default()] };
    let mut conditions = vec![destination_ports(&[[[e, f], [g, h]]], inverted & XT_INVERT_DESTINATION != 0)];
    if [a, b, c, d] != [0, 0, 0xff, 0xff]
        || inverted & !XT_INVERT_DESTINATION != 0
        || tcp.iter().any(|byte| *byte != 0)
    {
        conditions.push(Condition::default());
    }
    conditions
}

/// Translates `--dports`. A flag marks each port that starts a range.
fn xt_multiport(info: &[u8]) -> Option<Condition> {
    let &[XT_MULTIPORT_DESTINATION, count, ref arrays @ ..] = info else { return None };
    let (ports, flags) = arrays.split_at_checked(2 * XT_MULTI_PORTS)?;
    let (mut ports, mut ranges) = (ports.as_chunks::<2>().0.iter().zip(flags).take(count.into()), Vec::new());
    while let Some((&port, &starts_range)) = ports.next() {
        ranges.push([port, if starts_range == 0 { port } else { *ports.next()?.0 }]);
    }
    Some(destination_ports(&ranges, *flags.get(XT_MULTI_PORTS)? != 0))
}

/// Takes the first and last port of each range in host byte order.
fn destination_ports(ranges: &[[[u8; 2]; 2]], is_negated: bool) -> Condition {
    let ranges = ranges.iter().map(|ends| ends.map(|port| u16::from_ne_bytes(port).to_be_bytes().to_vec()));
    Condition { field: Field::Transport(2), ranges: ranges.collect(), is_negated, ..Condition::default() }
}

/// Converts the elements of an interval set, which are each first key and the key after each last.
fn intervals(elements: &[Vec<u8>]) -> Vec<[Vec<u8>; 2]> {
    let mut bounds = Vec::from_iter(elements.iter().map(|it| (value(it, ELEM_KEY), flags(it) == 0)));
    bounds.sort();
    let starts = bounds.iter().enumerate().filter(|(_, (_, is_start))| *is_start);
    let ranges = starts.map(|(at, (start, _))| {
        // An interval without an end reaches the highest key, which is zero minus one.
        let mut last = bounds.get(at + 1).map_or(vec![0; start.len()], |(end, _)| end.clone());
        for byte in last.iter_mut().rev() {
            *byte = byte.wrapping_sub(1);
            if *byte != u8::MAX {
                break;
            }
        }
        [start.clone(), last]
    });
    ranges.collect()
}

fn flags(element: &[u8]) -> u32 {
    number(element, ELEM_FLAGS).unwrap_or(0) as u32
}

fn verdict_map(conditions: &[Condition], loaded: &Condition, elements: &[Vec<u8>]) -> Vec<Rule> {
    let rules = elements.iter().map(|element| {
        let mut conditions = conditions.to_vec();
        conditions.push(Condition { values: vec![value(element, ELEM_KEY)], ..loaded.clone() });
        Rule { conditions, verdict: verdict(first(element, ELEM_DATA)) }
    });
    rules.collect()
}

fn verdict(data: &[u8]) -> Verdict {
    let verdict = first(data, DATA_VERDICT);
    match number(verdict, VERDICT_CODE) {
        Some(libc::NF_DROP) => Verdict::Drop,
        Some(libc::NFT_CONTINUE) => Verdict::Continue,
        Some(libc::NFT_RETURN) => Verdict::Return,
        Some(libc::NFT_JUMP) => Verdict::Jump(text(verdict, VERDICT_CHAIN)),
        Some(libc::NFT_GOTO) => Verdict::Goto(text(verdict, VERDICT_CHAIN)),
        _ => Verdict::Accept,
    }
}

/// Translates `--ctstate` and `--state`. Returns `None` if the match tests anything else, such as NAT.
fn conntrack_state(info: &[u8]) -> Option<Condition> {
    let &[a, b, c, d, e, f] = info.get(XT_FLAGS_AT..)?.first_chunk::<6>()?;
    let [flags, inverted, states] = [[a, b], [c, d], [e, f]].map(u16::from_ne_bytes);
    if flags & !XT_STATE_ALIAS != XT_STATE || states & !(XT_COMMON_STATES | XT_UNTRACKED) != 0 {
        return None;
    }
    let mask = u32::from((states & XT_COMMON_STATES) | ((states & XT_UNTRACKED) >> 2));
    Some(Condition {
        field: Field::Conntrack(libc::NFT_CT_STATE),
        mask: mask.to_ne_bytes().to_vec(),
        values: vec![vec![0; 4]],
        is_negated: inverted & XT_STATE == 0,
        ranges: Vec::new(),
    })
}

fn value(parent: &[u8], kind: u16) -> Vec<u8> {
    first(first(parent, kind), DATA_VALUE).to_vec()
}

/// Returns the first attribute of this type, or no bytes.
pub(crate) fn first(parent: &[u8], kind: u16) -> &[u8] {
    attributes(parent, kind).next().unwrap_or_default()
}

/// Returns the first attribute of this type as a number. It is signed, like libc's constants.
pub(crate) fn number(parent: &[u8], kind: u16) -> Option<i32> {
    <[u8; 4]>::try_from(first(parent, kind)).ok().map(i32::from_be_bytes)
}
