//! Manages pontoon's own nf_tables tables over netlink, without the `nft` program.
//!
//! ```text
//!   Table ── commit([Set, Chain, Rule, Put, Take, Clear ...]) ──> the kernel applies all changes or none
//! ```
//!
//! A table from `create` or `netdev` belongs to its socket (`flags owner`, Linux 5.12): other programs cannot change it,
//! and it is removed when the process ends. A table from `persistent` has no owner and outlives the process. Only the
//! subset that steering needs is implemented: sets and maps with fixed-length keys and values, counters, and rules of a
//! few expressions over one register. Messages and attributes follow linux/netfilter/nf_tables.h.
//!
//! Hosts save their firewall with `nft list ruleset`, and one error makes `nft -f` reject the whole file. Unlike the kernel,
//! `nft` checks types: the key of a lookup must be a packet field of the set's type, and never a constant.

mod annotation;
pub mod conntrack;
mod credit;
mod expression;
pub mod legacy;
mod persistent;
pub mod ruleset;

use std::fmt;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::time::Duration;

pub use credit::Credit;
pub use expression::Expression;
pub use persistent::Count;
use socket2::{Domain, Protocol, Socket, Type};

/// The type of the keys or values of a set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// 32 bits that are loaded from or stored in `NFT_META_PRIORITY`.
    Priority,
    /// An ESP SPI. Only as the key of a map to `Mac`.
    Spi,
    Ipv4,
    Ipv6,
    Mac,
    /// The first and the last IPv4 address and port, each padded to four bytes. Only as the value of a map.
    PortRange,
}

impl Key {
    /// Returns the data type that `nft` uses to display the key, and the key length.
    fn kind(self) -> (u32, u32) {
        match self {
            Key::Priority => (TYPE_CLASSID, NUMBER_LEN),
            Key::Spi => (TYPE_INTEGER, NUMBER_LEN),
            Key::Ipv4 => (TYPE_IPV4, 4),
            Key::Ipv6 => (TYPE_IPV6, 16),
            Key::Mac => (TYPE_MAC, 6),
            Key::PortRange => (TYPE_IPV4 << TYPE_BITS | TYPE_PORT, 16),
        }
    }
}

const NUMBER_LEN: u32 = 4;

/// Ends the name of an owned table. The kernel refuses a whole ruleset that names another process's table, but `nft` loses
/// the space when it reads its own listing. A saved copy is thus another table, which `nft` owns and which ends with it.
const OWNED_SUFFIX: &str = " ";

/// Later than the ingress filters of a host, which conventionally have priority 0 or less.
const INGRESS_PRIORITY: libc::c_int = 500;

/// Timeout for the kernel's reply to a commit.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size in bytes of a commit, which is one datagram. Larger commits are split.
const COMMIT_LEN_MAX: usize = 128 * 1_024;

/// A change to a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A set of keys or, with a `value` type, a map.
    Set {
        name: &'static str,
        key: Key,
        value: Option<Key>,
        kind: SetKind,
    },
    /// A base chain with policy accept.
    Chain {
        name: &'static str,
        hook: Hook,
    },
    /// A chain that only `Expression::Goto` and `Expression::Jump` enter.
    Target {
        name: &'static str,
    },
    Counter {
        name: &'static str,
    },
    /// A timeout in seconds for tracked UDP flows over IPv4, which `Expression::SetTimeout` assigns.
    UdpTimeout {
        name: &'static str,
        seconds: u32,
    },
    Rule {
        chain: &'static str,
        expressions: Vec<Expression>,
    },
    /// Removes all rules.
    Flush {
        chain: &'static str,
    },
    Put {
        set: &'static str,
        elements: Vec<Element>,
    },
    Take {
        set: &'static str,
        elements: Vec<Element>,
    },
    /// Adds or replaces a key of a `SetKind::Credits`. `Expression::In` charges it, and matches if none is left.
    Grant {
        set: &'static str,
        key: Vec<u8>,
        packets: u32,
    },
    /// Removes all elements.
    Clear {
        set: &'static str,
    },
}

/// The way in which a set stores its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetKind {
    Plain,
    /// Keys are start and end pairs.
    Intervals,
    /// Keys are added by `Expression::Refresh`, and expire.
    Expiring,
    /// Keys have a `Credit`, and can be added by `Expression::Overdraws`.
    Credits,
}

/// The netfilter hook of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Frames that the named device receives, after the host's own ingress filters. Only in a `netdev` table.
    Ingress(String),
    /// After defragmentation, before connection tracking and all other processing.
    Prerouting,
    Forward,
    /// Forwarded packets, before the host's filters.
    EarlyForward,
    /// Locally generated packets, after destination NAT.
    Output,
    /// Packets to the host, with this priority.
    Input(i32),
    /// The first packet of each connection, before `SourceNat`.
    NewConnection,
    /// The first packet of each connection to the host.
    NewInput,
    /// The first packet of each connection, before the host's own source NAT.
    SourceNat,
    /// After source NAT.
    Postrouting,
}

/// An element of a set or map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Element {
    pub key: Vec<u8>,
    /// The value, for a map.
    pub value: Option<Vec<u8>>,
    /// True for the first key past the end of an interval.
    pub is_end: bool,
}

impl Element {
    /// Returns an element of a set, or the key by which one is taken from a map.
    pub fn key(key: impl Into<Vec<u8>>) -> Element {
        Element { key: key.into(), value: None, is_end: false }
    }

    pub fn entry(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Element {
        Element { key: key.into(), value: Some(value.into()), is_end: false }
    }
}

/// A connection to one table.
pub struct Table {
    socket: Socket,
    name: String,
    /// `NFPROTO_INET` or `NFPROTO_NETDEV`.
    family: libc::c_int,
    is_owned: bool,
    sequence: u32,
}

impl Table {
    /// Creates the table for IPv4 and IPv6. Needs CAP_NET_ADMIN in the network namespace of the calling thread. Fails
    /// with EPERM if another process owns a table of that name.
    pub fn create(name: &str) -> io::Result<Table> {
        let mut table = Table::owned(name)?;
        table.replace(&[])?;
        Ok(table)
    }

    /// Like `create`, but the table does not exist until `replace` creates it.
    pub fn owned(name: &str) -> io::Result<Table> {
        Table::connect(name, libc::NFPROTO_INET, true)
    }

    /// Connects to a table for device ingress. It does not exist until `replace` creates it.
    pub fn netdev(name: &str) -> io::Result<Table> {
        Table::connect(name, libc::NFPROTO_NETDEV, true)
    }

    fn connect(name: &str, family: libc::c_int, is_owned: bool) -> io::Result<Table> {
        let socket = Socket::new(
            Domain::from(libc::AF_NETLINK),
            Type::RAW,
            Some(Protocol::from(libc::NETLINK_NETFILTER)),
        )?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_send_buffer_size(4 * COMMIT_LEN_MAX)?;
        let name = [name, if is_owned { OWNED_SUFFIX } else { "" }].concat();
        Ok(Table { socket, name, family, is_owned, sequence: 0 })
    }

    /// Applies the changes atomically. A commit larger than `COMMIT_LEN_MAX` is split into several transactions.
    pub fn commit(&mut self, changes: &[Change]) -> io::Result<()> {
        let mut part = Vec::new();
        let mut len = 0;
        for change in changes {
            for message in self.write(change) {
                if len + message.len() > COMMIT_LEN_MAX {
                    self.send(std::mem::take(&mut part))?;
                    len = 0;
                }
                len += message.len();
                part.push(message);
            }
        }
        self.send(part)
    }

    fn write(&self, change: &Change) -> Vec<Vec<u8>> {
        let table = self.name.as_str();
        match change {
            Change::Set { name, key, value, kind } => {
                let (key_type, key_len) = key.kind();
                vec![self.message(libc::NFT_MSG_NEWSET, NLM_F_CREATE, |body| {
                    let mut flags = match kind {
                        SetKind::Plain => 0,
                        SetKind::Intervals => libc::NFT_SET_INTERVAL as u32,
                        SetKind::Expiring => (libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL) as u32,
                        SetKind::Credits => libc::NFT_SET_EVAL as u32,
                    };
                    body.text(SET_TABLE, table);
                    body.text(SET_NAME, name);
                    if let Some((value_type, value_len)) = value.map(Key::kind) {
                        flags |= libc::NFT_SET_MAP as u32;
                        body.number(SET_DATA_TYPE, value_type);
                        body.number(SET_DATA_LEN, value_len);
                    }
                    body.number(SET_FLAGS, flags);
                    body.number(SET_KEY_TYPE, key_type);
                    body.number(SET_KEY_LEN, key_len);
                    body.number(SET_ID, 1);
                    if *key == Key::Spi {
                        body.octets(SET_USERDATA, &annotation::spi_to_mac());
                    } else if *value == Some(Key::PortRange) {
                        body.octets(SET_USERDATA, &annotation::interval_values());
                    }
                })]
            }
            Change::Chain { name, hook } => {
                vec![self.message(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, |body| {
                    let (number, priority) = match hook {
                        Hook::Ingress(_) => (libc::NF_NETDEV_INGRESS, INGRESS_PRIORITY),
                        Hook::Prerouting => (libc::NF_INET_PRE_ROUTING, libc::NF_IP_PRI_RAW),
                        Hook::Forward => (libc::NF_INET_FORWARD, libc::NF_IP_PRI_FILTER),
                        Hook::EarlyForward => (libc::NF_INET_FORWARD, libc::NF_IP_PRI_RAW),
                        Hook::Output => (libc::NF_INET_LOCAL_OUT, libc::NF_IP_PRI_FILTER),
                        Hook::Input(priority) => (libc::NF_INET_LOCAL_IN, *priority),
                        Hook::NewConnection => (libc::NF_INET_POST_ROUTING, libc::NF_IP_PRI_NAT_SRC - 2),
                        Hook::NewInput => (libc::NF_INET_LOCAL_IN, libc::NF_IP_PRI_NAT_SRC - 2),
                        Hook::SourceNat => (libc::NF_INET_POST_ROUTING, libc::NF_IP_PRI_NAT_SRC - 1),
                        Hook::Postrouting => (libc::NF_INET_POST_ROUTING, libc::NF_IP_PRI_NAT_SRC + 1),
                    };
                    body.text(CHAIN_TABLE, table);
                    body.text(CHAIN_NAME, name);
                    body.nested(CHAIN_HOOK, |body| {
                        body.number(HOOK_NUMBER, number as u32);
                        body.number(HOOK_PRIORITY, priority as u32);
                        if let Hook::Ingress(device) = hook {
                            body.text(HOOK_DEVICE, device);
                        }
                    });
                    body.number(CHAIN_POLICY, libc::NF_ACCEPT as u32);
                    let is_nat = matches!(hook, Hook::NewConnection | Hook::NewInput | Hook::SourceNat);
                    body.text(CHAIN_TYPE, if is_nat { "nat" } else { "filter" });
                })]
            }
            Change::Target { name } => vec![self.message(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, |body| {
                body.text(CHAIN_TABLE, table);
                body.text(CHAIN_NAME, name);
            })],
            Change::Counter { name } => vec![self.message(libc::NFT_MSG_NEWOBJ, NLM_F_CREATE, |body| {
                body.text(OBJ_TABLE, table);
                body.text(OBJ_NAME, name);
                body.number(OBJ_TYPE, OBJECT_COUNTER);
                body.nested(OBJ_DATA, |_| {});
            })],
            Change::UdpTimeout { name, seconds } => {
                vec![self.message(libc::NFT_MSG_NEWOBJ, NLM_F_CREATE, |body| {
                    body.text(OBJ_TABLE, table);
                    body.text(OBJ_NAME, name);
                    body.number(OBJ_TYPE, OBJECT_TIMEOUT);
                    body.nested(OBJ_DATA, |data| {
                        data.octets(TIMEOUT_FAMILY, &(libc::NFPROTO_IPV4 as u16).to_be_bytes());
                        data.octets(TIMEOUT_PROTOCOL, &[libc::IPPROTO_UDP as u8]);
                        data.nested(TIMEOUT_STATES, |states| {
                            UDP_STATES.iter().for_each(|state| states.number(*state, *seconds));
                        });
                    });
                })]
            }
            Change::Grant { set, key, packets } => self.grant(set, key, *packets),
            Change::Flush { chain } => vec![self.message(libc::NFT_MSG_DELRULE, 0, |body| {
                body.text(RULE_TABLE, table);
                body.text(RULE_CHAIN, chain);
            })],
            Change::Rule { chain, expressions } => {
                vec![self.message(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |body| {
                    body.text(RULE_TABLE, table);
                    body.text(RULE_CHAIN, chain);
                    body.nested(RULE_EXPRESSIONS, |list| {
                        expressions.iter().for_each(|expression| expression.write(list));
                    });
                })]
            }
            Change::Put { set, elements } => elements
                .chunks(ELEMENTS_PER_MESSAGE)
                .map(|part| {
                    self.message(libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE, |body| list(body, table, set, part))
                })
                .collect(),
            Change::Take { set, elements } => elements
                .chunks(ELEMENTS_PER_MESSAGE)
                .map(|part| self.message(libc::NFT_MSG_DELSETELEM, 0, |body| list(body, table, set, part)))
                .collect(),
            Change::Clear { set } => vec![self.message(libc::NFT_MSG_DELSETELEM, 0, |body| {
                body.text(LIST_TABLE, table);
                body.text(LIST_SET, set);
            })],
        }
    }

    fn new_table(&self, is_owned: bool) -> Vec<u8> {
        self.message(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, |body| {
            body.text(TABLE_NAME, &self.name);
            if is_owned {
                body.number(TABLE_FLAGS, TABLE_F_OWNER);
            }
        })
    }

    fn message(&self, kind: libc::c_int, flags: u16, fill: impl FnOnce(&mut Body)) -> Vec<u8> {
        request((libc::NFNL_SUBSYS_NFTABLES as u16) << 8 | kind as u16, flags, self.family, fill)
    }

    /// Sends one transaction. The kernel acknowledges the last message after applying all of them.
    fn send(&mut self, messages: Vec<Vec<u8>>) -> io::Result<()> {
        self.send_batch(messages, true)
    }

    /// Unless `commits` is set, the batch has no end message, so the kernel validates and then discards it.
    fn send_batch(&mut self, messages: Vec<Vec<u8>>, commits: bool) -> io::Result<()> {
        if messages.is_empty() {
            return Ok(());
        }
        let mut batch = frame(libc::NFNL_MSG_BATCH_BEGIN);
        messages.iter().for_each(|message| batch.extend(message));
        if commits {
            batch.extend(frame(libc::NFNL_MSG_BATCH_END));
        }
        let first = self.sequence.wrapping_add(1);
        let last = self.assign_sequence_numbers(&mut batch);
        self.socket.send(&batch)?;
        let mut answer = vec![0; 64 * 1_024];
        loop {
            let len = match self.socket.read(&mut answer) {
                // Many errors have overflowed the receive buffer, which still has the first ones.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => continue,
                read => read?,
            };
            for (sequence, error) in errors(&answer[..len]) {
                // Ignore late replies to an earlier commit that timed out.
                if sequence.wrapping_sub(first) > last.wrapping_sub(first) {
                    continue;
                }
                if error != 0 {
                    // Each failed message has a reply. Unread ones could displace the next acknowledgement.
                    let mut discarded = [MaybeUninit::uninit()];
                    while self.socket.recv_with_flags(&mut discarded, libc::MSG_DONTWAIT).is_ok() {}
                    return Err(io::Error::from_raw_os_error(-error));
                }
                if sequence == last {
                    return Ok(());
                }
            }
        }
    }

    /// Assigns sequence numbers, requests an acknowledgement for the last change, and returns that change's number.
    fn assign_sequence_numbers(&mut self, batch: &mut [u8]) -> u32 {
        let (mut at, mut last) = (0, None);
        while let Some(len) = word(batch, at).map(|len| len as usize).filter(|len| *len >= HEADER_LEN) {
            self.sequence = self.sequence.wrapping_add(1);
            batch[at + 8..at + 12].copy_from_slice(&self.sequence.to_ne_bytes());
            if batch[at + 5] == libc::NFNL_SUBSYS_NFTABLES as u8 {
                last = Some((at, self.sequence));
            }
            at += len;
        }
        let Some((at, sequence)) = last else { return self.sequence };
        batch[at + 6] |= libc::NLM_F_ACK as u8;
        sequence
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Table({})", self.name)
    }
}

/// Maximum number of elements per message, whose element list is limited to 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 512;

fn list(body: &mut Body, table: &str, set: &str, elements: &[Element]) {
    body.text(LIST_TABLE, table);
    body.text(LIST_SET, set);
    body.nested(LIST_ELEMENTS, |list| {
        for element in elements {
            list.nested(LIST_ELEM, |body| {
                body.nested(ELEM_KEY, |key| key.octets(DATA_VALUE, &element.key));
                if let Some(value) = &element.value {
                    body.nested(ELEM_DATA, |data| data.octets(DATA_VALUE, value));
                }
                if element.is_end {
                    body.number(ELEM_FLAGS, ELEM_INTERVAL_END);
                }
            });
        }
    });
}

/// struct nlmsghdr and struct nfgenmsg.
const HEADER_LEN: usize = 16 + 4;

/// Builds a netfilter request, without its sequence number.
fn request(kind: u16, flags: u16, family: libc::c_int, fill: impl FnOnce(&mut Body)) -> Vec<u8> {
    let mut body = Body(Vec::with_capacity(256));
    body.0.extend([0; 4]);
    body.0.extend(kind.to_ne_bytes());
    body.0.extend((flags | libc::NLM_F_REQUEST as u16).to_ne_bytes());
    body.0.extend([0; 8]);
    body.0.extend([family as u8, libc::NFNETLINK_V0 as u8, 0, 0]);
    fill(&mut body);
    let len = body.0.len() as u32;
    body.0[..4].copy_from_slice(&len.to_ne_bytes());
    body.0
}

/// Builds a batch begin or batch end message.
fn frame(kind: libc::c_int) -> Vec<u8> {
    let mut message = Vec::with_capacity(HEADER_LEN);
    message.extend((HEADER_LEN as u32).to_ne_bytes());
    message.extend((kind as u16).to_ne_bytes());
    message.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    message.extend([0; 8]);
    // The subsystem is in network order here.
    message.extend([libc::AF_UNSPEC as u8, libc::NFNETLINK_V0 as u8]);
    message.extend((libc::NFNL_SUBSYS_NFTABLES as u16).to_be_bytes());
    message
}

/// Returns the acknowledged sequence numbers, each with zero or a negative errno.
fn errors(mut octets: &[u8]) -> Vec<(u32, i32)> {
    let mut found = Vec::new();
    while let Some(len) = word(octets, 0).map(|len| len as usize).filter(|len| *len >= 16) {
        let kind = octets.get(4..6).map(|kind| u16::from_ne_bytes([kind[0], kind[1]]));
        if let (Some(sequence), Some(error)) = (word(octets, 8), word(octets, 16))
            && kind == Some(libc::NLMSG_ERROR as u16)
        {
            found.push((sequence, error as i32));
        }
        octets = octets.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    found
}

fn word(octets: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(octets.get(at..at + 4)?.try_into().ok()?))
}

/// Attributes: length, kind, value, padding to four octets. Numbers are in network order.
struct Body(Vec<u8>);

impl Body {
    fn octets(&mut self, kind: u16, value: &[u8]) {
        self.0.extend((4 + value.len() as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    fn number(&mut self, kind: u16, value: u32) {
        self.octets(kind, &value.to_be_bytes());
    }

    fn text(&mut self, kind: u16, value: &str) {
        self.octets(kind, &[value.as_bytes(), &[0]].concat());
    }

    fn nested(&mut self, kind: u16, fill: impl FnOnce(&mut Body)) {
        let start = self.0.len();
        self.octets(kind | libc::NLA_F_NESTED as u16, &[]);
        fill(self);
        let len = (self.0.len() - start) as u16;
        self.0[start..start + 2].copy_from_slice(&len.to_ne_bytes());
    }
}

const NLM_F_CREATE: u16 = libc::NLM_F_CREATE as u16;
const NLM_F_APPEND: u16 = libc::NLM_F_APPEND as u16;

/// Data types that the kernel only stores; `nft` uses them to display keys and values.
const TYPE_INTEGER: u32 = 4;
const TYPE_IPV4: u32 = 7;
const TYPE_IPV6: u32 = 8;
const TYPE_MAC: u32 = 9;
const TYPE_PORT: u32 = 13;
const TYPE_CLASSID: u32 = 23;
/// The width of each type in that of a concatenation.
const TYPE_BITS: u32 = 6;

// Constants from linux/netfilter/nf_tables.h that the libc crate lacks.
const TABLE_NAME: u16 = 1;
const TABLE_FLAGS: u16 = 2;
const TABLE_F_OWNER: u32 = 2;
const CHAIN_TABLE: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_POLICY: u16 = 5;
const CHAIN_TYPE: u16 = 7;
const HOOK_NUMBER: u16 = 1;
const HOOK_PRIORITY: u16 = 2;
const HOOK_DEVICE: u16 = 3;
const RULE_TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const SET_TABLE: u16 = 1;
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 3;
const SET_KEY_TYPE: u16 = 4;
const SET_KEY_LEN: u16 = 5;
const SET_DATA_TYPE: u16 = 6;
const SET_DATA_LEN: u16 = 7;
const SET_ID: u16 = 10;
const SET_USERDATA: u16 = 13;
const LIST_ELEM: u16 = 1;
const LIST_TABLE: u16 = 1;
const LIST_SET: u16 = 2;
const LIST_ELEMENTS: u16 = 3;
const ELEM_KEY: u16 = 1;
const ELEM_DATA: u16 = 2;
const ELEM_FLAGS: u16 = 3;
const ELEM_INTERVAL_END: u32 = 1;
const DATA_VALUE: u16 = 1;
const OBJ_TABLE: u16 = 1;
const OBJ_NAME: u16 = 2;
const OBJ_TYPE: u16 = 3;
const OBJ_DATA: u16 = 4;
const OBJECT_COUNTER: u32 = 1;
const OBJECT_TIMEOUT: u32 = 7;
const TIMEOUT_FAMILY: u16 = 1;
const TIMEOUT_PROTOCOL: u16 = 2;
const TIMEOUT_STATES: u16 = 3;
/// Without and with a reply.
const UDP_STATES: [u16; 2] = [1, 2];
