//! The TUN device, which exchanges super-packets with the protected network.
//!
//! The `tun` crate creates and configures the device (IFF_VNET_HDR); this module sets offloads on its descriptor and
//! reads and writes it directly. The device belongs to this process and is removed when the process exits, along with
//! the service address and the routes through it, so a crashed node stops responding. An existing device of the same
//! name is rejected: a persistent one would outlive the process and retain the offloads of its last user, and one in
//! use would be shared.
//!
//! Each worker has its own queue. The kernel delivers a flow to the queue on which its reverse direction was written
//! within the last three seconds, and otherwise to a queue chosen by the flow's hash.
//!
//! If the device is deleted, `receive` creates a new one on the same descriptor. The steering reconciler then sets its
//! MTU, brings it up and restores its addresses and routes.

use std::ffi::CString;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd, IntoRawFd};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};
use tun::AbstractDevice;

use super::socket::OpenError;
use super::{Coalescer, Drop, Drops, InnerBatch, Inside, Offload, VirtioNetHdr};

/// Options for creating a device.
#[derive(Clone, Debug)]
pub struct TunOptions {
    /// The device name, at most 15 bytes.
    pub name: String,
    /// Maximum size of an inner packet in bytes.
    pub mtu: u16,
    /// Length of the kernel's transmit queue in packets. The default of 500 drops bursts.
    pub queue_len: u32,
    /// Enables super-packets. Otherwise packets are read and written individually.
    pub offload: bool,
}

impl TunOptions {
    pub fn new(name: &str, mtu: u16) -> TunOptions {
        TunOptions { name: name.to_owned(), mtu, queue_len: 2_000, offload: true }
    }
}

/// One queue of a TUN device owned by this process. The device is initially up and without addresses.
pub struct TunDevice {
    device: tun::Device,
    name: String,
    queue_len: u32,
    offload: Offload,
    drops: Drops,
    parts: Vec<libc::iovec>,
    /// `None` if the device has only this queue.
    multi_queue: Option<MultiQueue>,
}

/// The interface index of the device that the queues share, or `None` before it is created.
type MultiQueue = Arc<Mutex<Option<u32>>>;

// SAFETY: `parts` holds raw pointers only during `send`; between calls it is empty.
unsafe impl Send for TunDevice {}

impl std::fmt::Debug for TunDevice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let TunDevice { name, offload, drops, .. } = self;
        f.debug_struct("TunDevice")
            .field("name", name)
            .field("offload", offload)
            .field("drops", drops)
            .finish()
    }
}

impl TunDevice {
    /// Creates a device with one queue.
    pub fn open(options: &TunOptions) -> Result<TunDevice, OpenError> {
        open(options, None).map_err(|source| open_error(options, source))
    }

    /// Creates a device with `count` queues.
    pub fn open_queues(options: &TunOptions, count: usize) -> Result<Vec<TunDevice>, OpenError> {
        let multi_queue = (count > 1).then(MultiQueue::default);
        let queues: io::Result<_> = (0..count).map(|_| open(options, multi_queue.clone())).collect();
        queues.map_err(|source| open_error(options, source))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the interface index.
    pub fn index(&self) -> io::Result<u32> {
        match index_of(&self.name)? {
            Some(index) => Ok(index),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Attaches the descriptor to a new device after the old one was deleted. The descriptor stays in the worker's poller.
    fn recreate(&mut self) -> io::Result<()> {
        let fd = self.device.as_raw_fd();
        if attach(fd, &self.name, self.multi_queue.as_ref())? {
            tracing::warn!(device = self.name, "TUN device was deleted; created it again");
        }
        self.offload = configure(fd, &self.name, self.offload.tso, self.queue_len)?;
        Ok(())
    }

    fn read(&mut self, slot: &mut [u8]) -> io::Result<usize> {
        // SAFETY: the kernel writes at most `slot.len()` bytes.
        let len = unsafe { libc::read(self.device.as_raw_fd(), slot.as_mut_ptr().cast(), slot.len()) };
        usize::try_from(len).map_err(|_| io::Error::last_os_error())
    }
}

impl Inside for TunDevice {
    fn receive(&mut self, batch: &mut InnerBatch) -> io::Result<usize> {
        batch.clear();
        while let Some(slot) = batch.slot() {
            match self.read(slot) {
                Ok(len) if batch.accept(len) => {}
                Ok(_) => self.drops.count(Drop::BadSuperPacket, 1),
                Err(error) => match error.raw_os_error() {
                    Some(libc::EAGAIN) => break,
                    Some(libc::EINTR) => {}
                    // Return the packets read before the error; the next call reports it.
                    _ if !batch.is_empty() => break,
                    Some(libc::EBADFD) => {
                        let name = self.name.clone();
                        self.recreate().map_err(|error| {
                            io::Error::new(error.kind(), format!("cannot recreate {name}: {error}"))
                        })?;
                        break;
                    }
                    _ => return Err(error),
                },
            }
        }
        Ok(batch.len())
    }

    fn send(&mut self, arena: &mut [u8], packets: &mut Coalescer) -> usize {
        let mut taken = 0;
        while let Some(write) = packets.next_write(arena) {
            let header = write.header.emit();
            self.parts.clear();
            self.parts.push(part(&header));
            self.parts.extend(write.pieces.iter().map(|piece| part(&arena[piece.clone()])));
            let expected = VirtioNetHdr::LEN + write.pieces.iter().map(|piece| piece.len()).sum::<usize>();
            let written = loop {
                // SAFETY: every iovec points into `header` or `arena`, which stay alive and unchanged during the call.
                // The kernel only reads them, although the C struct holds a mutable pointer.
                let written = unsafe {
                    libc::writev(
                        self.device.as_raw_fd(),
                        self.parts.as_ptr(),
                        self.parts.len() as libc::c_int,
                    )
                };
                if written >= 0 || io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
                    break written;
                }
            };
            if usize::try_from(written) == Ok(expected) {
                taken += write.packets;
            } else {
                self.drops.count(Drop::DeviceRefused, write.packets as u64);
            }
        }
        self.parts.clear();
        packets.clear();
        taken
    }

    fn offload(&self) -> Offload {
        self.offload
    }

    fn drops(&self) -> &Drops {
        &self.drops
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        // SAFETY: the descriptor stays open for the lifetime of the device, which outlives the borrow.
        Some(unsafe { BorrowedFd::borrow_raw(self.device.as_raw_fd()) })
    }
}

fn part(octets: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: octets.as_ptr().cast_mut().cast(), iov_len: octets.len() }
}

fn open_error(options: &TunOptions, source: io::Error) -> OpenError {
    let help = match source.raw_os_error() {
        Some(libc::ENOENT | libc::ENXIO | libc::ENODEV) => {
            "/dev/net/tun is missing: load the module (modprobe tun), or pass the device to the container"
        }
        Some(libc::EACCES | libc::EPERM) => "run as root, or grant CAP_NET_ADMIN",
        Some(libc::EEXIST | libc::EBUSY) => {
            "stop the other pontoon, delete the device (ip link delete), or choose another name"
        }
        Some(libc::EINVAL) => "use a device name of at most 15 bytes and an MTU of at least 68",
        _ => "run `pontoon doctor`",
    };
    OpenError { operation: format!("create the TUN device {}", options.name), source, help }
}

fn open(options: &TunOptions, multi_queue: Option<MultiQueue>) -> io::Result<TunDevice> {
    let mut configuration = tun::Configuration::default();
    configuration.tun_name(&options.name);
    if multi_queue.is_some() {
        // The `tun` crate cannot create a device with several queues, but it can configure one.
        let file = std::fs::File::options().read(true).write(true).open("/dev/net/tun")?;
        attach(file.as_raw_fd(), &options.name, multi_queue.as_ref())?;
        configuration.raw_fd(file.into_raw_fd());
    } else if index_of(&options.name)?.is_some() {
        return Err(io::Error::from_raw_os_error(libc::EEXIST));
    }
    configuration.platform_config(|platform| {
        platform.vnet_hdr(true);
    });
    let mut device = tun::create(&configuration).map_err(into_io_error)?;
    device.set_mtu(options.mtu).and_then(|()| device.enabled(true)).map_err(into_io_error)?;
    let name = device.tun_name().map_err(into_io_error)?;
    device.set_nonblock()?;
    let queue_len = options.queue_len;
    let offload = configure(device.as_raw_fd(), &name, options.offload, queue_len)?;
    // Enough for the longest write: the offload header and one iovec per segment.
    let parts = Vec::with_capacity(1_024);
    Ok(TunDevice { device, name, queue_len, offload, drops: Drops::default(), parts, multi_queue })
}

/// Attaches `fd` to the device that another queue has created, or else creates the device and returns true.
fn attach(fd: libc::c_int, name: &str, multi_queue: Option<&MultiQueue>) -> io::Result<bool> {
    let Some(multi_queue) = multi_queue else {
        return create_or_join(fd, name, 0, None).map(|()| true);
    };
    let mut ours = multi_queue.lock();
    create_or_join(fd, name, libc::IFF_MULTI_QUEUE, *ours)?;
    // Without an owner, any local user could attach a further queue and read the cleartext.
    let owner = libc::c_ulong::from(rustix::process::geteuid().as_raw());
    // SAFETY: this request takes the user ID by value.
    check(unsafe { libc::ioctl(fd, libc::TUNSETOWNER, owner) })?;
    let index = index_of(name)?;
    Ok(std::mem::replace(&mut *ours, index) != index)
}

/// Creates the device for `fd`, or joins it if its index is `ours`. Never attaches to another program's device.
fn create_or_join(fd: libc::c_int, name: &str, flags: libc::c_int, ours: Option<u32>) -> io::Result<()> {
    // A deleted device detaches its queues some milliseconds before the kernel lets its name be used again.
    const ATTEMPTS_MAX: usize = 1_000;
    let is_busy =
        |result: &io::Result<()>| matches!(result, Err(error) if error.raw_os_error() == Some(libc::EBUSY));
    for _ in 0..ATTEMPTS_MAX {
        let mut result = set_interface(fd, name, flags | libc::IFF_TUN_EXCL);
        match index_of(name)? {
            Some(index) if Some(index) != ours => return result,
            Some(_) if is_busy(&result) => result = set_interface(fd, name, flags),
            _ => {}
        }
        if !is_busy(&result) {
            return result;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Err(io::Error::from_raw_os_error(libc::EBUSY))
}

/// Attaches `fd` to the device `name`, which is created if it does not exist.
fn set_interface(fd: libc::c_int, name: &str, flags: libc::c_int) -> io::Result<()> {
    // SAFETY: a zeroed `ifreq` is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.len() >= request.ifr_name.len() {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | flags;
    request.ifr_ifru.ifru_flags = flags as libc::c_short;
    // SAFETY: the kernel reads and writes one `ifreq` through a valid pointer.
    check(unsafe { libc::ioctl(fd, libc::TUNSETIFF, &raw mut request) })
}

/// Sets the header size, offloads and queue length of a new device. Returns the offloads that the kernel supports.
fn configure(fd: libc::c_int, name: &str, offload: bool, queue_len: u32) -> io::Result<Offload> {
    let mut header_len = VirtioNetHdr::LEN as libc::c_int;
    // SAFETY: the kernel reads one int through a valid pointer.
    check(unsafe { libc::ioctl(fd, libc::TUNSETVNETHDRSZ, &raw mut header_len) })?;
    let offload = set_offload(fd, offload)?;
    set_queue_len(index_of(name)?.unwrap_or_default(), queue_len)?;
    Ok(offload)
}

/// Enables the best supported offloads: TCP and UDP, else TCP only, else none.
fn set_offload(fd: libc::c_int, wanted: bool) -> io::Result<Offload> {
    let tcp = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
    let udp = libc::TUN_F_USO4 | libc::TUN_F_USO6;
    let choices = [
        (tcp | udp, Offload { tso: true, uso: true }),
        (tcp, Offload { tso: true, uso: false }),
        (0, Offload::default()),
    ];
    let choices = if wanted { &choices[..] } else { &choices[2..] };
    let mut result = Ok(Offload::default());
    for &(flags, offload) in choices {
        // SAFETY: this request takes its flags by value.
        result = check(unsafe { libc::ioctl(fd, libc::TUNSETOFFLOAD, libc::c_ulong::from(flags)) })
            .map(|()| offload);
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Uses netlink (RTM_NEWLINK with IFLA_TXQLEN), because the ioctl is not permitted to root in a user namespace.
fn set_queue_len(index: u32, len: u32) -> io::Result<()> {
    const LEN: u32 = 16 + 16 + 8;
    let mut socket =
        Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(Protocol::from(libc::NETLINK_ROUTE)))?;
    let mut request = Vec::with_capacity(LEN as usize);
    // struct nlmsghdr, ifinfomsg (any family and type, no flags changed), rtattr.
    request.extend(LEN.to_ne_bytes());
    request.extend(libc::RTM_NEWLINK.to_ne_bytes());
    request.extend(((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16).to_ne_bytes());
    request.extend([0; 8 + 4]);
    request.extend(index.to_ne_bytes());
    request.extend([0; 8]);
    request.extend(8u16.to_ne_bytes());
    request.extend(libc::IFLA_TXQLEN.to_ne_bytes());
    request.extend(len.to_ne_bytes());
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send(&request)?;
    let mut reply = [0; 256];
    let read = socket.read(&mut reply)?;
    // struct nlmsgerr: the error follows the header, zero for an acknowledgement.
    let error =
        reply[..read].get(16..).and_then(|rest| rest.first_chunk()).map(|octets| i32::from_ne_bytes(*octets));
    match error {
        Some(0) => Ok(()),
        Some(error) => Err(io::Error::from_raw_os_error(-error)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

fn index_of(name: &str) -> io::Result<Option<u32>> {
    let name = CString::new(name).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    // SAFETY: `name` is a valid NUL-terminated string.
    let index = unsafe { libc::if_nametoindex(name.as_ptr()) };
    Ok((index != 0).then_some(index))
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Converts an error of the `tun` crate to the underlying system error.
fn into_io_error(error: tun::Error) -> io::Error {
    match error {
        tun::Error::Io(error) => error,
        tun::Error::NameTooLong => io::Error::from_raw_os_error(libc::EINVAL),
        other => io::Error::other(other),
    }
}
