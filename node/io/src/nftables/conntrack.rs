//! Reads, follows and writes the kernel's connection tracking entries (linux/netfilter/nfnetlink_conntrack.h).

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use ipsec::esp::flow::protocol::{ICMP, ICMPV6, TCP, UDP};
use nix::sys::socket::{NetlinkAddr, bind, setsockopt, sockopt};
use socket2::{SockFilter, Socket};

use super::persistent::{ACK, DUMP, attributes, messages};
use super::{Body, HEADER_LEN, NLM_F_CREATE, Table, errors, request};
use crate::filter::{JUMP_EQUAL, LOAD_WORD, RETURN};

/// Room for several ten thousand events. The kernel allocates only what is queued.
const EVENT_BUFFER_LEN: usize = 32 << 20;

/// The most events that one call reads.
const EVENTS_MAX: usize = 100_000;

/// Requests per datagram: few enough for all their errors to fit the default receive buffer.
const REQUESTS_MAX: usize = 96;

pub const DNS_PORT: u16 = 53;

/// The one of a connection's 128 labels that pontoon uses. Hosts number theirs from 0.
pub(super) const LABEL: u128 = 1 << 120;

/// One direction of a connection. For a ping, the port of the requester is the identifier, and the other is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tuple {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub protocol: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub original: Tuple,
    /// The destination of replies.
    pub public: SocketAddr,
    /// The bits `IPS_SEEN_REPLY` and `IPS_ASSURED`.
    pub status: u32,
    /// An `enum tcp_conntrack`; 0 for other protocols.
    pub tcp_state: u8,
    /// The whole seconds after which the entry expires without another packet.
    pub timeout_s: u32,
    /// The kernel has removed the entry.
    pub is_closed: bool,
    /// A rule has applied `Expression::SetLabel`. Only `Conntrack::entries` always reports this, and no edit writes it.
    pub is_labelled: bool,
}

impl Entry {
    pub fn client(&self) -> IpAddr {
        self.original.source.ip()
    }

    pub fn is_translated(&self) -> bool {
        self.public.ip() != self.client()
    }

    pub fn is_established(&self) -> bool {
        self.tcp_state == TCP_ESTABLISHED
    }

    /// Returns whether the kernel takes the entry for more than one request and its reply.
    pub fn is_assured(&self) -> bool {
        self.status == SEEN_REPLY_AND_ASSURED
    }

    pub fn is_dns(&self) -> bool {
        self.original.protocol == UDP && self.original.destination.port() == DNS_PORT
    }
}

/// A change to the kernel's table. Timeouts are in seconds.
#[derive(Clone, Copy, Debug)]
pub enum Edit {
    /// Adds an IPv4 entry with liberal window tracking, unless one of its tuples is in use. Packets do not extend the
    /// timeout of a DNS entry: only a rule could give it a shorter one than the host's.
    Create(Entry, u32),
    SetTimeout(Entry, u32),
    Delete(Entry),
    /// Deletes whichever entry has this one's reply tuple.
    FreePort(Entry),
}

impl Edit {
    /// Returns whether `errno` says only that the entry is missing, exists already, or is about to expire by itself.
    fn tolerates(&self, errno: i32) -> bool {
        match (self, errno) {
            (_, libc::ENOENT | libc::EEXIST) => true,
            // The kernel is removing the entry.
            (Edit::SetTimeout(..), libc::ETIME) => true,
            // Older kernels do not delete an entry while a flowtable forwards its packets.
            (Edit::Delete(_) | Edit::FreePort(_), libc::EBUSY) => true,
            _ => false,
        }
    }
}

/// A connection to the table of this network namespace. Its calls block.
#[derive(Debug)]
pub struct Conntrack(Table);

impl Conntrack {
    pub fn open() -> io::Result<Conntrack> {
        Table::connect("", libc::NFPROTO_UNSPEC, false).map(Conntrack)
    }

    pub fn entries(&mut self) -> io::Result<Vec<Entry>> {
        self.0.collect(message(MSG_GET, DUMP, libc::AF_UNSPEC, |_| {}), |reply| read(reply, false))
    }

    /// Returns how many first packets the kernel has dropped because their reply tuple was in use. The count wraps.
    pub fn failed_inserts(&mut self) -> io::Result<u32> {
        let cpus = self.0.query(message(MSG_GET_STATS_CPU, DUMP, libc::AF_UNSPEC, |_| {}))?;
        let counts = cpus.iter().filter_map(|cpu| field(cpu, &[STATS_INSERT_FAILED]));
        Ok(counts.map(u32::from_be_bytes).fold(0, u32::wrapping_add))
    }

    /// Makes the edits in order, and returns for each whether it took effect.
    pub fn edit(&mut self, edits: &[Edit]) -> io::Result<Vec<bool>> {
        let (Table { socket, sequence, .. }, mut failure, mut reply) = (&mut self.0, None, [0; 1_024]);
        let mut effects = vec![true; edits.len()];
        for (part, effects) in edits.chunks(REQUESTS_MAX).zip(effects.chunks_mut(REQUESTS_MAX)) {
            let first = sequence.wrapping_add(1);
            let mut batch = Vec::new();
            for (at, edit) in part.iter().enumerate() {
                let mut message = write(edit, if at + 1 == part.len() { ACK } else { 0 });
                *sequence = sequence.wrapping_add(1);
                message[8..12].copy_from_slice(&sequence.to_ne_bytes());
                batch.extend(message);
            }
            socket.send(&batch)?;
            let mut is_done = false;
            while !is_done {
                let len = socket.read(&mut reply)?;
                for (number, error) in errors(&reply[..len]) {
                    is_done |= number == *sequence;
                    let at = number.wrapping_sub(first) as usize;
                    if let Some(edit) = part.get(at).filter(|_| error != 0) {
                        effects[at] = false;
                        failure = failure.or(Some(-error).filter(|errno| !edit.tolerates(*errno)));
                    }
                }
            }
        }
        failure.map_or(Ok(effects), |errno| Err(io::Error::from_raw_os_error(errno)))
    }
}

/// A subscription to the changes that packets and timeouts cause. Edits by any program are left out.
#[derive(Debug)]
pub struct Events(Socket);

impl Events {
    pub fn open() -> io::Result<Events> {
        const SENDER_AT: u32 = 12;
        let socket = Conntrack::open()?.0.socket;
        socket.set_nonblocking(true)?;
        if setsockopt(&socket, sockopt::RcvBufForce, &EVENT_BUFFER_LEN).is_err() {
            socket.set_recv_buffer_size(EVENT_BUFFER_LEN)?;
        }
        socket.attach_filter(&[
            SockFilter::new(LOAD_WORD, 0, 0, SENDER_AT),
            SockFilter::new(JUMP_EQUAL, 0, 1, 0),
            SockFilter::new(RETURN, 0, 0, u32::MAX),
            SockFilter::new(RETURN, 0, 0, 0),
        ])?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, GROUPS_NEW_UPDATE_DESTROY))?;
        Ok(Events(socket))
    }

    /// Returns the queued changes of translated entries, and whether the kernel has dropped any. Never blocks.
    pub fn take(&mut self) -> io::Result<(Vec<Entry>, bool)> {
        let (mut entries, mut has_missed, mut datagram) = (Vec::new(), false, [0; 4_096]);
        for _ in 0..EVENTS_MAX {
            match self.0.read(&mut datagram) {
                Ok(len) => entries.extend(messages(&datagram[..len]).filter_map(|event| {
                    let is_closed = u16::from_ne_bytes([event[4], event[5]]) & 0xff == MSG_DELETE;
                    read(event.get(HEADER_LEN..)?, is_closed).filter(Entry::is_translated)
                })),
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => has_missed = true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok((entries, has_missed))
    }
}

/// Returns `None` for an event that does not change the state of its TCP connection.
fn read(body: &[u8], is_closed: bool) -> Option<Entry> {
    let (original, reply) = (attributes(body, TUPLE_ORIGINAL).next()?, attributes(body, TUPLE_REPLY).next()?);
    let end = |tuple: &[u8], [v4, v6, port]: [u16; 3], is_requester: bool| {
        let ip = field::<4>(tuple, &[TUPLE_IP, v4]).map(IpAddr::from);
        let ip = ip.or_else(|| field::<16>(tuple, &[TUPLE_IP, v6]).map(IpAddr::from))?;
        let id = || {
            [ECHO4, ECHO6]
                .iter()
                .find_map(|echo| field(tuple, &[TUPLE_PROTO, echo.0]))
                .filter(|_| is_requester)
        };
        Some(SocketAddr::new(
            ip,
            field(tuple, &[TUPLE_PROTO, port]).or_else(id).map_or(0, u16::from_be_bytes),
        ))
    };
    let [protocol] = field(original, &[TUPLE_PROTO, PROTO_NUMBER])?;
    let [tcp_state] =
        if protocol == TCP && !is_closed { field(body, &[PROTOINFO, INFO_TCP, TCP_STATE])? } else { [0] };
    Some(Entry {
        original: Tuple {
            source: end(original, SOURCE, true)?,
            destination: end(original, DESTINATION, false)?,
            protocol,
        },
        public: end(reply, DESTINATION, true)?,
        status: field(body, &[STATUS]).map_or(0, u32::from_be_bytes) & SEEN_REPLY_AND_ASSURED,
        tcp_state,
        timeout_s: field(body, &[TIMEOUT]).map_or(0, u32::from_be_bytes),
        is_closed,
        is_labelled: field(body, &[LABELS]).map_or(0, u128::from_ne_bytes) & LABEL != 0,
    })
}

/// Returns the value of a nested attribute.
fn field<const N: usize>(body: &[u8], path: &[u16]) -> Option<[u8; N]> {
    path.iter().try_fold(body, |parent, kind| attributes(parent, *kind).next())?.try_into().ok()
}

fn write(edit: &Edit, flags: u16) -> Vec<u8> {
    let (Edit::Create(entry, _) | Edit::SetTimeout(entry, _) | Edit::Delete(entry) | Edit::FreePort(entry)) =
        edit;
    let (original, family) =
        (entry.original, if entry.public.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 });
    let reply_to = |destination| Tuple { source: original.destination, destination, ..original };
    match *edit {
        Edit::Delete(_) => message(MSG_DELETE, flags, family, |body| tuple(body, TUPLE_ORIGINAL, original)),
        Edit::FreePort(_) => {
            message(MSG_DELETE, flags, family, |body| tuple(body, TUPLE_REPLY, reply_to(entry.public)))
        }
        Edit::SetTimeout(_, seconds) => message(MSG_NEW, flags, family, |body| {
            tuple(body, TUPLE_ORIGINAL, original);
            body.number(TIMEOUT, seconds);
        }),
        Edit::Create(_, seconds) => {
            message(MSG_NEW, flags | NLM_F_CREATE | libc::NLM_F_EXCL as u16, family, |body| {
                tuple(body, TUPLE_ORIGINAL, original);
                // The kernel translates only if it has changed the reply tuple itself.
                tuple(body, TUPLE_REPLY, reply_to(original.source));
                body.nested(NAT_SOURCE, |nat| {
                    address(nat, NAT_ADDRESS, entry.public.ip());
                    nat.nested(NAT_PORTS, |ports| {
                        ports.octets(NAT_PORT_MIN, &entry.public.port().to_be_bytes())
                    });
                });
                body.number(TIMEOUT, seconds);
                let fixed = if entry.is_dns() { FIXED_TIMEOUT } else { 0 };
                body.number(STATUS, (entry.status & SEEN_REPLY_AND_ASSURED) | CONFIRMED | fixed);
                if original.protocol == TCP {
                    body.nested(PROTOINFO, |info| {
                        info.nested(INFO_TCP, |tcp| {
                            tcp.octets(TCP_STATE, &[entry.tcp_state]);
                            // A segment beyond the tracked window passes, but is never seen as acknowledged, which
                            // cuts the timeout to five minutes.
                            TCP_SCALES.iter().for_each(|direction| tcp.octets(*direction, &[SCALE_MAX]));
                            TCP_FLAGS
                                .iter()
                                .for_each(|direction| tcp.octets(*direction, &[SCALED_SACK_LIBERAL; 2]));
                        });
                    });
                }
            })
        }
    }
}

fn tuple(body: &mut Body, direction: u16, Tuple { source, destination, protocol }: Tuple) {
    let ends = [(SOURCE, source), (DESTINATION, destination)];
    body.nested(direction, |body| {
        body.nested(TUPLE_IP, |ip| {
            ends.iter().for_each(|([v4, v6, _], end)| address(ip, [*v4, *v6], end.ip()))
        });
        body.nested(TUPLE_PROTO, |proto| {
            proto.octets(PROTO_NUMBER, &[protocol]);
            if let ICMP | ICMPV6 = protocol {
                let (id, types) = if protocol == ICMP { ECHO4 } else { ECHO6 };
                proto.octets(id, &source.port().max(destination.port()).to_be_bytes());
                proto.octets(id + 1, &[types[usize::from(direction == TUPLE_REPLY)]]);
                proto.octets(id + 2, &[0]);
            } else {
                ends.iter().for_each(|([.., port], end)| proto.octets(*port, &end.port().to_be_bytes()));
            }
        });
    });
}

fn address(body: &mut Body, [v4, v6]: [u16; 2], ip: IpAddr) {
    match ip {
        IpAddr::V4(ip) => body.octets(v4, &ip.octets()),
        IpAddr::V6(ip) => body.octets(v6, &ip.octets()),
    }
}

fn message(kind: u16, flags: u16, family: libc::c_int, fill: impl FnOnce(&mut Body)) -> Vec<u8> {
    request((libc::NFNL_SUBSYS_CTNETLINK as u16) << 8 | kind, flags, family, fill)
}

const GROUPS_NEW_UPDATE_DESTROY: u32 = 0b111;
const MSG_NEW: u16 = 0;
const MSG_GET: u16 = 1;
const MSG_DELETE: u16 = 2;
const MSG_GET_STATS_CPU: u16 = 4;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOINFO: u16 = 4;
const NAT_SOURCE: u16 = 6;
const TIMEOUT: u16 = 7;
const LABELS: u16 = 22;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTO: u16 = 2;
const PROTO_NUMBER: u16 = 1;
/// The attributes of an IPv4 address, an IPv6 address and a port.
const SOURCE: [u16; 3] = [1, 3, 2];
const DESTINATION: [u16; 3] = [2, 4, 3];
/// The attribute of the identifier, which those of type and code follow, and the types of request and reply.
const ECHO4: (u16, [u8; 2]) = (4, [8, 0]);
const ECHO6: (u16, [u8; 2]) = (7, [128, 129]);
const NAT_ADDRESS: [u16; 2] = [1, 4];
const NAT_PORTS: u16 = 3;
const NAT_PORT_MIN: u16 = 1;
const INFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
const TCP_FLAGS: [u16; 2] = [4, 5];
const TCP_ESTABLISHED: u8 = 3;
const TCP_SCALES: [u16; 2] = [2, 3];
const SCALE_MAX: u8 = 14;
const SCALED_SACK_LIBERAL: u8 = 0x01 | 0x02 | 0x08;
const SEEN_REPLY_AND_ASSURED: u32 = 0x02 | 0x04;
const CONFIRMED: u32 = 0x08;
const FIXED_TIMEOUT: u32 = 0x400;
const STATS_INSERT_FAILED: u16 = 9;

#[cfg(test)]
mod tests {
    use super::*;

    fn query(port: u16) -> Entry {
        let [source, destination, public] =
            [([10, 99, 0, 1], port), ([203, 0, 113, 9], DNS_PORT), ([192, 0, 2, 1], port)]
                .map(SocketAddr::from);
        let original = Tuple { source, destination, protocol: UDP };
        Entry {
            original,
            public,
            status: 0,
            tcp_state: 0,
            timeout_s: 0,
            is_closed: false,
            is_labelled: false,
        }
    }

    #[test]
    fn each_edit_reports_its_effect() {
        crate::tests::in_namespace("each_edit_reports_its_effect", || {
            let mut conntrack = Conntrack::open().unwrap();
            let ports = || 10_000..10_000 + 3 * REQUESTS_MAX as u16;
            let even = Vec::from_iter(ports().step_by(2).map(|port| Edit::Create(query(port), 600)));
            assert_eq!(conntrack.edit(&even).unwrap(), vec![true; even.len()]);
            assert_eq!(conntrack.edit(&even).unwrap(), vec![false; even.len()]);
            let deletions = Vec::from_iter(ports().map(|port| Edit::Delete(query(port))));
            assert_eq!(
                conntrack.edit(&deletions).unwrap(),
                Vec::from_iter(ports().map(|port| port % 2 == 0))
            );
        });
    }

    #[test]
    fn dying_and_offloaded_entries_are_no_errors() {
        let entry = query(10_000);
        for (edit, errno, is_tolerated) in [
            (Edit::SetTimeout(entry, 1), libc::ETIME, true),
            (Edit::Delete(entry), libc::EBUSY, true),
            (Edit::FreePort(entry), libc::EBUSY, true),
            (Edit::Create(entry, 1), libc::EBUSY, false),
            (Edit::Create(entry, 1), libc::ENOMEM, false),
        ] {
            assert_eq!(edit.tolerates(errno), is_tolerated, "{edit:?} {errno}");
        }
    }
}
