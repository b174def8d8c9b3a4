//! The expressions of an nftables rule, and their netlink encoding.

pub(super) mod decode;

use std::time::Duration;

use super::{Body, DATA_VALUE, LIST_ELEM, OBJECT_COUNTER, OBJECT_TIMEOUT, conntrack, credit};

/// One step of a rule. All steps use the same register; a failed comparison or lookup ends the rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expression {
    /// Loads packet metadata (`NFT_META_...`).
    Meta(u32),
    /// Sets the packet's type (`PACKET_HOST`).
    SetPacketType(u32),
    /// Stores the register as packet metadata.
    SetMeta(u32),
    /// Loads bytes at an offset from the Ethernet header. A VLAN tag counts as part of the header.
    Link {
        at: u32,
        len: u32,
    },
    /// Stores the register at an offset from the Ethernet header.
    SetLink {
        at: u32,
        len: u32,
    },
    /// Loads bytes at an offset from the network header.
    Network {
        at: u32,
        len: u32,
    },
    /// Loads bytes at an offset from the transport header.
    Transport {
        at: u32,
        len: u32,
    },
    /// Loads the route type of the destination (`RTN_LOCAL`, ...).
    DestinationType,
    /// Loads the name of the device of the destination's route; empty unless that is a unicast route.
    DestinationDevice,
    /// The same for the packet's mark.
    MarkedDestinationDevice,
    /// Loads zero unless a route to the source leads through the input device. A forward chain needs Linux 5.19 for this.
    ReversePath,
    /// Loads the bits of `ct state`.
    TrackingState,
    /// Loads the bits of `ct status`. Like every `ct` expression, it turns on connection tracking.
    TrackingStatus,
    /// Replaces the register with `(register & keep) ^ flip`.
    Bits {
        keep: Vec<u8>,
        flip: Vec<u8>,
    },
    Is(Vec<u8>),
    IsNot(Vec<u8>),
    /// Compares numbers in network byte order.
    AtLeast(Vec<u8>),
    AtMost(Vec<u8>),
    Load(Vec<u8>),
    /// Looks the register up in a set. Before Linux 6.5, the set must not be a map.
    In(&'static str),
    NotIn(&'static str),
    /// Replaces the register with the map's value for it. `nft` aborts when it lists a rule with one lookup feeding
    /// another, so such a value must pass through the packet's metadata.
    Map(&'static str),
    /// Adds the register to an expiring set, or restarts the timeout of that element.
    Refresh {
        set: &'static str,
        timeout: Duration,
    },
    /// Charges the packet to the `Credit` of the key in the register, and matches if none is left. A new key gets `initial`.
    Overdraws {
        set: &'static str,
        initial: u32,
    },
    /// Gives a new connection the named `Change::UdpTimeout`.
    SetTimeout(&'static str),
    /// Sets `Entry::is_labelled` for the connection, and keeps its other labels.
    SetLabel,
    /// Adds the packet to a named counter.
    Count(&'static str),
    /// Transmits the frame on the device whose index is in the register. Only in a `netdev` table.
    Transmit,
    /// Stores the register as the IPv4 destination, and updates the checksums.
    SetDestination,
    /// Loads the packet's direction within its tracked connection: 1 for a reply.
    Direction,
    /// Exempts the packet from connection tracking.
    Untrack,
    /// Translates the connection's source to the `Key::PortRange` in the register.
    SourceNat,
    Masquerade,
    /// Masquerades to a port in `first..=last`. `nft` accepts this only after a match of the transport protocol.
    MasqueradeTo {
        first: u16,
        last: u16,
    },
    /// Continues in another chain and does not return.
    Goto(&'static str),
    /// Continues in another chain, and returns if that reaches no verdict.
    Jump(&'static str),
    Accept,
    Drop,
}

impl Expression {
    /// Matches packets on the named device. `key` is `NFT_META_IIFNAME` or `NFT_META_OIFNAME`. Unlike an index, the name
    /// still matches after the device has been created again.
    pub fn device(key: libc::c_int, name: &str) -> [Expression; 2] {
        [Expression::Meta(key as u32), Expression::is_device(name)]
    }

    /// Like `device`, for all other devices.
    pub fn other_device(key: libc::c_int, name: &str) -> [Expression; 2] {
        [Expression::Meta(key as u32), Expression::IsNot(padded_name(name))]
    }

    /// Loads zero as a key of the type `Key::Priority`. `nft` has no syntax for the lookup of a constant.
    pub fn zero_key() -> [Expression; 2] {
        [
            Expression::Meta(libc::NFT_META_PRIORITY as u32),
            Expression::Bits { keep: vec![0; 4], flip: vec![0; 4] },
        ]
    }

    /// Compares the register with a device name.
    pub fn is_device(name: &str) -> Expression {
        Expression::Is(padded_name(name))
    }

    pub(super) fn write(&self, list: &mut Body) {
        let mut put = |name: &str, data: &dyn Fn(&mut Body)| {
            list.nested(LIST_ELEM, |expression| {
                expression.text(EXPR_NAME, name);
                expression.nested(EXPR_DATA, |body| data(body));
            });
        };
        let value = |body: &mut Body, kind: u16, octets: &[u8]| {
            body.nested(kind, |data| data.octets(DATA_VALUE, octets));
        };
        let payload = |body: &mut Body, register: u16, base: libc::c_int, at: u32, len: u32| {
            body.number(register, REGISTER);
            body.number(PAYLOAD_BASE, base as u32);
            body.number(PAYLOAD_OFFSET, at);
            body.number(PAYLOAD_LEN, len);
        };
        let verdict = |body: &mut Body, code: libc::c_int, chain: Option<&str>| {
            body.number(IMMEDIATE_DREG, REGISTER_VERDICT);
            body.nested(IMMEDIATE_DATA, |data| {
                data.nested(DATA_VERDICT, |verdict| {
                    verdict.number(VERDICT_CODE, code as u32);
                    chain.into_iter().for_each(|chain| verdict.text(VERDICT_CHAIN, chain));
                });
            });
        };
        let compare = |body: &mut Body, operation: u32, octets: &[u8]| {
            body.number(CMP_SREG, REGISTER);
            body.number(CMP_OP, operation);
            value(body, CMP_DATA, octets);
        };
        let load = |body: &mut Body, octets: &[u8]| {
            body.number(IMMEDIATE_DREG, REGISTER);
            value(body, IMMEDIATE_DATA, octets);
        };
        let route = |body: &mut Body, result: u32, flags: u32| {
            body.number(FIB_DREG, REGISTER);
            body.number(FIB_RESULT, result);
            body.number(FIB_FLAGS, FIB_F_DADDR | flags);
        };
        let lookup = |body: &mut Body, set: &str| {
            body.text(LOOKUP_SET, set);
            body.number(LOOKUP_SREG, REGISTER);
        };
        match self {
            Expression::Meta(key) => put("meta", &|body| {
                body.number(META_DREG, REGISTER);
                body.number(META_KEY, *key);
            }),
            Expression::SetPacketType(kind) => {
                put("immediate", &|body| load(body, &[*kind as u8]));
                put("meta", &|body| {
                    body.number(META_KEY, libc::NFT_META_PKTTYPE as u32);
                    body.number(META_SREG, REGISTER);
                });
            }
            Expression::SetMeta(key) => put("meta", &|body| {
                body.number(META_KEY, *key);
                body.number(META_SREG, REGISTER);
            }),
            Expression::Link { at, len } => {
                put("payload", &|body| payload(body, PAYLOAD_DREG, libc::NFT_PAYLOAD_LL_HEADER, *at, *len));
            }
            Expression::SetLink { at, len } => {
                put("payload", &|body| payload(body, PAYLOAD_SREG, libc::NFT_PAYLOAD_LL_HEADER, *at, *len));
            }
            Expression::Network { at, len } => {
                put("payload", &|body| {
                    payload(body, PAYLOAD_DREG, libc::NFT_PAYLOAD_NETWORK_HEADER, *at, *len)
                });
            }
            Expression::Transport { at, len } => {
                put("payload", &|body| {
                    payload(body, PAYLOAD_DREG, libc::NFT_PAYLOAD_TRANSPORT_HEADER, *at, *len)
                });
            }
            Expression::DestinationType => put("fib", &|body| route(body, FIB_RESULT_ADDRTYPE, 0)),
            Expression::DestinationDevice => put("fib", &|body| route(body, FIB_RESULT_OIFNAME, 0)),
            Expression::MarkedDestinationDevice => {
                put("fib", &|body| route(body, FIB_RESULT_OIFNAME, FIB_F_MARK))
            }
            Expression::ReversePath => put("fib", &|body| {
                body.number(FIB_DREG, REGISTER);
                body.number(FIB_RESULT, FIB_RESULT_OIF);
                body.number(FIB_FLAGS, FIB_F_SADDR | FIB_F_MARK | FIB_F_IIF);
            }),
            Expression::TrackingState => put("ct", &|body| {
                body.number(CT_DREG, REGISTER);
                body.number(CT_KEY, libc::NFT_CT_STATE as u32);
            }),
            Expression::TrackingStatus => put("ct", &|body| {
                body.number(CT_DREG, REGISTER);
                body.number(CT_KEY, libc::NFT_CT_STATUS as u32);
            }),
            Expression::Bits { keep, flip } => put("bitwise", &|body| {
                body.number(BITWISE_SREG, REGISTER);
                body.number(BITWISE_DREG, REGISTER);
                body.number(BITWISE_LEN, keep.len() as u32);
                value(body, BITWISE_MASK, keep);
                value(body, BITWISE_XOR, flip);
            }),
            Expression::AtLeast(octets) => {
                put("cmp", &|body| compare(body, libc::NFT_CMP_GTE as u32, octets))
            }
            Expression::Is(octets) => put("cmp", &|body| compare(body, libc::NFT_CMP_EQ as u32, octets)),
            Expression::IsNot(octets) => put("cmp", &|body| compare(body, libc::NFT_CMP_NEQ as u32, octets)),
            Expression::Load(octets) => put("immediate", &|body| load(body, octets)),
            Expression::In(set) => put("lookup", &|body| lookup(body, set)),
            Expression::NotIn(set) => put("lookup", &|body| {
                lookup(body, set);
                body.number(LOOKUP_FLAGS, libc::NFT_LOOKUP_F_INV as u32);
            }),
            Expression::Map(set) => put("lookup", &|body| {
                lookup(body, set);
                body.number(LOOKUP_DREG, REGISTER);
            }),
            Expression::Refresh { set, timeout } => put("dynset", &|body| {
                body.text(DYNSET_SET, set);
                body.number(DYNSET_OP, libc::NFT_DYNSET_OP_UPDATE as u32);
                body.number(DYNSET_SREG_KEY, REGISTER);
                body.octets(DYNSET_TIMEOUT, &(timeout.as_millis() as u64).to_be_bytes());
            }),
            Expression::Overdraws { set, initial } => put("dynset", &|body| {
                body.text(DYNSET_SET, set);
                body.number(DYNSET_OP, libc::NFT_DYNSET_OP_ADD as u32);
                body.number(DYNSET_SREG_KEY, REGISTER);
                body.number(DYNSET_FLAGS, DYNSET_F_EXPR);
                body.nested(DYNSET_EXPRESSIONS, |list| credit::write(list, *initial));
            }),
            Expression::SetTimeout(name) => put("objref", &|body| {
                body.number(OBJREF_TYPE, OBJECT_TIMEOUT);
                body.text(OBJREF_NAME, name);
            }),
            Expression::Count(name) => put("objref", &|body| {
                body.number(OBJREF_TYPE, OBJECT_COUNTER);
                body.text(OBJREF_NAME, name);
            }),
            Expression::AtMost(octets) => put("cmp", &|body| compare(body, libc::NFT_CMP_LTE as u32, octets)),
            Expression::SetDestination => put("payload", &|body| {
                payload(body, PAYLOAD_SREG, libc::NFT_PAYLOAD_NETWORK_HEADER, 16, 4);
                body.number(PAYLOAD_CSUM_TYPE, libc::NFT_PAYLOAD_CSUM_INET as u32);
                body.number(PAYLOAD_CSUM_OFFSET, 10);
                body.number(PAYLOAD_CSUM_FLAGS, CSUM_PSEUDO_HEADER);
            }),
            Expression::Direction => put("ct", &|body| {
                body.number(CT_DREG, REGISTER);
                body.number(CT_KEY, libc::NFT_CT_DIRECTION as u32);
            }),
            Expression::SetLabel => {
                put("immediate", &|body| load(body, &conntrack::LABEL.to_ne_bytes()));
                put("ct", &|body| {
                    body.number(CT_KEY, libc::NFT_CT_LABELS as u32);
                    body.number(CT_SREG, REGISTER);
                });
            }
            Expression::Untrack => put("notrack", &|_| {}),
            Expression::SourceNat => put("nat", &|body| {
                body.number(NAT_TYPE, libc::NFT_NAT_SNAT as u32);
                body.number(NAT_FAMILY, libc::NFPROTO_IPV4 as u32);
                NAT_RANGE
                    .into_iter()
                    .zip(libc::NFT_REG32_00 as u32..)
                    .for_each(|(kind, word)| body.number(kind, word));
            }),
            Expression::Masquerade => put("masq", &|_| {}),
            Expression::MasqueradeTo { first, last } => {
                put("immediate", &|body| load(body, &first.to_be_bytes()));
                put("immediate", &|body| {
                    body.number(IMMEDIATE_DREG, libc::NFT_REG_2 as u32);
                    value(body, IMMEDIATE_DATA, &last.to_be_bytes());
                });
                put("masq", &|body| {
                    body.number(MASQ_FLAGS, NAT_RANGE_PROTO_SPECIFIED);
                    body.number(MASQ_REG_PROTO_MIN, REGISTER);
                    body.number(MASQ_REG_PROTO_MAX, libc::NFT_REG_2 as u32);
                });
            }
            Expression::Transmit => put("fwd", &|body| body.number(FWD_SREG_DEV, REGISTER)),
            Expression::Goto(chain) => put("immediate", &|body| verdict(body, libc::NFT_GOTO, Some(chain))),
            Expression::Jump(chain) => put("immediate", &|body| verdict(body, libc::NFT_JUMP, Some(chain))),
            Expression::Accept => put("immediate", &|body| verdict(body, libc::NF_ACCEPT, None)),
            Expression::Drop => put("immediate", &|body| verdict(body, libc::NF_DROP, None)),
        }
    }
}

fn padded_name(device: &str) -> Vec<u8> {
    let mut padded = device.as_bytes().to_vec();
    padded.resize(libc::IFNAMSIZ, 0);
    padded
}

/// The single 16-byte data register (NFT_REG_1) and the verdict register.
const REGISTER: u32 = libc::NFT_REG_1 as u32;
const REGISTER_VERDICT: u32 = libc::NFT_REG_VERDICT as u32;

// Constants from linux/netfilter/nf_tables.h that the libc crate lacks.
pub(super) const EXPR_NAME: u16 = 1;
pub(super) const EXPR_DATA: u16 = 2;
const DATA_VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;
const IMMEDIATE_DREG: u16 = 1;
const IMMEDIATE_DATA: u16 = 2;
const META_DREG: u16 = 1;
const META_KEY: u16 = 2;
const META_SREG: u16 = 3;
const PAYLOAD_DREG: u16 = 1;
const PAYLOAD_BASE: u16 = 2;
const PAYLOAD_OFFSET: u16 = 3;
const PAYLOAD_LEN: u16 = 4;
const PAYLOAD_SREG: u16 = 5;
const PAYLOAD_CSUM_TYPE: u16 = 6;
const PAYLOAD_CSUM_OFFSET: u16 = 7;
const PAYLOAD_CSUM_FLAGS: u16 = 8;
const CSUM_PSEUDO_HEADER: u32 = 1;
const CT_DREG: u16 = 1;
const CT_KEY: u16 = 2;
const CT_SREG: u16 = 4;
pub(super) const NAT_TYPE: u16 = 1;
const NAT_FAMILY: u16 = 2;
/// The registers of the first address and port, and of the last.
const NAT_RANGE: [u16; 4] = [3, 5, 4, 6];
const NAT_RANGE_PROTO_SPECIFIED: u32 = 2;
const MASQ_FLAGS: u16 = 1;
const MASQ_REG_PROTO_MIN: u16 = 2;
const MASQ_REG_PROTO_MAX: u16 = 3;
const CMP_SREG: u16 = 1;
const CMP_OP: u16 = 2;
const CMP_DATA: u16 = 3;
const LOOKUP_SET: u16 = 1;
const LOOKUP_SREG: u16 = 2;
const LOOKUP_DREG: u16 = 3;
const LOOKUP_FLAGS: u16 = 5;
const FIB_DREG: u16 = 1;
const FIB_RESULT: u16 = 2;
const FIB_FLAGS: u16 = 3;
const FIB_RESULT_OIF: u32 = 1;
const FIB_RESULT_OIFNAME: u32 = 2;
const FIB_RESULT_ADDRTYPE: u32 = 3;
const FIB_F_SADDR: u32 = 1;
const FIB_F_DADDR: u32 = 2;
const FIB_F_MARK: u32 = 4;
const FIB_F_IIF: u32 = 8;
const BITWISE_SREG: u16 = 1;
const BITWISE_DREG: u16 = 2;
const BITWISE_LEN: u16 = 3;
const BITWISE_MASK: u16 = 4;
const BITWISE_XOR: u16 = 5;
const DYNSET_SET: u16 = 1;
const DYNSET_OP: u16 = 3;
const DYNSET_SREG_KEY: u16 = 4;
const DYNSET_TIMEOUT: u16 = 6;
const DYNSET_FLAGS: u16 = 9;
const DYNSET_EXPRESSIONS: u16 = 10;
const DYNSET_F_EXPR: u32 = 2;
const OBJREF_TYPE: u16 = 1;
const OBJREF_NAME: u16 = 2;
const FWD_SREG_DEV: u16 = 1;
