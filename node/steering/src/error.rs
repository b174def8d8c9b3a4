//! Steering errors and their suggested fixes.

use std::io;
use std::net::IpAddr;

use node_io::netlink::NetlinkError;

use super::neighbour::mac_text;
use super::{ServiceAddress, SysctlAdvice};

#[derive(Debug, thiserror::Error)]
pub enum SteeringError {
    /// A configured device does not exist.
    #[error("there is no device {device} ({setting})")]
    NoDevice { device: String, setting: &'static str },
    /// A configured device is administratively down.
    #[error("the device {device} is down")]
    DeviceDown { device: String },
    /// A configured device is up but has no carrier.
    #[error("{device} has no carrier")]
    NoCarrier { device: String },
    /// The device has no MAC address, so ARP and ND do not apply to it.
    #[error("{device} is not an Ethernet device: neighbours cannot resolve the service address on it")]
    NotEthernet { device: String, section: &'static str },
    /// The node has no address on the device in the subnet of the service address.
    #[error("this node has no address on {device} in the subnet of {}/{}", .service.ip, .service.prefix)]
    NoOwnAddress { device: String, service: ServiceAddress },
    /// A service address is an address of the host, whose kernel would answer for it in place of pontoon.
    #[error("the service address {ip} is already installed on {device} of this node")]
    AddressInstalled { ip: IpAddr, device: String, section: &'static str },
    /// In mode `own`, no device has the configured address.
    #[error("{ip} is not an address of this host, which steering = \"own\" needs")]
    NotHostAddress { ip: IpAddr },
    /// Another host on the link has the service address.
    #[error("the service address {ip} is in use on {device} by {}", mac_text(*by))]
    AddressTaken { ip: IpAddr, device: String, by: [u8; 6] },
    /// The kernel would not forward packets between the clients and the protected network.
    #[error("{0}")]
    NotForwarding(SysctlAdvice),
    /// A capability is missing.
    #[error("not permitted to {doing}: {capability} is missing: {source}")]
    NotPermitted { doing: String, capability: &'static str, source: io::Error },
    /// The kernel rejected a netlink request.
    #[error(transparent)]
    Netlink(NetlinkError),
    /// The nftables filter that `shared-mac` needs cannot be installed.
    #[error("cannot create the packet filter for shared-mac: {0}")]
    Filter(#[source] io::Error),
    /// A setting of the host makes `shared-mac` fail.
    #[error("{0}")]
    Setting(SysctlAdvice),
    /// A packet socket operation failed.
    #[error("cannot {doing}: {source}")]
    Packet { doing: String, source: io::Error },
}

impl SteeringError {
    /// Returns the suggested fix: a command or a setting.
    pub fn fix(&self) -> Option<String> {
        match self {
            SteeringError::NoDevice { setting, .. } => Some(format!("correct {setting} in node.toml")),
            SteeringError::DeviceDown { device } => Some(format!("ip link set {device} up")),
            SteeringError::NotEthernet { section, .. } => {
                Some(format!("set {section}.steering = \"external\""))
            }
            SteeringError::NoOwnAddress { device, service } => {
                Some(format!("ip address add <node address>/{} dev {device}", service.prefix))
            }
            SteeringError::AddressInstalled { section, .. } => Some(format!(
                "to serve on the host's own address, set {section}.steering = \"external\"; otherwise set \
                 {section}.address to an unused address"
            )),
            SteeringError::NotHostAddress { .. } => {
                Some("set outside.address to the host's address, and outside.public to that of a NAT".into())
            }
            SteeringError::AddressTaken { .. } => {
                Some("choose a service address in node.toml that no other host uses".into())
            }
            SteeringError::NotForwarding(advice) | SteeringError::Setting(advice) => Some(advice.fix.clone()),
            SteeringError::Filter(_) => Some(
                "run `pontoon doctor`, which names the kernel modules, or set steering = \"announce\"".into(),
            ),
            SteeringError::NotPermitted { capability, .. } => {
                Some(format!("run as root, or with AmbientCapabilities={capability}"))
            }
            SteeringError::NoCarrier { .. } | SteeringError::Netlink(_) | SteeringError::Packet { .. } => {
                None
            }
        }
    }

    /// Classifies an error of the packet filter.
    pub(super) fn filter(source: io::Error) -> SteeringError {
        match source.kind() {
            io::ErrorKind::PermissionDenied => SteeringError::NotPermitted {
                doing: "create a packet filter".into(),
                capability: "CAP_NET_ADMIN",
                source,
            },
            _ => SteeringError::Filter(source),
        }
    }

    /// Classifies an error of a packet socket.
    pub(super) fn packet(doing: String, source: io::Error) -> SteeringError {
        match source.kind() {
            io::ErrorKind::PermissionDenied => {
                SteeringError::NotPermitted { doing, capability: "CAP_NET_RAW", source }
            }
            _ => SteeringError::Packet { doing, source },
        }
    }
}

impl From<NetlinkError> for SteeringError {
    fn from(error: NetlinkError) -> SteeringError {
        // EACCES is not about capabilities: IPv6 is disabled on the device.
        match error.source.raw_os_error() {
            Some(libc::EPERM) => SteeringError::NotPermitted {
                doing: error.operation,
                capability: "CAP_NET_ADMIN",
                source: error.source,
            },
            _ => SteeringError::Netlink(error),
        }
    }
}
