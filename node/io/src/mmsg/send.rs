//! sendmmsg from a `SendBatch`: one message per run with UDP_SEGMENT, otherwise one per datagram.
//!
//! The kernel rejects UDP_SEGMENT if a datagram would need fragmentation or the egress device lacks checksum offload.
//! Both depend on the route and may change, so the rejected run is sent one datagram at a time and segmentation is
//! paused for that route only, never for the whole socket. Shorter datagrams are still tried, because they follow as
//! soon as the path MTU is known.
//!
//! DF is an option of the socket, so a change of it between two runs ends the call. A short datagram fits every path
//! and leaves the option as it is. A datagram with DF that exceeds the kernel's path MTU is sent in fragments instead,
//! and its peer is reported, so that the following ones can be made to fit.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::fragments::{Fragmenter, needs_fragments};
use super::pauses::Pauses;
use super::{Arrays, CMSG_HEADER, Control, Kind};
use crate::batch::{Fragmentation, Route, Run, SendBatch};
use crate::drops::{Drop, Drops};
use crate::socket::set_dont_fragment;

/// Maximum number of messages per sendmmsg call.
const MESSAGES: usize = 64;

/// Time to wait for send buffer space, in milliseconds. Short, because the owner's lease was checked before the wait.
const WAIT_MS: libc::c_int = 2;

/// The longest datagram that fits the minimum MTU of IPv4, 576 bytes, with its IP and UDP headers.
const SHORT_LEN_MAX: usize = 548;

/// A batched sender.
pub struct Sender {
    arrays: Arrays<MESSAGES>,
    kind: Kind,
    queue: Vec<Message>,
    /// The routes that do not use UDP_SEGMENT.
    pauses: Pauses,
    /// Opened for the first datagram that needs it.
    fragmenter: Option<Fragmenter>,
    /// The routes that do not use `fragmenter`.
    fragmenter_pauses: Pauses,
    /// The current option of the socket.
    dont_fragment: bool,
    /// The peer of the last datagram that exceeded the kernel's path MTU.
    refused: Option<SocketAddr>,
}

/// A range of the batch's arena for one route, in datagrams of `stride` bytes.
#[derive(Clone, Copy, Debug)]
struct Message {
    route: Route,
    start: usize,
    len: usize,
    stride: usize,
}

impl Message {
    fn count(&self) -> u64 {
        self.len.div_ceil(self.stride) as u64
    }

    fn is_segmented(&self) -> bool {
        self.len > self.stride
    }
}

impl Sender {
    pub fn new(kind: Kind) -> Sender {
        Sender {
            arrays: Arrays::new(),
            kind,
            queue: Vec::with_capacity(MESSAGES),
            pauses: Pauses::new(),
            fragmenter: None,
            fragmenter_pauses: Pauses::new(),
            dont_fragment: false,
            refused: None,
        }
    }

    /// Returns the peer of a datagram that was sent without DF since the last call because it was too long.
    pub fn take_refused(&mut self) -> Option<SocketAddr> {
        self.refused.take()
    }

    /// Sends and empties the batch. Returns the number of datagrams that the kernel accepted.
    pub fn send(&mut self, fd: BorrowedFd<'_>, batch: &mut SendBatch, drops: &mut Drops) -> usize {
        let mut sent = 0;
        for run in batch.runs() {
            let Run { route, fragmentation, start, len, stride } = *run;
            let dont_fragment = fragmentation == Fragmentation::Forbidden;
            if dont_fragment != self.dont_fragment && stride > SHORT_LEN_MAX {
                sent += self.flush(fd, batch.arena(), drops);
                self.switch_df(fd, route.peer, dont_fragment);
            }
            if fragmentation == Fragmentation::Required && route.peer.is_ipv6() {
                sent += self.send_fragmented(fd, batch.arena(), run, drops);
                continue;
            }
            if self.kind == Kind::Udp && run.count() > 1 && !self.pauses.contains(route.peer, stride) {
                sent += self.enqueue(fd, batch.arena(), Message { route, start, len, stride }, drops);
                continue;
            }
            for part in run.datagrams() {
                let message = Message { route, start: part.start, len: part.len(), stride: part.len() };
                sent += self.enqueue(fd, batch.arena(), message, drops);
            }
        }
        sent += self.flush(fd, batch.arena(), drops);
        batch.clear();
        sent as usize
    }

    /// Sends a run in IPv6 fragments. If the host's firewall refuses them, the kernel gets the whole datagrams.
    #[cold]
    fn send_fragmented(&mut self, fd: BorrowedFd<'_>, arena: &[u8], run: &Run, drops: &mut Drops) -> u64 {
        let route = run.route;
        let mut sent = 0;
        for part in run.datagrams() {
            let (start, len) = (part.start, part.len());
            if needs_fragments(self.kind, len) && !self.fragmenter_pauses.contains(route.peer, len) {
                // The queued datagrams have earlier sequence numbers.
                sent += self.flush(fd, arena, drops);
                if self.fragmenter.is_none() {
                    self.fragmenter = Fragmenter::open(self.kind, fd).ok();
                }
                match self.fragmenter.as_mut().map(|fragmenter| fragmenter.send(route, &arena[part])) {
                    Some(Ok(())) => {
                        sent += 1;
                        continue;
                    }
                    Some(Err(error)) if reason(&error) == Drop::SendQueue => {
                        drops.count(Drop::SendQueue, 1);
                        continue;
                    }
                    // Each further attempt could leave a lone first fragment in the peer's memory.
                    _ => self.fragmenter_pauses.insert(route.peer, 0),
                }
            }
            sent += self.enqueue(fd, arena, Message { route, start, len, stride: len }, drops);
        }
        sent
    }

    fn enqueue(&mut self, fd: BorrowedFd<'_>, arena: &[u8], message: Message, drops: &mut Drops) -> u64 {
        self.queue.push(message);
        if self.queue.len() == MESSAGES { self.flush(fd, arena, drops) } else { 0 }
    }

    /// Sends the queued messages. An error applies to the first unsent message; sending continues with the next.
    fn flush(&mut self, fd: BorrowedFd<'_>, arena: &[u8], drops: &mut Drops) -> u64 {
        for at in 0..self.queue.len() {
            self.prepare(at, arena);
        }
        let mut sent = 0;
        let mut at = 0;
        while at < self.queue.len() {
            match self.call(fd, at, self.queue.len()) {
                Ok(number) => {
                    sent += self.queue[at..at + number].iter().map(Message::count).sum::<u64>();
                    at += number;
                }
                Err(error) => match error.raw_os_error() {
                    Some(libc::EINTR) => {}
                    Some(libc::EAGAIN) if wait_writable(fd) => {}
                    Some(libc::EAGAIN) => {
                        drops.count(Drop::SendQueue, self.queue[at..].iter().map(Message::count).sum());
                        break;
                    }
                    Some(code @ (libc::EINVAL | libc::EIO | libc::EMSGSIZE))
                        if self.queue[at].is_segmented() || code == libc::EMSGSIZE && self.dont_fragment =>
                    {
                        sent += self.send_singly(fd, arena, at, drops);
                        at += 1;
                    }
                    _ => {
                        drops.count(reason(&error), self.queue[at].count());
                        at += 1;
                    }
                },
            }
        }
        self.queue.clear();
        sent
    }

    /// Sends the datagrams of a rejected run individually, without DF if they are too long, and otherwise pauses
    /// segmentation for its route. Reuses the message's own array entry, so the other messages stay prepared.
    fn send_singly(&mut self, fd: BorrowedFd<'_>, arena: &[u8], at: usize, drops: &mut Drops) -> u64 {
        let whole = self.queue[at];
        let (peer, dont_fragment) = (whole.route.peer, self.dont_fragment);
        let mut sent = 0;
        for start in (0..whole.len).step_by(whole.stride) {
            let len = whole.stride.min(whole.len - start);
            self.queue[at] = Message { route: whole.route, start: whole.start + start, len, stride: len };
            self.prepare(at, arena);
            loop {
                match self.call(fd, at, at + 1) {
                    Ok(_) => sent += 1,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock && wait_writable(fd) => continue,
                    Err(error) if reason(&error) == Drop::TooLarge && self.switch_df(fd, peer, false) => {
                        continue;
                    }
                    Err(error) => drops.count(reason(&error), 1),
                }
                break;
            }
        }
        if self.switch_df(fd, peer, dont_fragment) {
            self.refused = Some(peer);
        } else {
            self.pauses.insert(peer, whole.stride);
        }
        sent
    }

    /// Sets the socket's DF option. Returns true if that changed it.
    fn switch_df(&mut self, fd: BorrowedFd<'_>, peer: SocketAddr, on: bool) -> bool {
        let changed = on != self.dont_fragment && set_dont_fragment(fd, peer.is_ipv6(), on).is_ok();
        self.dont_fragment ^= changed;
        changed
    }

    fn prepare(&mut self, at: usize, arena: &[u8]) {
        let message = self.queue[at];
        let port = if self.kind == Kind::Esp { 0 } else { message.route.peer.port() };
        let name_len = self.arrays.names[at].write(message.route.peer, port);
        let control_len = write_control(&mut self.arrays.controls[at], &message);
        let memory = &arena[message.start..message.start + message.len];
        // The kernel only reads this buffer, although the C struct holds a mutable pointer.
        self.arrays.set(at, memory.as_ptr().cast_mut(), memory.len(), name_len, control_len);
    }

    /// Calls sendmmsg for the prepared messages `from..to` and returns the number sent, at least one.
    fn call(&mut self, fd: BorrowedFd<'_>, from: usize, to: usize) -> io::Result<usize> {
        let messages = &mut self.arrays.messages[from..to];
        // SAFETY: the messages were prepared with correct lengths within the batch's arena and the arrays. `flush`
        // borrows both until after the last call, and the kernel writes only to the message headers.
        let number = unsafe {
            libc::sendmmsg(
                fd.as_raw_fd(),
                messages.as_mut_ptr(),
                messages.len() as libc::c_uint,
                libc::MSG_DONTWAIT,
            )
        };
        match number {
            1.. => Ok(number as usize),
            0 => Err(io::ErrorKind::WriteZero.into()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn reason(error: &io::Error) -> Drop {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM) => Drop::SendQueue,
        Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::ENETDOWN | libc::EADDRNOTAVAIL) => {
            Drop::Unreachable
        }
        Some(libc::EPERM | libc::EACCES) => Drop::Refused,
        Some(libc::EMSGSIZE) => Drop::TooLarge,
        _ => Drop::SendFailed,
    }
}

/// Writes a message's control data and returns its length. TOS 0 and unsegmented messages need no entry.
fn write_control(control: &mut Control, message: &Message) -> usize {
    let mut len = 0;
    let mut entry = |level: i32, kind: i32, data: &[u8]| {
        let out = &mut control.0[len..];
        out[..8].copy_from_slice(&((CMSG_HEADER + data.len()) as u64).to_ne_bytes());
        out[8..12].copy_from_slice(&level.to_ne_bytes());
        out[12..16].copy_from_slice(&kind.to_ne_bytes());
        out[CMSG_HEADER..][..data.len()].copy_from_slice(data);
        len += (CMSG_HEADER + data.len()).next_multiple_of(8);
    };
    if message.is_segmented() {
        entry(libc::SOL_UDP, libc::UDP_SEGMENT, &(message.stride as u16).to_ne_bytes());
    }
    if message.route.tos != 0 {
        let tos = i32::from(message.route.tos).to_ne_bytes();
        match message.route.peer {
            SocketAddr::V4(_) => entry(libc::IPPROTO_IP, libc::IP_TOS, &tos),
            SocketAddr::V6(_) => entry(libc::IPPROTO_IPV6, libc::IPV6_TCLASS, &tos),
        }
    }
    len
}

/// Waits up to `WAIT_MS` and returns true if the socket has become writable.
fn wait_writable(fd: BorrowedFd<'_>) -> bool {
    let mut wanted = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: one pollfd, valid for the call.
    let ready = unsafe { libc::poll(&mut wanted, 1, WAIT_MS) };
    ready == 1 && wanted.revents & libc::POLLOUT != 0
}
