//! Steers packets to this node: service addresses, routes, and ARP and ND replies (docs/deploy/host.md).
//!
//! ```text
//!               up                 RouteManager::set                hold
//!   addresses as /32 on the TUN   pool, remote -> TUN     answers ARP and ND on the devices,
//!   TUN up, MTU                   also as blackhole       announces the addresses on the link
//!               down, crash         blackhole remains                release
//!
//!   announce     one node answers with its own MAC address; the others have the IP address but do not answer
//!   shared-mac   all answer with one multicast MAC and receive every frame; `filter` keeps this node's packets
//!   external     no node answers: a router uses the nodes' own addresses as next hops
//! ```
//!
//! A node that receives a packet of another node's segment passes it on in the kernel (`forward`) if it can, and
//! otherwise through the relay.
//!
//! State that admits traffic is attached to the TUN and disappears with the process. State that blocks it, the
//! blackhole routes and the nftables guard, persists (invariant I8): otherwise inner packets for clients would take the
//! default route in cleartext. The next start adopts both; `purge` removes them when the node leaves the cluster. While
//! the node runs, `Reconciler` repairs all of this state. After a boot, `SavedGuard` installs both from disk.
//!
//! The service address is on the TUN rather than the Ethernet device, so that the kernel of a crashed node stops
//! answering for it. pontoon therefore answers ARP and ND itself. In mode `external` or with a hook, the host may have the
//! address on another device too; only the copy on the TUN is pontoon's. An unsuitable sysctl is reported with the command that
//! corrects it.

mod bypass;
mod check;
mod conflicts;
mod default_route;
pub mod dynamic;
mod error;
mod filter;
pub mod filter_handle;
mod firewall;
pub mod forward;
mod guard;
mod intervals;
pub mod nat;
mod neighbour;
mod proxy;
mod published;
mod quotes;
mod ranges;
pub mod reassembly;
mod reception;
mod reconcile;
pub mod requirements;
mod responder;
mod route_plan;
mod routes;
mod rules;
pub mod rulesets;
mod saved_guard;
pub mod snat;
mod source_check;
mod source_guard;
mod sysctl;
pub mod tcp_tracking;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub use error::SteeringError;
pub use filter::Filter;
pub use firewall::{AsymmetryWatch, FirewallCheck, FirewallFindings, FirewallNeeds, dropping_chain};
use ipsec::policy::Network;
pub use node_config::{LinkAddress as ServiceAddress, Steering as Mode};
use node_datapath::relay;
use node_io::netlink::{Link, Netlink, NetlinkError};
pub use proxy::NeighbourProxy;
use reception::ReceptionMonitor;
pub use reconcile::{ReconcileReport, Reconciler};
use responder::Responder;
pub use responder::ResponderStats;
pub use route_plan::RoutePlan;
pub use routes::{METRIC_BLACKHOLE, METRIC_OPEN, RouteManager};
pub use saved_guard::SavedGuard;
pub use source_check::ForgedSource;
pub use sysctl::SysctlAdvice;
use tokio::runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Default and maximum TUN MTU: leaves room for the outer headers within 1,500 bytes.
pub const MTU_DEFAULT: u32 = 1_400;

/// The minimum link MTU of IPv6 (RFC 8200, 5), and so of the TUN.
const MTU_MIN: u32 = 1_280;

/// Overhead of relaying an inner packet between nodes (CL-39): IP and UDP headers, mesh seal and relay header.
const RELAY_HEADERS_V4: u32 = 20 + 8 + (relay::frame::MESH_OVERHEAD + relay::frame::INNER_LEN) as u32;
const RELAY_HEADERS_V6: u32 = RELAY_HEADERS_V4 + 20;

/// The steering configuration. The TUN device must already exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub tun: String,
    /// The TUN's MTU in bytes, reduced if the link between the nodes requires it.
    pub mtu: u32,
    /// This node's addresses on the links between the nodes.
    pub cluster_addresses: Vec<IpAddr>,
    pub outside: Side,
    pub inside: Side,
}

impl Config {
    fn shared_sides(&self) -> impl Iterator<Item = &Side> {
        [&self.outside, &self.inside].into_iter().filter(|side| side.mode == Mode::SharedMac)
    }

    /// Returns a configuration without any addresses.
    fn of_devices(tun: &str, outside: &str, inside: &str, mode: Mode) -> Config {
        let side =
            |device: &str| Side { device: device.into(), addresses: Vec::new(), mode, has_hook: false };
        let (outside, inside) = (side(outside), side(inside));
        Config { tun: tun.into(), mtu: MTU_DEFAULT, cluster_addresses: Vec::new(), outside, inside }
    }

    /// Returns the addresses that pontoon installs. Those of mode `own` belong to the host.
    fn service_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let shared = [&self.outside, &self.inside].into_iter().filter(|side| side.mode != Mode::Own);
        shared.flat_map(|side| &side.addresses).map(|address| address.ip)
    }
}

/// A device and the service addresses that are reached through it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Side {
    pub device: String,
    pub addresses: Vec<ServiceAddress>,
    pub mode: Mode,
    /// A provider moves the addresses, and its agent may add them to a device of the holder.
    pub has_hook: bool,
}

/// A device with the service addresses of one mode.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Device {
    link: Link,
    mode: Mode,
    ips: Vec<IpAddr>,
    /// The node's own addresses in the service subnets; in mode `external`, all of its addresses on the device.
    own: Vec<IpAddr>,
    /// The connected networks of the device.
    subnets: BTreeSet<Network>,
}

/// Selects whether to probe the link for a conflicting host before answering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Probe for `PROBE_TIME`. Used when no other cluster member can hold the addresses.
    Send,
    /// Used at a takeover, when the former holder may still answer and delay matters.
    Skip,
}

/// A check that this node may still use the addresses. Called for each frame, so that a process that lost them while
/// paused does not answer the requests queued in its socket.
pub type Entitled = Arc<dyn Fn() -> bool + Send + Sync>;

/// Time for which `Probe::Send` listens for a conflicting host.
pub const PROBE_TIME: Duration = Duration::from_millis(400);

/// The service addresses and ARP/ND responders of a running node.
#[derive(Debug)]
pub struct Steering {
    /// `Some` until `down` or the drop takes it.
    installed: Option<Installed>,
    config: Config,
    /// One entry per device and mode.
    devices: Vec<Device>,
    /// The devices as the reconciler last found them.
    observed: watch::Sender<Vec<Device>>,
    own_announcements: JoinSet<()>,
    announce_responder: Option<Responder>,
    shared_responder: Option<Responder>,
    receptions: Vec<ReceptionMonitor>,
    /// `Some` until `take_filter` is called.
    filter: Option<Filter>,
}

impl Steering {
    /// Checks the host, brings the TUN up and installs the service addresses on it. ARP and ND are not answered before
    /// `hold`. On error, no address remains installed. Routes are set separately, through the returned `RouteManager`.
    pub async fn up(config: Config) -> Result<(Steering, RouteManager), SteeringError> {
        let netlink = Netlink::open()?;
        let tun = check::device(&netlink, &config.tun, "inside.tun").await?;
        let (addresses, mut errors) = (netlink.addresses().await?, Vec::new());
        let devices = check::devices(&netlink, &config, &addresses, Some(tun.index), &mut errors).await;
        if let Some(fault) = errors.into_iter().next() {
            return Err(fault);
        }
        sysctl::prepare(&config)?;
        let is_shared = config.shared_sides().next().is_some();
        let filter = is_shared.then(|| Filter::open(&config)).transpose().map_err(SteeringError::filter)?;
        let routes = RouteManager::new(Netlink::open()?, config.clone());
        let mtu = check::tun_mtu(&netlink, &config, &addresses, tun.index).await?;
        let installed = Installed { netlink, tun: tun.index, ips: config.service_addresses().collect() };
        if let Err(error) = installed.add_addresses(mtu).await {
            installed.remove().await;
            return Err(error.into());
        }
        let steering = Steering {
            installed: Some(installed),
            config,
            observed: watch::Sender::new(devices.clone()),
            devices,
            own_announcements: JoinSet::new(),
            announce_responder: None,
            shared_responder: None,
            receptions: Vec::new(),
            filter,
        };
        Ok((steering, routes))
    }

    /// Creates a reconciler that publishes the devices it finds to `refresh`.
    pub fn reconciler(&self) -> Result<Reconciler, SteeringError> {
        Ok(Reconciler::new(Netlink::open()?, self.config.clone(), self.observed.clone()))
    }

    /// Returns a view of the devices on which the kernel can forward, as the reconciler finds them.
    pub fn forwarding_ports(&self) -> forward::PortWatch {
        forward::PortWatch::new(self.config.clone(), self.observed.subscribe())
    }

    /// Creates the proxy for leased addresses on the inside link. It follows the devices that the reconciler finds.
    pub fn neighbour_proxy(&self, entitled: Entitled) -> NeighbourProxy {
        NeighbourProxy::new(self.config.inside.clone(), self.observed.subscribe(), entitled)
    }

    /// Waits until the reconciler has found devices other than those in use.
    pub async fn devices_changed(&self) {
        // The sender lives as long as `self`.
        let _ = self.observed.subscribe().wait_for(|observed| *observed != self.devices).await;
    }

    /// Switches to the devices that the reconciler has found. After any change, such as a new index or Ethernet address or
    /// a returning carrier, the sockets are opened again and the addresses are announced. After an error `hold` and
    /// `share` must be called again.
    pub async fn refresh(&mut self, entitled: Entitled) -> Result<(), SteeringError> {
        let bound = self.announce_responder.iter().chain(&self.shared_responder).all(Responder::is_bound);
        if bound && *self.observed.borrow() == self.devices {
            return Ok(());
        }
        let devices = self.observed.borrow().clone();
        let before = std::mem::replace(&mut self.devices, devices);
        while self.own_announcements.try_join_next().is_some() {}
        for device in &self.devices {
            if device.mode == Mode::External && device.link.carrier && !before.contains(device) {
                self.own_announcements.spawn(responder::announce_own(device.clone()));
            }
        }
        let (held, shared) =
            (self.announce_responder.take().is_some(), self.shared_responder.take().is_some());
        self.receptions.clear();
        if held {
            self.hold(Probe::Skip, entitled.clone()).await?;
        }
        if shared {
            self.share(entitled).await?;
        }
        Ok(())
    }

    /// Creates a check of the host's firewall for this node's devices.
    pub fn firewall_check(&self) -> FirewallCheck {
        FirewallCheck::new(Some(self.config.clone()))
    }

    /// Returns the current host settings that work for one node but not for a cluster, each with its fix.
    pub fn advice(&self) -> Vec<SysctlAdvice> {
        sysctl::advice(&self.config)
    }

    /// Mode `announce`: starts answering for the service addresses, and announces them with gratuitous ARP and
    /// unsolicited neighbour advertisements.
    pub async fn hold(&mut self, probe: Probe, entitled: Entitled) -> Result<(), SteeringError> {
        if self.announce_responder.is_none() {
            self.announce_responder =
                Some(Responder::start(self.devices_in(Mode::Announce), probe, &entitled).await?);
        }
        Ok(())
    }

    /// Mode `shared-mac`: starts answering for the service addresses, as every node does.
    pub async fn share(&mut self, entitled: Entitled) -> Result<(), SteeringError> {
        if self.shared_responder.is_none() {
            let mut receptions = Vec::new();
            for device in self.devices_in(Mode::SharedMac) {
                receptions.extend(ReceptionMonitor::start(device)?);
            }
            self.receptions = receptions;
            self.shared_responder =
                Some(Responder::start(self.devices_in(Mode::SharedMac), Probe::Skip, &entitled).await?);
        }
        Ok(())
    }

    /// Mode `shared-mac`: stops answering, without sending anything.
    pub fn unshare(&mut self) {
        self.shared_responder = None;
        self.receptions.clear();
    }

    /// Takes the `shared-mac` filter, for the task that tracks segment ownership. Dropping it removes the kernel's
    /// table.
    pub fn take_filter(&mut self) -> Option<Filter> {
        self.filter.take()
    }

    fn devices_in(&self, mode: Mode) -> impl Iterator<Item = &Device> {
        self.devices.iter().filter(move |device| device.mode == mode)
    }

    /// Stops answering, without sending anything. The next holder announces itself.
    pub fn release(&mut self) {
        self.announce_responder = None;
    }

    /// Returns the responder statistics of mode `announce`, or `None` while the addresses are not held.
    pub fn announce_stats(&self) -> Option<ResponderStats> {
        self.announce_responder.as_ref().map(Responder::stats)
    }

    /// Returns the devices on which frames to a shared MAC do not arrive. Meaningful only while another node sends
    /// probes.
    pub fn reception_failures(&self) -> Vec<String> {
        self.receptions.iter().filter_map(ReceptionMonitor::failure).collect()
    }

    /// Describes the other hosts that answer for an address for which this node answers.
    pub fn address_conflicts(&self) -> Vec<String> {
        self.announce_responder.iter().chain(&self.shared_responder).flat_map(Responder::conflicts).collect()
    }

    /// Returns the responder statistics of mode `shared-mac`, or `None` before `share`.
    pub fn shared_stats(&self) -> Option<ResponderStats> {
        self.shared_responder.as_ref().map(Responder::stats)
    }

    /// Stops answering and removes the addresses.
    pub async fn down(mut self) {
        (self.announce_responder, self.shared_responder) = (None, None);
        self.receptions.clear();
        if let Some(installed) = self.installed.take() {
            installed.remove().await;
        }
    }
}

impl Drop for Steering {
    /// If `down` was not called, removes the addresses in a task. Closing the TUN removes them in any case.
    fn drop(&mut self) {
        if let (Some(installed), Ok(runtime)) = (self.installed.take(), runtime::Handle::try_current()) {
            runtime.spawn(async move { installed.remove().await });
        }
    }
}

/// The addresses installed in the kernel, with the netlink socket that removes them.
#[derive(Debug)]
struct Installed {
    netlink: Netlink,
    tun: u32,
    ips: Vec<IpAddr>,
}

impl Installed {
    async fn add_addresses(&self, mtu: u32) -> Result<(), NetlinkError> {
        self.netlink.set_up(self.tun, mtu).await?;
        for ip in &self.ips {
            self.netlink.add_host_address(self.tun, *ip).await?;
        }
        Ok(())
    }

    /// Removes the addresses, continuing after errors.
    async fn remove(&self) {
        for ip in &self.ips {
            log_cleanup_error(self.netlink.remove_host_address(self.tun, *ip).await);
        }
    }
}

/// Logs an error during clean-up, when no caller can handle it.
fn log_cleanup_error(result: Result<(), NetlinkError>) {
    if let Err(error) = result {
        tracing::warn!(%error, "steering clean-up is incomplete");
    }
}
