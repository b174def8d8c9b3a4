//! How packets reach this node: addresses, routes, and answers to "who has" (DESIGN, section 7).
//!
//! ```text
//!              up                     Ways::set                    hold
//!   addresses as /32 on the TUN   pool, remote -> TUN     answers ARP and ND on the devices,
//!   TUN up, MTU                   the same as blackhole   tells the link that it is here now
//!              down, crash            stays behind!                release
//!
//!   announce     one node answers with its own Ethernet address; the others have the address and are silent
//!   shared-mac   all answer with one group address, so all are shown all; `filter` keeps what is ours
//!   external     nobody answers: a router knows the nodes by their own addresses
//! ```
//!
//! What opens traffic hangs on the TUN and vanishes with the process. What closes it, the blackhole routes and the
//! nftables guard, stays (invariant I8): without them inner packets of clients would take the default route in clear.
//! The next start adopts both; `purge` removes them when the node leaves for good. While the node runs, `Reconciler`
//! repairs all of it. See docs/host.md.
//!
//! The service address is on the TUN and not on the device, so that a crashed node's kernel does not go on answering
//! for it. Answering is therefore our job. A sysctl that does not fit is reported with the command that
//! corrects it.

mod check;
mod error;
mod filter;
pub mod filter_handle;
mod guard;
mod neighbour;
mod ranges;
mod reception;
mod reconcile;
pub mod requirements;
mod responder;
mod routes;
mod sysctl;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster::mesh;
use crate::datapath::relay;
use crate::io::netlink::{Link, Netlink, NetlinkError};

pub use error::SteeringError;
pub use filter::Filter;
pub use reception::Deaf;
pub use reconcile::{Reconciler, Report};
pub use responder::Answers;
pub use routes::{METRIC_BLACKHOLE, METRIC_OPEN, Ways};
pub use sysctl::Advice;

use reception::Reception;
use responder::Answering;

/// What the TUN gets at most: room for the outer headers within 1,500 octets.
pub const MTU_DEFAULT: u32 = 1_400;

/// The least that IPv6 wants of a link (RFC 8200, 5); a TUN of ours never gets less.
const MTU_MIN: u32 = 1_280;

/// What travels between nodes around an inner packet (CL-39): the headers of IP and UDP, the seal, our own.
const RELAY_HEADERS_V4: u32 = 20 + 8 + (mesh::OVERHEAD + relay::frame::INNER_LEN) as u32;
const RELAY_HEADERS_V6: u32 = RELAY_HEADERS_V4 + 20;

/// What steering needs to know. The TUN exists already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub tun: String,
    /// Of the TUN, in octets, if the link between the nodes has room for it.
    pub mtu: u32,
    /// Our own address on that link.
    pub between: Option<IpAddr>,
    pub outside: Side,
    pub inside: Side,
}

impl Config {
    fn service_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.outside.addresses.iter().chain(&self.inside.addresses).map(|address| address.ip)
    }
}

/// A device and the service addresses that are reached through it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Side {
    pub device: String,
    pub addresses: Vec<ServiceAddress>,
    pub mode: Mode,
}

/// How neighbours find the service addresses of a side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// One node holds them, and passes on what is served elsewhere.
    Announce,
    /// All nodes answer with one Ethernet address, which is a group.
    SharedMac,
    /// Nobody asks: a router has the nodes as next hops.
    External,
}

/// A device with the service addresses of one mode.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Device {
    link: Link,
    mode: Mode,
    ips: Vec<IpAddr>,
    /// The node's own addresses in their subnets; in mode `external`, all that it has on the device.
    own: Vec<IpAddr>,
}

/// An address with the prefix of the link that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceAddress {
    pub ip: IpAddr,
    pub prefix: u8,
}

/// Whether to ask the link for another holder before answering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// When no other member of the cluster can hold the addresses: takes `PROBE_TIME`.
    Ask,
    /// At a takeover: the former holder may still answer, and time counts.
    Skip,
}

/// Whether this node still has the right to the addresses, asked at the moment of each frame: what waited in a socket
/// while the process was stopped must not be answered by a holder that is none any more.
pub type Entitled = Arc<dyn Fn() -> bool + Send + Sync>;

/// How long `Probe::Ask` listens for a stranger.
pub const PROBE_TIME: Duration = Duration::from_millis(400);

/// The node's addresses and routes, while it lives.
#[derive(Debug)]
pub struct Steering {
    /// `Some` until `down` or the drop takes it.
    installed: Option<Installed>,
    config: Config,
    /// Each once for a mode.
    devices: Vec<Device>,
    /// The devices as the reconciler last found them.
    observed: watch::Sender<Vec<Device>>,
    own_announcements: JoinSet<()>,
    answering: Option<Answering>,
    sharing: Option<Answering>,
    receptions: Vec<Reception>,
    /// Until it is asked for.
    filter: Option<Filter>,
}

impl Steering {
    /// Checks the host, takes the TUN up and installs the service addresses on it. Nothing is answered for them
    /// before `hold`. On an error no address is left. The routes are a matter of their own.
    pub async fn up(config: Config) -> Result<(Steering, Ways), SteeringError> {
        let netlink = Netlink::open()?;
        let tun = check::device(&netlink, &config.tun, "inside.tun").await?;
        let (addresses, mut faults) = (netlink.addresses().await?, Vec::new());
        let devices = check::devices(&netlink, &config, &addresses, Some(tun.index), &mut faults).await;
        if let Some(fault) = faults.into_iter().next() {
            return Err(fault);
        }
        sysctl::check(&config)?;
        let shared = devices.iter().filter(|device| device.mode == Mode::SharedMac);
        let shared: BTreeSet<&str> = shared.map(|device| device.link.name.as_str()).collect();
        let filter = match shared.is_empty() {
            true => None,
            false => Some(Filter::open(&shared).map_err(SteeringError::filter)?),
        };
        let ways = Ways::new(Netlink::open()?, config.clone());
        let mtu = check::tun_mtu(&netlink, &config, &addresses).await?;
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
            answering: None,
            sharing: None,
            receptions: Vec::new(),
            filter,
        };
        Ok((steering, ways))
    }

    /// A reconciler that passes the devices it finds on to `refresh`.
    pub fn reconciler(&self) -> Result<Reconciler, SteeringError> {
        Ok(Reconciler::new(Netlink::open()?, self.config.clone(), self.observed.clone()))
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
        let bound = self.answering.iter().chain(&self.sharing).all(Answering::is_bound);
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
        let (held, shared) = (self.answering.take().is_some(), self.sharing.take().is_some());
        self.receptions.clear();
        if held {
            self.hold(Probe::Skip, entitled.clone()).await?;
        }
        if shared {
            self.share(entitled).await?;
        }
        Ok(())
    }

    /// Settings of the host, as they are now, that work for one node but not for several, with what to do.
    pub fn advice(&self) -> Vec<Advice> {
        sysctl::advice(&self.config)
    }

    /// Mode `announce`: answers for the service addresses from now on, and tells the link so: gratuitous ARP,
    /// unsolicited neighbour advertisements.
    pub async fn hold(&mut self, probe: Probe, entitled: Entitled) -> Result<(), SteeringError> {
        if self.answering.is_none() {
            self.answering = Some(Answering::start(self.of(Mode::Announce), probe, &entitled).await?);
        }
        Ok(())
    }

    /// Mode `shared-mac`: answers for the service addresses from now on, as every node does.
    pub async fn share(&mut self, entitled: Entitled) -> Result<(), SteeringError> {
        if self.sharing.is_none() {
            let mut receptions = Vec::new();
            for device in self.of(Mode::SharedMac) {
                receptions.extend(Reception::start(device)?);
            }
            self.receptions = receptions;
            self.sharing = Some(Answering::start(self.of(Mode::SharedMac), Probe::Skip, &entitled).await?);
        }
        Ok(())
    }

    /// The filter of mode `shared-mac`, for whoever knows what is served here. It goes with its last owner.
    pub fn take_filter(&mut self) -> Option<Filter> {
        self.filter.take()
    }

    fn of(&self, mode: Mode) -> impl Iterator<Item = &Device> {
        self.devices.iter().filter(move |device| device.mode == mode)
    }

    /// Stops answering. Another node announces itself then; the link is told nothing by us.
    pub fn release(&mut self) {
        self.answering = None;
    }

    /// `None` while the addresses are not held.
    pub fn answers(&self) -> Option<Answers> {
        self.answering.as_ref().map(Answering::answers)
    }

    /// Where frames to a shared address do not arrive. Means something only while another node sends them.
    pub fn deaf(&self) -> Vec<Deaf> {
        self.receptions.iter().filter_map(Reception::deaf).collect()
    }

    /// The same of `share`.
    pub fn shared(&self) -> Option<Answers> {
        self.sharing.as_ref().map(Answering::answers)
    }

    /// Stops answering and removes the addresses.
    pub async fn down(mut self) {
        (self.answering, self.sharing) = (None, None);
        self.receptions.clear();
        if let Some(installed) = self.installed.take() {
            installed.remove().await;
        }
    }
}

impl Drop for Steering {
    /// Without `down`: in a runtime the same is done soon, and the end of the TUN does it in any case.
    fn drop(&mut self) {
        if let (Some(installed), Ok(runtime)) = (self.installed.take(), runtime::Handle::try_current()) {
            runtime.spawn(async move { installed.remove().await });
        }
    }
}

/// What the kernel was given, and how to take it back.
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

    /// Goes on after an error.
    async fn remove(&self) {
        for ip in &self.ips {
            told(self.netlink.remove_host_address(self.tun, *ip).await);
        }
    }
}

/// On the way out nobody can be given an error, but nothing is hidden.
fn told(result: Result<(), NetlinkError>) {
    if let Err(error) = result {
        tracing::warn!(%error, "steering is not cleaned up completely");
    }
}
