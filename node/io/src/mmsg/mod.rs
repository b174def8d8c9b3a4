//! Wrappers for recvmmsg and sendmmsg and their arrays, shared by UDP and raw sockets.
//!
//! The arrays are allocated once per socket. Their pointers are set immediately before each call and not used
//! afterwards. Control data and addresses are handled as bytes, which confines `unsafe` to the calls themselves.

mod fragments;
mod name;
mod pauses;
mod recv;
mod send;

use std::io;
use std::ptr;

pub(super) use recv::Receiver;
pub(super) use send::Sender;

/// The socket type, which determines the message layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Udp,
    /// Protocol 50: no ports, no segmentation offload. Over IPv4, each received packet starts with its IP header.
    Esp,
}

const CMSG_HEADER: usize = size_of::<libc::cmsghdr>();

/// Space for five control messages of up to eight bytes each.
const CONTROL_LEN: usize = 5 * (CMSG_HEADER + 8);

/// Control data with the alignment that the kernel requires.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(8))]
struct Control([u8; CONTROL_LEN]);

/// The kernel's arrays for one call of up to `N` messages.
struct Arrays<const N: usize> {
    messages: Box<[libc::mmsghdr]>,
    parts: Box<[libc::iovec]>,
    names: Box<[name::Name]>,
    controls: Box<[Control]>,
}

// SAFETY: the raw pointers are set before each call and unused between calls, so the arrays may move to another thread
// with the socket that owns them.
unsafe impl<const N: usize> Send for Arrays<N> {}

impl<const N: usize> Arrays<N> {
    fn new() -> Self {
        // SAFETY: both are plain C structs, for which all zeros (null pointers, zero lengths) is a valid value.
        let (message, part): (libc::mmsghdr, libc::iovec) =
            unsafe { (std::mem::zeroed(), std::mem::zeroed()) };
        Arrays {
            messages: vec![message; N].into(),
            parts: vec![part; N].into(),
            names: vec![name::Name::default(); N].into(),
            controls: vec![Control([0; CONTROL_LEN]); N].into(),
        }
    }

    /// Prepares message `at` with its buffer and the lengths of its address and control data.
    fn set(&mut self, at: usize, memory: *mut u8, len: usize, name_len: usize, control_len: usize) {
        debug_assert!(control_len <= CONTROL_LEN && name_len <= name::LEN);
        self.parts[at] = libc::iovec { iov_base: memory.cast(), iov_len: len };
        let message = &mut self.messages[at];
        message.msg_len = 0;
        let header = &mut message.msg_hdr;
        header.msg_name = ptr::from_mut(&mut self.names[at]).cast();
        header.msg_namelen = name_len as libc::socklen_t;
        header.msg_iov = ptr::from_mut(&mut self.parts[at]);
        header.msg_iovlen = 1;
        header.msg_control = ptr::from_mut(&mut self.controls[at]).cast();
        header.msg_controllen = control_len as _;
        header.msg_flags = 0;
    }
}

/// Returns true if the socket remains usable after `error`: no data, interrupted, or a pending ICMP error.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(
            libc::EAGAIN
                | libc::EINTR
                | libc::ENOMEM
                | libc::ENOBUFS
                | libc::ECONNREFUSED
                | libc::EHOSTUNREACH
                | libc::ENETUNREACH
                | libc::ENETDOWN
                | libc::EPROTO
                | libc::ENOPROTOOPT
                | libc::EHOSTDOWN
                | libc::EMSGSIZE
                | libc::EACCES
                | libc::EPERM
        )
    )
}
