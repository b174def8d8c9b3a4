//! Selects the devices on which the kernel forwards.
//!
//! These are the devices in the modes `announce` and `external`. Whether the nodes share a link there is left to the probes.

use std::net::IpAddr;
use std::ops::{Index, IndexMut};

use tokio::sync::watch;

use super::Mac;
use crate::{Config, Device, Mode, Side};

/// The side on which a packet arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ingress {
    Outside = 0,
    Inside = 1,
}

impl Ingress {
    pub const ALL: [Ingress; 2] = [Ingress::Outside, Ingress::Inside];

    /// Returns the metric label, which is also the name of the side's chain and counter.
    pub fn name(self) -> &'static str {
        match self {
            Ingress::Outside => "outside",
            Ingress::Inside => "inside",
        }
    }
}

/// One value for each side, in the order of `Ingress::ALL`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PerSide<T>(pub [T; 2]);

impl<T> PerSide<Option<T>> {
    /// Iterates over the sides that have a value.
    pub fn iter(&self) -> impl Iterator<Item = (Ingress, &T)> {
        Ingress::ALL.into_iter().filter_map(|side| Some((side, self[side].as_ref()?)))
    }
}

impl<T> Index<Ingress> for PerSide<T> {
    type Output = T;

    fn index(&self, side: Ingress) -> &T {
        &self.0[side as usize]
    }
}

impl<T> IndexMut<Ingress> for PerSide<T> {
    fn index_mut(&mut self, side: Ingress) -> &mut T {
        &mut self.0[side as usize]
    }
}

/// The Ethernet device of one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub name: String,
    pub mode: Mode,
    pub index: u32,
    pub mac: Mac,
    pub mtu: u32,
    /// The service addresses of the side.
    pub addresses: Vec<IpAddr>,
}

/// The ports among the devices that the reconciler has last found.
#[derive(Debug)]
pub struct PortWatch {
    config: Config,
    devices: watch::Receiver<Vec<Device>>,
}

impl PortWatch {
    pub(crate) fn new(config: Config, devices: watch::Receiver<Vec<Device>>) -> PortWatch {
        PortWatch { config, devices }
    }

    /// Returns the ports. A side has none while its device is missing or down.
    pub fn get(&self) -> PerSide<Option<Port>> {
        let devices = self.devices.borrow();
        let port = |side: &Side| {
            let mode = Some(side.mode).filter(|mode| !is_direct(*mode))?;
            let link = &devices.iter().find(|device| device.link.name == side.device)?.link;
            let addresses = side.addresses.iter().map(|address| address.ip).collect();
            Some(Port {
                name: link.name.clone(),
                mode,
                index: link.index,
                mac: link.mac?,
                mtu: link.mtu,
                addresses,
            })
        };
        PerSide([&self.config.outside, &self.config.inside].map(port))
    }

    /// Returns whether each packet on `side` reaches its owner without the help of another node.
    pub fn is_direct(&self, side: Ingress) -> bool {
        is_direct(PerSide([self.config.outside.mode, self.config.inside.mode])[side])
    }

    /// Waits for the reconciler's next pass.
    pub async fn changed(&mut self) {
        if self.devices.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

fn is_direct(mode: Mode) -> bool {
    matches!(mode, Mode::SharedMac | Mode::Own)
}
