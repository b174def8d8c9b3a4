//! The networks of a test cluster: three bridges in their own namespace, each with one port per machine.
//!
//! ```text
//!              outside                     inside                      link
//!   client ──┐  198.51.100.0/24  server ──┐  10.10.0.0/24, fd00:10::  198.18.0.0/24
//!            ├── edge-1  .11              ├── edge-1  .11             ├── edge-1  .11
//!            ├── edge-2  .12              ├── edge-2  .12             ├── edge-2  .12
//! ```
//!
//! Faults are injected here, not on the machines: an unplugged link loses its carrier but keeps its addresses, and a
//! bridge rule drops traffic from one machine to another. Traffic is also captured here, once per frame at its ingress
//! port, so that the sender is known.
//!
//! An *impaired* fabric replaces the bridges of `IMPAIRED_NETS` with a userspace switch that injects seeded random
//! faults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use testbed_checkers::i1_no_repeats::Corrupted;
use testbed_support::netns::{self, Netns};
use testbed_support::outcome::{Context, Result, Stop};

use super::capture::{Capture, SnapLen};
use super::switch::{FaultCounts, Impairment, Switch};

/// The networks that the userspace switch replaces: those among the nodes and to the clients.
pub const IMPAIRED_NETS: [Net; 2] = [Net::Outside, Net::Link];

/// One of the bridges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Net {
    Outside,
    Inside,
    Link,
}

impl Net {
    pub const ALL: [Net; 3] = [Net::Outside, Net::Inside, Net::Link];

    fn label(self) -> &'static str {
        match self {
            Net::Outside => "out",
            Net::Inside => "in",
            Net::Link => "link",
        }
    }

    fn bridge(self) -> String {
        format!("br-{}", self.label())
    }
}

/// A frame's ingress port: the sending machine and the network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub net: Net,
    pub machine: String,
}

impl Port {
    pub fn new(net: Net, machine: &str) -> Port {
        Port { net, machine: machine.to_owned() }
    }
}

/// The device's name on the switch; the kernel allows 15 characters.
impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.net.label(), self.machine)
    }
}

/// The switch namespace with its bridges.
#[derive(Debug)]
pub struct Fabric {
    switch: Netns,
    impaired: Option<Switch>,
}

impl Fabric {
    /// Creates the fabric. With a seed, it is an impaired one.
    pub fn new(seed: Option<u64>) -> Result<Fabric> {
        let switch = Netns::create("switch")?;
        for net in Net::ALL {
            switch.ip(&format!("link add {} up type bridge forward_delay 0", net.bridge()))?;
        }
        switch.run(
            "nft",
            &["add table bridge faults; add chain bridge faults forward { type filter hook forward priority 0; }"],
        )?;
        Ok(Fabric { switch, impaired: seed.map(Switch::start).transpose()? })
    }

    /// Connects `device` of a machine to a network.
    pub fn connect(&mut self, port: &Port, machine: &Netns, device: &str) -> Result {
        if let Some(impaired) = self.impaired.as_mut().filter(|_| IMPAIRED_NETS.contains(&port.net)) {
            return impaired.connect(port, machine, device);
        }
        netns::add_veth(machine, device, &self.switch, &port.to_string())?;
        self.switch.ip(&format!("link set {port} master {}", port.net.bridge())).map(drop)
    }

    /// Connects the outside networks of two sites. Traffic from the other site is captured at its own port.
    pub fn join(&self, other: &Fabric) -> Result {
        let port = Port::new(Net::Outside, "site").to_string();
        netns::add_veth(&self.switch, &port, &other.switch, &port)?;
        let bridge = Net::Outside.bridge();
        [self, other]
            .iter()
            .try_for_each(|end| end.switch.ip(&format!("link set {port} master {bridge}")).map(drop))
    }

    /// Moves the processing of the nodes' frames from the sending thread to the CPUs in `mask` (receive packet steering).
    pub fn receive_from_nodes_on(&self, mask: &str) -> Result {
        let script = format!("echo {mask} | tee /sys/class/net/*-edge-*/queues/rx-*/rps_cpus");
        self.switch.run("sh", &["-c", &script]).map(drop)
    }

    /// Keeps bridged frames out of the IP firewall hooks, which only cost CPU time here.
    pub fn skip_ip_hooks(&self) -> Result {
        match Path::new("/proc/sys/net/bridge").exists() {
            true => self.switch.sysctl("net.bridge.bridge-nf-call-iptables", "0"),
            false => Ok(()),
        }
    }

    /// Takes a port's link up or down.
    pub fn set_link(&self, port: &Port, plugged: bool) -> Result {
        if self.impaired.is_some() && IMPAIRED_NETS.contains(&port.net) {
            return Err(Stop::from("links of an impaired fabric cannot be unplugged: cut its paths instead"));
        }
        let state = if plugged { "up" } else { "down" };
        self.switch.ip(&format!("link set {port} {state}")).map(drop)
    }

    /// Takes the links of several ports down. That takes milliseconds for each, so their traffic is stopped atomically
    /// first. Otherwise a node could report the loss of one link through another.
    pub fn unplug(&self, ports: &[Port]) -> Result {
        let rules: String =
            ports.iter().map(|port| format!("iifname {port} drop; oifname {port} drop; ")).collect();
        let chain = format!("chain forward {{ type filter hook forward priority 0; {rules}}}");
        self.switch.run("nft", &[&format!("table bridge unplugged {{ {chain}; }}")])?;
        let result = ports.iter().try_for_each(|port| self.set_link(port, false));
        self.switch.run("nft", &["delete table bridge unplugged"])?;
        result
    }

    /// Drops all traffic on the given `(from, to)` paths, starting atomically.
    pub fn cut_paths(&self, paths: &[(Port, Port)]) -> Result {
        if self.impaired.is_some() {
            let cut = Impairment { cut: true, ..Impairment::default() };
            let paths: Vec<_> = paths.iter().map(|(from, to)| (from.clone(), to.clone(), cut)).collect();
            return self.impair_paths(&paths);
        }
        let rule = |(from, to): &(Port, Port)| {
            format!("add rule bridge faults forward iifname {from} oifname {to} drop; ")
        };
        self.switch.run("nft", &[&paths.iter().map(rule).collect::<String>()]).map(drop)
    }

    /// Limits the traffic towards a machine; see `limit_rate`.
    pub fn throttle(&self, port: &Port, rate: &str, queue: Duration) -> Result {
        limit_rate(&self.switch, &port.to_string(), rate, queue)
    }

    /// Atomically sets the impairment of the given paths. Needs an impaired fabric.
    pub fn impair_paths(&self, paths: &[(Port, Port, Impairment)]) -> Result {
        self.impaired.as_ref().context("the fabric is not impaired")?.set(paths)
    }

    /// Returns the faults that an impaired fabric has injected so far.
    pub fn fault_counts(&self) -> FaultCounts {
        self.impaired.as_ref().map(Switch::fault_counts).unwrap_or_default()
    }

    /// Adds an nftables rule to the bridges' forward chain, typically to drop matching frames.
    pub fn add_rule(&self, matching: &str) -> Result {
        self.switch.run("nft", &[&format!("add rule bridge faults forward {matching}")]).map(drop)
    }

    /// Returns the number of frames matched by rules with a `counter` since the last `heal`.
    pub fn matched_frames(&self) -> Result<u64> {
        self.switch.counted_packets("chain bridge faults forward")
    }

    /// Ends all packet loss. Unplugged links stay down.
    pub fn heal(&self) -> Result {
        self.impaired.iter().for_each(Switch::heal);
        self.switch.run("nft", &["flush chain bridge faults forward"]).map(drop)
    }

    /// Captures the ingress traffic of every port. An impaired fabric captures its networks to a second file.
    pub fn capture(&self, file: &Path, snap_len: SnapLen) -> Result<Capture> {
        if let Some(impaired) = &self.impaired {
            impaired.record(&file.with_extension("rough.pcap"), snap_len.octets().unwrap_or(usize::MAX))?;
        }
        Capture::start_on_all(&self.switch, file, snap_len)
    }

    /// Returns the tolerated delay between sending a frame and its `Packet::earliest_us`. A kernel bridge has none. In front
    /// of the userspace switch, a frame may wait in the sender's queueing discipline.
    pub fn stamp_slack_us(&self) -> u64 {
        if self.impaired.is_some() { 10_000 } else { 0 }
    }

    /// Stops the capture of an impaired fabric and returns its file and the corrupted packets.
    pub fn finish_capture(&self) -> Result<Option<(PathBuf, Corrupted)>> {
        self.impaired.as_ref().map_or(Ok(None), Switch::finish_capture)
    }

    /// Returns the ports by their interface index in captures.
    pub fn ports(&self) -> Result<BTreeMap<u32, Port>> {
        let text = self.switch.ip("-o link show")?;
        let mut ports = self.impaired.as_ref().map(Switch::ports).unwrap_or_default();
        for line in text.lines() {
            let mut words = line.split([':', '@', ' ']).filter(|word| !word.is_empty());
            let (Some(number), Some(name)) = (words.next(), words.next()) else { continue };
            let found = Net::ALL.into_iter().find_map(|net| {
                let machine = name.strip_prefix(net.label())?.strip_prefix('-')?;
                Some(Port::new(net, machine))
            });
            if let Some(port) = found {
                ports.insert(number.parse().context(line)?, port);
            }
        }
        Ok(ports)
    }
}

/// Limits what `device` sends to `rate` (in tc's notation), with a queue that holds `queue` of it.
pub(super) fn limit_rate(machine: &Netns, device: &str, rate: &str, queue: Duration) -> Result {
    testbed_support::exec::require("tc")?;
    let line =
        format!("qdisc replace dev {device} root tbf rate {rate} burst 4k latency {}ms", queue.as_millis());
    machine.run("tc", &line.split(' ').collect::<Vec<_>>()).map(drop)
}
