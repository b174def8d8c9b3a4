//! Creates network namespaces with the `ip` command, and runs commands and threads in them.
//!
//! Names include the process id, so that concurrent testbeds do not collide. Addresses exist only inside the
//! namespaces.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;

use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::exec;
use crate::outcome::{Context, Result};

/// A network namespace, removed with everything that runs in it on drop.
#[derive(Debug)]
pub struct Netns {
    name: String,
}

impl Netns {
    pub fn create(label: &str) -> Result<Netns> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("pontoon-{}-{number}-{label}", std::process::id());
        exec::run(Command::new("ip").args(["netns", "add", &name]))?;
        let namespace = Netns { name };
        namespace.ip("link set lo up")?;
        for family in ["all", "default"] {
            // Duplicate address detection would keep IPv6 addresses unusable for a second or two.
            namespace.sysctl(&format!("net.ipv6.conf.{family}.accept_dad"), "0")?;
            namespace.sysctl(&format!("net.ipv4.conf.{family}.rp_filter"), "0")?;
        }
        Ok(namespace)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a command that runs in the namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name]).arg(program);
        command
    }

    /// Runs a program in the namespace and returns its output. Fails if the program does.
    pub fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        exec::run(self.command(program).args(arguments))
    }

    /// Runs `ip` with the words of `line`. It inherits the namespace, because `ip -n` would also mount a new `/sys`.
    pub fn ip(&self, line: &str) -> Result<String> {
        let mut command = Command::new("ip");
        command.args(line.split_whitespace());
        self.within(move || exec::run(&mut command))?.context(&self.name)
    }

    /// Runs `ip` once for each line.
    pub fn ip_all(&self, lines: &[&str]) -> Result {
        lines.iter().try_for_each(|line| self.ip(line).map(drop))
    }

    /// Adds `address/prefix` to a device.
    pub fn address(&self, device: &str, address: &str) -> Result {
        let nodad = if address.contains(':') { "nodad" } else { "" };
        self.ip(&format!("address add {address} dev {device} {nodad}")).map(drop)
    }

    /// Sets a key below `net`.
    pub fn sysctl(&self, key: &str, value: &str) -> Result {
        let (path, value) = (format!("/proc/sys/{}", key.replace('.', "/")), value.to_owned());
        self.within(move || std::fs::write(path, value))?.context(key)
    }

    /// Applies the settings that a gateway in a cluster needs.
    pub fn configure_as_gateway(&self) -> Result {
        self.sysctl("net.ipv4.ip_forward", "1")?;
        self.sysctl("net.ipv6.conf.all.forwarding", "1")?;
        self.sysctl("net.ipv4.conf.all.arp_ignore", "1")?;
        self.sysctl("net.ipv4.conf.all.arp_announce", "2")
    }

    /// Returns a counter of `/proc/net/snmp`, such as `("Udp:", "RcvbufErrors")`.
    pub fn snmp_counter(&self, protocol: &str, name: &str) -> Result<u64> {
        let text = self.within(|| std::fs::read_to_string("/proc/thread-self/net/snmp"))??;
        let mut rows = text.lines().filter(|line| line.starts_with(protocol)).map(str::split_whitespace);
        let (names, values) = rows.next().zip(rows.next()).context(protocol)?;
        names.zip(values).find(|(own, _)| *own == name).context(name)?.1.parse().context(name)
    }

    /// Returns the packets dropped at a device's transmit queue, or 0 if there is no such device.
    pub fn tx_dropped(&self, device: &str) -> Result<u64> {
        const COLUMN: usize = 11;
        let text = self.within(|| std::fs::read_to_string("/proc/thread-self/net/dev"))??;
        let row = text.lines().find_map(|line| line.trim_start().strip_prefix(device)?.strip_prefix(':'));
        row.map_or(Ok(0), |row| row.split_whitespace().nth(COLUMN).context(row)?.parse().context(row))
    }

    /// Returns the packets that all counters in an nftables object, such as `table inet test`, have counted.
    pub fn counted_packets(&self, object: &str) -> Result<u64> {
        let rules = self.run("nft", &["list", object])?;
        let counts = rules.split("counter packets ").skip(1).filter_map(|rest| rest.split(' ').next());
        counts.map(|count| count.parse::<u64>().context(count)).sum()
    }

    /// Replaces the ruleset by the output of an earlier `nft list ruleset`, as Debian's nftables.service does.
    pub fn load_ruleset(&self, saved: &str) -> Result {
        // The text can exceed the length of an argument.
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, format!("flush ruleset\n{saved}"))?;
        self.run("nft", &["-f", &file.path().to_string_lossy()]).map(drop)
    }

    /// Disables segmentation offloads on these devices, so that packets have wire size.
    pub fn turn_offloads_off(&self, devices: &[&str]) -> Result {
        for device in devices {
            let switches = "tso off gso off gro off tx-udp-segmentation off";
            let arguments: Vec<&str> = ["-K", device].into_iter().chain(switches.split(' ')).collect();
            self.run("ethtool", &arguments)?;
        }
        Ok(())
    }

    /// Runs a closure on a new thread in the namespace. Sockets that it opens stay in the namespace, even if they are
    /// passed to other threads.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<JoinHandle<Result<T>>> {
        let path = format!("/run/netns/{}", self.name);
        let namespace = File::open(&path).context(&path)?;
        let thread = std::thread::Builder::new().name(self.name.clone()).spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .context("enter the namespace")?;
            Ok(work())
        });
        thread.context("thread")
    }

    /// As `spawn`, and waits for the result.
    pub fn within<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        self.spawn(work)?.join().map_err(|_| format!("a thread in {} panicked", self.name))?
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        // Best effort: the drop may follow a failed setup.
        if let Ok(pids) = exec::run(Command::new("ip").args(["netns", "pids", &self.name])) {
            let own = std::process::id();
            for pid in pids.lines().filter_map(|line| line.trim().parse().ok()).filter(|&pid| pid != own) {
                let _ = exec::signal(pid, Signal::KILL);
            }
        }
        let _ = exec::run(Command::new("ip").args(["netns", "del", &self.name]));
    }
}

/// Connects two namespaces with a veth pair, both ends up.
pub fn add_veth(one: &Netns, device: &str, other: &Netns, other_device: &str) -> Result {
    one.ip(&format!("link add name {device} up type veth peer name {other_device} netns {}", other.name))?;
    other.ip(&format!("link set {other_device} up")).map(drop)
}

/// A thread that repeats a step until dropped. The step must not block for long.
#[derive(Debug)]
pub struct Repeater {
    ending: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result>>,
}

impl Repeater {
    pub fn start(namespace: &Netns, mut step: impl FnMut() + Send + 'static) -> Result<Repeater> {
        let ending = Arc::new(AtomicBool::new(false));
        let seen = ending.clone();
        let thread = namespace.spawn(move || {
            while !seen.load(Ordering::Relaxed) {
                step();
            }
        })?;
        Ok(Repeater { ending, thread: Some(thread) })
    }
}

impl Drop for Repeater {
    fn drop(&mut self) {
        self.ending.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
