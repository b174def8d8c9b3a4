//! Code shared by UDP and raw sockets: opening them, and hints for the administrator on failure.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use socket2::{Domain, Protocol, Socket, Type};

use super::Outside;
use super::batch::{RecvBatch, SendBatch};
use super::drops::Drops;
use super::filter::{self, KeptSegments, Steering};
use super::mmsg::{Kind, Receiver, Sender};

/// Size of the receive and send buffers in bytes: 6 ms at 10 Gbit/s, as in wireguard-go.
pub const BUFFER_LEN: usize = 7 << 20;

/// Failure to open a socket or device: the operation, the cause and a hint.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation}: {source}")]
pub struct OpenError {
    pub operation: String,
    pub source: io::Error,
    pub help: &'static str,
}

/// A bound socket with its arrays and counters.
pub(super) struct Bound {
    kind: Kind,
    socket: Socket,
    receiver: Receiver,
    sender: Sender,
    drops: Drops,
}

impl fmt::Debug for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bound")
            .field("socket", &self.socket)
            .field("drops", &self.drops)
            .finish_non_exhaustive()
    }
}

impl Bound {
    /// Opens a non-blocking socket bound to `local`, which need not be assigned yet (IP_FREEBIND).
    pub fn open(kind: Kind, local: SocketAddr) -> Result<Bound, OpenError> {
        open(kind, local, false).map_err(|source| open_error(kind, local, source))
    }

    /// Opens `count` UDP sockets on one port, among which the kernel chooses by `steering`.
    pub fn open_group(local: SocketAddr, count: usize, steering: &Steering) -> Result<Vec<Bound>, OpenError> {
        open_group(local, count, steering).map_err(|source| open_error(Kind::Udp, local, source))
    }

    /// Replaces the steering of this socket's group.
    pub fn steer(&self, steering: &Steering) -> io::Result<()> {
        // `SockFilter` is a transparent wrapper of `sock_filter`.
        let filter = steering.0.as_ptr().cast_mut().cast();
        let program = libc::sock_fprog { len: steering.0.len() as u16, filter };
        set(&self.socket, libc::SOL_SOCKET, libc::SO_ATTACH_REUSEPORT_CBPF, program)
    }

    /// Wraps a socket that is already bound.
    pub fn of(kind: Kind, socket: Socket) -> Bound {
        Bound {
            kind,
            socket,
            receiver: Receiver::new(kind),
            sender: Sender::new(kind),
            drops: Drops::default(),
        }
    }

    /// Asks the kernel for the MTU to a peer. The query uses protocol 50, so that it follows the routing rules for ESP
    /// even if the peer's address is routed into the TUN.
    fn path_mtu(&self, peer: IpAddr) -> Option<usize> {
        let (local, peer) = (self.socket.local_addr().ok()?, SocketAddr::new(peer, 0));
        let protocol = Protocol::from(libc::IPPROTO_ESP);
        let query = Socket::new(Domain::for_address(peer), Type::RAW, Some(protocol)).ok()?;
        query.bind(&local).and_then(|()| connected_mtu(&query, peer)).ok()
    }

    pub fn socket(&self) -> &Socket {
        &self.socket
    }
}

impl Outside for Bound {
    fn receive(&mut self, batch: &mut RecvBatch) -> io::Result<usize> {
        self.receiver.receive(self.socket.as_fd(), batch, &mut self.drops)
    }

    fn send(&mut self, batch: &mut SendBatch) -> usize {
        let sent = self.sender.send(self.socket.as_fd(), batch, &mut self.drops);
        if let Some(peer) = self.sender.take_refused()
            && let Some(mtu) = self.path_mtu(peer.ip())
        {
            batch.refusals.insert(peer, mtu);
        }
        sent
    }

    /// Installs the segment filter; see `filter`.
    fn set_filter(&mut self, kept: &KeptSegments, marked: bool) -> io::Result<()> {
        let ipv6 = self.socket.domain()? == Domain::IPV6;
        // The kernel counts filtered datagrams together with overflows, but only on UDP sockets.
        if self.kind == Kind::Udp {
            self.receiver.mark_filtered();
        }
        self.socket.attach_filter(&filter::program(self.kind, ipv6, marked, kept))
    }

    fn drops(&self) -> &Drops {
        &self.drops
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.socket.as_fd())
    }
}

fn open_error(kind: Kind, local: SocketAddr, source: io::Error) -> OpenError {
    let operation = match kind {
        Kind::Udp => format!("listen on UDP {local}"),
        Kind::Esp => format!("listen for protocol 50 on {}", local.ip()),
    };
    OpenError { operation, help: help(&source), source }
}

fn open_group(local: SocketAddr, count: usize, steering: &Steering) -> io::Result<Vec<Bound>> {
    // The first socket gets SO_REUSEPORT only after it is bound. It thus fails if the port is in use, instead of joining
    // the group of another process.
    let mut group = vec![open(Kind::Udp, local, false)?];
    if count < 2 {
        return Ok(group);
    }
    group[0].socket.set_reuse_port(true)?;
    let local = group[0].socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
    for _ in 1..count {
        group.push(open(Kind::Udp, local, true)?);
    }
    group[0].steer(steering)?;
    Ok(group)
}

/// Returns the source address that the kernel's routes choose for `peer`. Sends nothing.
pub fn route_source(peer: SocketAddr) -> io::Result<IpAddr> {
    let socket = Socket::new(Domain::for_address(peer), Type::DGRAM, None)?;
    socket.connect(&peer.into())?;
    Ok(std::net::UdpSocket::from(socket).local_addr()?.ip())
}

/// Returns the MTU of the route from `local` to `peer`, lowered by any path MTU that the kernel has learnt.
pub fn route_mtu(local: IpAddr, peer: SocketAddr) -> io::Result<usize> {
    connected_mtu(&std::net::UdpSocket::bind((local, 0))?.into(), peer)
}

fn connected_mtu(socket: &Socket, peer: SocketAddr) -> io::Result<usize> {
    socket.connect(&peer.into())?;
    let (level, name) =
        if peer.is_ipv4() { (libc::IPPROTO_IP, libc::IP_MTU) } else { (libc::IPPROTO_IPV6, libc::IPV6_MTU) };
    let (mut mtu, mut len) = (0 as libc::c_int, size_of::<libc::c_int>() as libc::socklen_t);
    // SAFETY: the kernel writes at most `len` bytes through a pointer that outlives the call.
    let result =
        unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, (&raw mut mtu).cast(), &raw mut len) };
    if result == 0 { Ok(mtu as usize) } else { Err(io::Error::last_os_error()) }
}

fn open(kind: Kind, local: SocketAddr, joins_group: bool) -> io::Result<Bound> {
    let (kind_type, protocol) = match kind {
        Kind::Udp => (Type::DGRAM, Protocol::UDP),
        Kind::Esp => (Type::RAW, Protocol::from(libc::IPPROTO_ESP)),
    };
    let socket = Socket::new(Domain::for_address(local), kind_type, Some(protocol))?;
    socket.set_nonblocking(true)?;
    set_dont_fragment(socket.as_fd(), local.is_ipv6(), false)?;
    if local.is_ipv4() {
        socket.set_freebind_v4(true)?;
        // A raw socket delivers the IP header, which has the TOS.
        socket.set_recv_tos_v4(kind == Kind::Udp)?;
    } else {
        if kind == Kind::Udp {
            // Raw IPv6 sockets are always IPv6-only.
            socket.set_only_v6(true)?;
        }
        socket.set_freebind_v6(true)?;
        socket.set_recv_tclass_v6(true)?;
    }
    set(&socket, libc::SOL_SOCKET, libc::SO_RXQ_OVFL, 1)?;
    if kind == Kind::Udp {
        // UDP_GRO needs Linux 5.0; without it, datagrams arrive individually. UDP_ENCAP is never set: it would pass all
        // non-IKE datagrams to the kernel's IPsec stack.
        let _ = set(&socket, libc::SOL_UDP, libc::UDP_GRO, 1);
    }
    // The FORCE options bypass the small system limit, but need CAP_NET_ADMIN.
    if set(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, BUFFER_LEN as i32).is_err() {
        socket.set_recv_buffer_size(BUFFER_LEN)?;
    }
    if set(&socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER_LEN as i32).is_err() {
        socket.set_send_buffer_size(BUFFER_LEN)?;
    }
    if joins_group {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&local.into())?;
    Ok(Bound::of(kind, socket))
}

/// Chooses what happens to the following datagrams. With `on`, they have DF, and the kernel refuses those that exceed
/// the path MTU that it knows. Otherwise it fragments them, and so may routers.
pub(super) fn set_dont_fragment(fd: BorrowedFd<'_>, ipv6: bool, on: bool) -> io::Result<()> {
    if ipv6 {
        let mode = if on { libc::IPV6_PMTUDISC_DO } else { libc::IPV6_PMTUDISC_WANT };
        set(&fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, mode)
    } else {
        let mode = if on { libc::IP_PMTUDISC_DO } else { libc::IP_PMTUDISC_DONT };
        set(&fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, mode)
    }
}

pub(super) fn set<T>(
    socket: &impl AsRawFd,
    level: libc::c_int,
    name: libc::c_int,
    value: T,
) -> io::Result<()> {
    let len = size_of::<T>() as libc::socklen_t;
    // SAFETY: the kernel only reads the value, and what it points to, during the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), len) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn help(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EADDRINUSE) => {
            "another IKE daemon uses this port: stop it (systemctl stop strongswan, ss -ulpn)"
        }
        Some(libc::EACCES | libc::EPERM) => {
            "run as root, or grant CAP_NET_ADMIN, CAP_NET_RAW and CAP_NET_BIND_SERVICE"
        }
        Some(libc::EAFNOSUPPORT) => {
            "the kernel does not support this address family: remove its service address"
        }
        Some(libc::EADDRNOTAVAIL) => "use a valid unicast address",
        _ => "run `pontoon doctor`",
    }
}
