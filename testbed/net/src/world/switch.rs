//! A userspace switch that injects seeded faults that a kernel bridge cannot, and captures every frame.
//!
//! ```text
//!   machine ─ TAP ─> captured ─> path (from, to): cut, loss, delay, rate, corruption, duplication ─> TAP ─ machine
//! ```
//!
//! A frame is timestamped and captured when its port's thread reads it. On a busy host that is long after it was sent, so
//! the capture also has the time since the port's queue was last empty.
//!
//! A frame is forwarded to the port where its destination was last seen, or flooded. Each path between two ports has its own
//! generator, seeded from the switch's seed and both port names, so the seed alone decides what happens to the n-th
//! frame on a path. Frame timing depends on real processes and differs between runs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::fmt;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crypto::hash::sha256;
use crypto::rng::{Rng as _, SeededRng};
use parking_lot::{Condvar, Mutex, MutexGuard};
use testbed_checkers::i1_no_repeats::Corrupted;
use testbed_checkers::pcap::Frame;
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};
use tun::{Configuration, Device, Layer};

use super::fabric::{Net, Port};

/// The faults of the path from one port to another. The default is a perfect link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Impairment {
    pub cut: bool,
    /// Drops only UDP over IPv4, like a firewall that allows only TCP.
    pub cut_datagrams: bool,
    /// Fractions of frames, from 0 to 1. Only IP is corrupted: a real link's checksum would drop corrupted ARP.
    pub lost: f64,
    pub duplicated: f64,
    pub corrupted: f64,
    /// Every frame is delayed by this plus a random part of `jitter`, so frames can be reordered.
    pub delay: Duration,
    pub jitter: Duration,
    /// Bytes per second. Frames that would queue longer than `QUEUE_DELAY_MAX` are dropped.
    pub rate: Option<u64>,
}

/// The queue length of a rate-limited path, as time.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);

/// Interval at which threads check for shutdown. It also bounds the uncertainty of a timestamp on a quiet port.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The scheduling priority of the switch's threads: that of the nodes' probes.
const NICENESS: i32 = -10;

/// The largest frame: an MTU of 1,500 with room to spare.
const FRAME_MAX: usize = 4_096;
const ETHERNET_LEN: usize = 14;

/// The first interface index for switch ports in captures, far above those of real devices.
const FIRST_PORT_INDEX: u32 = 1 << 16;

/// Frame counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts {
    pub passed: u64,
    pub cut: u64,
    pub lost: u64,
    pub duplicated: u64,
    pub corrupted: u64,
    pub delayed: u64,
    /// Dropped at the full queue of a rate-limited path.
    pub full: u64,
}

impl fmt::Display for FaultCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FaultCounts { passed, cut, lost, duplicated, corrupted, delayed, full } = self;
        write!(
            f,
            "{passed} frames passed, of which {delayed} delayed, {duplicated} duplicated, {corrupted} \
             corrupted; {cut} cut off, {lost} lost, {full} dropped by rate limit"
        )
    }
}

/// A switch that runs until dropped.
#[derive(Debug)]
pub struct Switch {
    core: Arc<Core>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Core {
    seed: u64,
    ending: AtomicBool,
    table: Mutex<Table>,
    delayed: Mutex<BinaryHeap<Reverse<DelayedFrame>>>,
    /// Notified when a frame is added to `delayed`.
    wakeup: Condvar,
    order: AtomicU64,
    recorder: Mutex<Option<Recorder>>,
}

#[derive(Default)]
struct Table {
    ports: Vec<SwitchPort>,
    /// The port on which each Ethernet address was last seen, by network.
    mac_table: BTreeMap<(Net, [u8; 6]), usize>,
    paths: HashMap<(usize, usize), Channel>,
    counts: FaultCounts,
}

#[derive(Clone)]
struct SwitchPort {
    port: Port,
    device: Arc<Device>,
}

/// A path's impairment and generator state.
struct Channel {
    impairment: Impairment,
    rng: SeededRng,
    /// The time at which a rate-limited path's queue is empty.
    free: Instant,
}

/// A frame to be sent later.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DelayedFrame {
    at: Instant,
    order: u64,
    to: usize,
    frame: Vec<u8>,
}

impl Switch {
    pub fn start(seed: u64) -> Result<Switch> {
        let core = Arc::new(Core { seed, ..Core::default() });
        let clock = core.clone();
        let thread =
            std::thread::Builder::new().name("switch-late".into()).spawn(move || clock.send_delayed());
        Ok(Switch { core, threads: vec![thread.context("thread")?] })
    }

    /// Creates a TAP device on a machine and connects it to the switch.
    pub fn connect(&mut self, port: &Port, machine: &Netns, device: &str) -> Result {
        let name = device.to_owned();
        let made = machine.within(move || {
            let mut wanted = Configuration::default();
            wanted.tun_name(&name).layer(Layer::L2).up();
            tun::create(&wanted)
        })?;
        let made = Arc::new(made.context(format!("TAP device {device} of {}", port.machine))?);
        let plug = SwitchPort { port: port.clone(), device: made.clone() };
        let from = {
            let mut table = self.core.table();
            table.ports.push(plug);
            table.ports.len() - 1
        };
        let core = self.core.clone();
        let thread = std::thread::Builder::new().name(format!("switch-{from}"));
        self.threads.push(thread.spawn(move || core.listen(from, &made)).context("thread")?);
        Ok(())
    }

    /// Atomically sets the impairment of the given paths.
    pub fn set(&self, paths: &[(Port, Port, Impairment)]) -> Result {
        let mut table = self.core.table();
        for (from, to, impairment) in paths {
            let (from, to) = (table.port_index(from)?, table.port_index(to)?);
            self.core.channel(&mut table, from, to).impairment = *impairment;
        }
        Ok(())
    }

    /// Removes all impairments.
    pub fn heal(&self) {
        self.core.table().paths.values_mut().for_each(|channel| channel.impairment = Impairment::default());
    }

    pub fn fault_counts(&self) -> FaultCounts {
        self.core.table().counts
    }

    /// Starts capturing the first `octets` of every incoming frame.
    pub fn record(&self, file: &Path, octets: usize) -> Result {
        let recorder = Recorder::create(file, octets).context(file.display())?;
        *self.core.recorder.lock() = Some(recorder);
        Ok(())
    }

    /// Stops the capture and returns its file and the packets corrupted meanwhile, if there was one.
    pub fn finish_capture(&self) -> Result<Option<(PathBuf, Corrupted)>> {
        let recorder = self.core.recorder.lock().take();
        recorder.map(|recorder| recorder.finish().context("recording")).transpose()
    }

    /// Returns the ports by their interface index in the capture.
    pub fn ports(&self) -> BTreeMap<u32, Port> {
        let table = self.core.table();
        (FIRST_PORT_INDEX..).zip(table.ports.iter().map(|plug| plug.port.clone())).collect()
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.core.ending.store(true, Ordering::Relaxed);
        self.core.wakeup.notify_all();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Core {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    fn is_stopping(&self) -> bool {
        self.ending.load(Ordering::Relaxed)
    }

    fn listen(&self, from: usize, device: &Device) {
        raise_priority();
        let mut frame = vec![0; FRAME_MAX];
        let mut empty_at = Instant::now();
        let mut timeout = POLL_INTERVAL;
        while !self.is_stopping() {
            let deadline = Instant::now() + timeout;
            match device.recv_timeout(&mut frame, timeout) {
                Ok(len) if len >= ETHERNET_LEN => {
                    self.forward(from, &frame[..len], empty_at);
                    timeout = Duration::ZERO;
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    empty_at = deadline;
                    timeout = POLL_INTERVAL;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The device is down, or its namespace is being removed.
                Err(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn forward(&self, from: usize, frame: &[u8], sent_after: Instant) {
        if let Some(recorder) = &mut *self.recorder.lock() {
            recorder.write(FIRST_PORT_INDEX + from as u32, frame, sent_after);
        }
        let mut now = Vec::new();
        let mut later = Vec::new();
        {
            let mut table = self.table();
            for to in table.receivers(from, frame) {
                let Channel { impairment, rng, free } = self.channel(&mut table, from, to);
                let impairment = Impairment {
                    cut: impairment.cut || impairment.cut_datagrams && is_datagram(frame),
                    ..*impairment
                };
                let outcome = FrameOutcome::draw(&impairment, rng, free, frame.len(), Instant::now());
                outcome.count(&mut table.counts);
                let device = table.ports[to].device.clone();
                let mut delivered = frame.to_vec();
                if let Some((octet, bit)) = outcome.flip.filter(|_| is_ip(frame)) {
                    delivered[octet] ^= bit;
                    if let Some(recorder) = &mut *self.recorder.lock() {
                        recorder.record_corruption(frame, &delivered);
                    }
                }
                for at in outcome.deliveries {
                    let frame = delivered.clone();
                    match at {
                        None => now.push((device.clone(), frame)),
                        Some(at) => {
                            let order = self.order.fetch_add(1, Ordering::Relaxed);
                            later.push(Reverse(DelayedFrame { at, order, to, frame }));
                        }
                    }
                }
            }
        }
        for (device, frame) in now {
            // A failed send means that the device is down, so the frame is lost.
            let _ = device.send(&frame);
        }
        if !later.is_empty() {
            self.delayed.lock().extend(later);
            self.wakeup.notify_one();
        }
    }

    fn send_delayed(&self) {
        raise_priority();
        let mut late = self.delayed.lock();
        while !self.is_stopping() {
            let now = Instant::now();
            let wait = match late.peek() {
                Some(Reverse(first)) if first.at <= now => {
                    if let Some(Reverse(DelayedFrame { to, frame, .. })) = late.pop() {
                        let device = self.table().ports[to].device.clone();
                        let _ = device.send(&frame);
                    }
                    continue;
                }
                Some(Reverse(first)) => (first.at - now).min(POLL_INTERVAL),
                None => POLL_INTERVAL,
            };
            self.wakeup.wait_for(&mut late, wait);
        }
    }

    fn channel<'a>(&self, table: &'a mut Table, from: usize, to: usize) -> &'a mut Channel {
        let Table { ports, paths, .. } = table;
        paths.entry((from, to)).or_insert_with(|| {
            let names = format!("{} {}", ports[from].port, ports[to].port);
            let rng = SeededRng::from_seed(sha256(&[&self.seed.to_be_bytes(), names.as_bytes()]));
            Channel { impairment: Impairment::default(), rng, free: Instant::now() }
        })
    }
}

impl Table {
    fn port_index(&self, port: &Port) -> Result<usize> {
        self.ports.iter().position(|plug| plug.port == *port).context(format!("{port} is not plugged in"))
    }

    /// Learns the sender's port, and returns the ports to forward the frame to.
    fn receivers(&mut self, from: usize, frame: &[u8]) -> Vec<usize> {
        let net = self.ports[from].port.net;
        let address = |at: usize| <[u8; 6]>::try_from(&frame[at..at + 6]).unwrap_or_default();
        let (to, by) = (address(0), address(6));
        self.mac_table.insert((net, by), from);
        let is_group = to[0] & 1 == 1;
        match self.mac_table.get(&(net, to)).filter(|_| !is_group) {
            Some(&to) => (to != from).then_some(to).into_iter().collect(),
            None => {
                let others = self.ports.iter().enumerate().filter(|(_, plug)| plug.port.net == net);
                others.map(|(to, _)| to).filter(|&to| to != from).collect()
            }
        }
    }
}

fn is_ip(frame: &[u8]) -> bool {
    matches!(frame[12..ETHERNET_LEN], [0x08, 0x00] | [0x86, 0xdd])
}

fn is_datagram(frame: &[u8]) -> bool {
    frame[12..ETHERNET_LEN] == [0x08, 0x00] && frame.get(ETHERNET_LEN + 9) == Some(&17)
}

/// The faults drawn for one frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FrameOutcome {
    cut: bool,
    lost: bool,
    full: bool,
    /// The delivery time of each copy. `None` means immediately.
    deliveries: Vec<Option<Instant>>,
    /// The octet and bit to flip.
    flip: Option<(usize, u8)>,
}

impl FrameOutcome {
    fn draw(
        impairment: &Impairment,
        rng: &mut SeededRng,
        free: &mut Instant,
        len: usize,
        now: Instant,
    ) -> FrameOutcome {
        // Always draw the same number of values, so that the n-th frame's draws do not depend on earlier outcomes.
        let mut share = || (rng.u64() >> 11) as f64 / (1u64 << 53) as f64;
        let [lost, duplicated, corrupted, place, first, second] = std::array::from_fn(|_| share());
        if impairment.cut || lost < impairment.lost {
            return FrameOutcome { cut: impairment.cut, lost: !impairment.cut, ..FrameOutcome::default() };
        }
        let mut leaves = now;
        if let Some(rate) = impairment.rate {
            leaves = now.max(*free);
            if leaves - now > QUEUE_DELAY_MAX {
                return FrameOutcome { full: true, ..FrameOutcome::default() };
            }
            leaves += Duration::from_secs_f64(len as f64 / rate.max(1) as f64);
            *free = leaves;
        }
        let arrival = |share: f64| {
            let at = leaves + impairment.delay + impairment.jitter.mul_f64(share);
            (at > now).then_some(at)
        };
        let mut all = vec![arrival(first)];
        if duplicated < impairment.duplicated {
            all.push(arrival(second));
        }
        let bits = (len - ETHERNET_LEN) * 8;
        let bit = (place * bits as f64) as usize;
        let flip = (corrupted < impairment.corrupted && bits > 0)
            .then_some((ETHERNET_LEN + bit / 8, 1 << (bit % 8)));
        FrameOutcome { deliveries: all, flip, ..FrameOutcome::default() }
    }

    fn count(&self, counts: &mut FaultCounts) {
        counts.cut += u64::from(self.cut);
        counts.lost += u64::from(self.lost);
        counts.full += u64::from(self.full);
        counts.passed += u64::from(!self.deliveries.is_empty());
        counts.duplicated += u64::from(self.deliveries.len() > 1);
        counts.corrupted += u64::from(self.flip.is_some());
        counts.delayed += u64::from(self.deliveries.iter().any(Option::is_some));
    }
}

/// Writes a capture file in tcpdump's format for several devices (LINKTYPE_LINUX_SLL2).
struct Recorder {
    file: BufWriter<File>,
    path: PathBuf,
    octets: usize,
    corrupted: Corrupted,
    failed: Option<io::Error>,
}

const LINK_SLL2: u32 = 276;
const SLL2_LEN: usize = 20;

impl Recorder {
    fn create(path: &Path, octets: usize) -> io::Result<Recorder> {
        let mut file = BufWriter::new(File::create(path)?);
        for word in [0xa1b2_c3d4u32, 2 | (4 << 16), 0, 0, 1 << 18, LINK_SLL2] {
            file.write_all(&word.to_le_bytes())?;
        }
        Ok(Recorder { file, path: path.to_owned(), octets, corrupted: Corrupted::default(), failed: None })
    }

    /// Returns the part of an Ethernet frame that the capture keeps.
    fn captured<'a>(&self, frame: &'a [u8]) -> Frame<'a> {
        let ip = &frame[ETHERNET_LEN..];
        Frame {
            at_us: 0,
            queued_ms: 0,
            via: 0,
            ip: &ip[..ip.len().min(self.octets)],
            whole: ip.len() <= self.octets,
        }
    }

    fn record_corruption(&mut self, sent: &[u8], delivered: &[u8]) {
        self.corrupted.record(&self.captured(sent), &self.captured(delivered));
    }

    fn write(&mut self, via: u32, frame: &[u8], sent_after: Instant) {
        let (packet, kept) = (&frame[ETHERNET_LEN..], self.captured(frame).ip);
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let queued_ms = u16::try_from(sent_after.elapsed().as_micros().div_ceil(1_000)).unwrap_or(u16::MAX);
        let [length, captured] = [packet.len(), kept.len()].map(|len| (SLL2_LEN + len) as u32);
        let mut head = Vec::with_capacity(16 + SLL2_LEN);
        for word in [at.as_secs() as u32, at.subsec_micros(), captured, length] {
            head.extend(word.to_le_bytes());
        }
        // Protocol, a reserved field, interface index; then Ethernet, packet from another host, source address.
        head.extend(&frame[12..14]);
        head.extend(queued_ms.to_be_bytes());
        head.extend(via.to_be_bytes());
        head.extend([0, 1, 3, 6]);
        head.extend(&frame[6..12]);
        head.extend([0, 0]);
        let written = self.file.write_all(&head).and_then(|()| self.file.write_all(kept));
        if let Err(error) = written {
            self.failed.get_or_insert(error);
        }
    }

    /// Flushes the file. Fails if any write failed, since an incomplete capture proves nothing.
    fn finish(mut self) -> io::Result<(PathBuf, Corrupted)> {
        self.file.flush()?;
        match self.failed {
            Some(error) => Err(error),
            None => Ok((self.path, self.corrupted)),
        }
    }
}

/// Runs this thread before the host's other work. A port that competes with that falls seconds behind, which no real switch
/// does. Without the privilege, the checkers still account for the backlog.
fn raise_priority() {
    let _ = rustix::process::setpriority_process(None, NICENESS);
}

impl fmt::Debug for Core {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Core").field("seed", &self.seed).field("damage", &self.table().counts).finish()
    }
}

#[cfg(test)]
mod tests;
