//! One pass of the host reconciler: compares the kernel's state with the configuration, repairs what belongs to pontoon,
//! and reports the rest.
//!
//! ```text
//!   sysctls of new devices ─> TUN: up, MTU, service addresses ─> outside, inside ─> guard, routes ─> sysctls
//! ```
//!
//! Devices are looked up by name in every pass, so a device that was created again is found under its new index.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use node_io::netlink::{Address, Netlink, Route};
use tokio::sync::watch;

use super::sysctl::{self, Sysctl};
use super::{Config, Device, MTU_MIN, RouteManager, SteeringError, check};

/// The problems that a pass could not repair.
#[derive(Debug, Default)]
pub struct ReconcileReport {
    /// Why the TUN device is unusable.
    pub tun: Option<SteeringError>,
    /// The MTU of the TUN device in bytes, if that exists.
    pub tun_mtu: Option<u32>,
    /// Other reasons why the node cannot forward.
    pub faults: Vec<SteeringError>,
    /// Why the nftables guard is not in place.
    pub guard: Option<io::Error>,
    /// Routes of other programs that divert traffic from a tunnel.
    pub conflicts: Vec<Route>,
    /// Routes that take packets of a default route into a tunnel to a router on the outside.
    pub leaks: Vec<Route>,
}

impl ReconcileReport {
    pub fn errors(&self) -> impl Iterator<Item = &SteeringError> {
        self.tun.iter().chain(&self.faults)
    }
}

/// The host reconciler. Keeps just enough state from the previous pass to recognize a new device.
#[derive(Debug)]
pub struct Reconciler {
    netlink: Netlink,
    config: Config,
    observed: watch::Sender<Vec<Device>>,
    /// The index of the TUN and the MTU computed for it.
    tun: Option<(u32, u32)>,
    /// By device name: its index, and the keys of the sysctls that were suitable.
    settings: BTreeMap<String, (u32, BTreeSet<String>)>,
}

impl Reconciler {
    pub(super) fn new(netlink: Netlink, config: Config, observed: watch::Sender<Vec<Device>>) -> Reconciler {
        Reconciler { netlink, config, observed, tun: None, settings: BTreeMap::new() }
    }

    /// Runs one pass. A step that fails does not stop the others.
    pub async fn reconcile(&mut self, routes: &mut RouteManager) -> ReconcileReport {
        let mut report = ReconcileReport::default();
        // After a boot, all routes are missing.
        let is_first = self.tun.is_none();
        let required = sysctl::required(&self.config, routes.forwarded());
        for device in
            [&self.config.tun, &self.config.outside.device, &self.config.inside.device].map(String::clone)
        {
            report.faults.extend(self.carry_over_sysctls(device, &required).await.err());
        }
        if let Err(error) = self.devices(&mut report).await {
            report.faults.push(error);
        }
        match routes.repair().await {
            Ok(outcome) => {
                if outcome.added > 0 && !is_first {
                    tracing::warn!(routes = outcome.added, "routes were missing; restored them");
                }
                report.faults.extend(outcome.errors.into_iter().map(SteeringError::from));
                report.guard = outcome.guard;
                report.conflicts = outcome.conflicts;
                report.leaks = outcome.leaks;
            }
            Err(error) => report.faults.push(error.into()),
        }
        report.faults.extend(required.iter().filter_map(Sysctl::error));
        report
    }

    /// A device that is created again starts with the kernel's defaults. Restores the required settings that were suitable
    /// on its predecessor. A change to an existing device is the administrator's decision, and is only reported.
    async fn carry_over_sysctls(&mut self, device: String, required: &[Sysctl]) -> Result<(), SteeringError> {
        let own = || required.iter().filter(|setting| setting.device == device);
        let is_suitable = |setting: &&Sysctl| setting.advice(&sysctl::read).is_none();
        // Read before the lookup: if the index is then unchanged, the values are those of the same device.
        let mut suitable: BTreeSet<String> = own().filter(is_suitable).map(Sysctl::key).collect();
        let Some(link) = self.netlink.link(&device).await? else { return Ok(()) };
        if let Some((_, before)) = self.settings.get(&device).filter(|(index, _)| *index != link.index) {
            for setting in own().filter(|setting| before.contains(&setting.key()) && !is_suitable(setting)) {
                match setting.restore() {
                    Ok(()) => tracing::warn!(key = setting.key(), "restored a sysctl on a new device"),
                    Err(error) => {
                        tracing::warn!(key = setting.key(), %error, "cannot restore a sysctl on a new device")
                    }
                }
            }
            suitable = own().filter(is_suitable).map(Sysctl::key).collect();
        }
        self.settings.insert(device, (link.index, suitable));
        Ok(())
    }

    /// Repairs the TUN, checks both sides, and publishes their devices to `Steering`.
    async fn devices(&mut self, report: &mut ReconcileReport) -> Result<(), SteeringError> {
        let addresses = self.netlink.addresses().await?;
        let tun = self.repair_tun(&addresses, report).await.map_err(|error| report.tun = Some(error)).ok();
        let devices = check::devices(&self.netlink, &self.config, &addresses, tun, &mut report.faults).await;
        let no_carrier: BTreeSet<&String> =
            devices.iter().filter(|device| !device.link.carrier).map(|device| &device.link.name).collect();
        report
            .faults
            .extend(no_carrier.into_iter().map(|name| SteeringError::NoCarrier { device: name.clone() }));
        self.observed.send_replace(devices);
        Ok(())
    }

    /// Brings the TUN up with its MTU and the service addresses, and returns its index.
    async fn repair_tun(
        &mut self,
        addresses: &[Address],
        report: &mut ReconcileReport,
    ) -> Result<u32, SteeringError> {
        let tun = check::device(&self.netlink, &self.config.tun, "inside.tun").await?;
        let limit = check::tun_mtu(&self.netlink, &self.config, addresses, tun.index).await?;
        // An administrator may lower the MTU, as long as IPv6 still works.
        let keep =
            self.tun.is_none_or(|known| known == (tun.index, limit)) && (MTU_MIN..=limit).contains(&tun.mtu);
        let mtu = if keep { tun.mtu } else { limit };
        if !tun.up || tun.mtu != mtu {
            self.netlink.set_up(tun.index, mtu).await?;
            tracing::warn!(device = tun.name, was_up = tun.up, mtu, "reconfigured the TUN device");
        }
        (self.tun, report.tun_mtu) = (Some((tun.index, limit)), Some(mtu));
        let mut result = Ok(tun.index);
        for ip in self.config.service_addresses() {
            if !addresses.iter().any(|found| (found.link, found.ip) == (tun.index, ip)) {
                match self.netlink.add_host_address(tun.index, ip).await {
                    Ok(()) => tracing::warn!(%ip, "service address was missing; restored it"),
                    Err(error) => result = Err(error.into()),
                }
            }
        }
        result
    }
}
