//! Opens the kernel resources of a node, derives each subsystem's options from `node.toml`, and explains start-up failures.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ipsec::spec::{PORT_IKE, PORT_NAT_T};
use raft::Options;
use raft::transport::TlsLinks;

use super::restore;
use crate::cluster::mesh;
use crate::config::{self, NodeConfig};
use crate::datapath::{self, Carries, Handle, Port, Reports, SeenByAll, Worker};
use crate::error::{Fault, StartError};
use crate::io::{EspSocket, OpenError, TunDevice, TunOptions, UdpSocket};
use crate::runtime::RaftRuntime;
use crate::steering;

/// How long what a killed process has left in the kernel may be in our way, and how often it is looked at.
const PREDECESSOR_GONE_WITHIN: Duration = Duration::from_secs(2);

const LOOK_AGAIN: Duration = Duration::from_millis(2);

/// The packet side, once the process before this one is wholly gone. The kernel takes its device and sockets away
/// only some milliseconds after a `kill -9` has returned, and a supervisor starts us faster than that.
pub(super) async fn packet_side(config: &NodeConfig) -> Result<(Handle, Reports), StartError> {
    let deadline = tokio::time::Instant::now() + PREDECESSOR_GONE_WITHIN;
    loop {
        match open_packet_side(config) {
            Err(error) if error.is_in_use() && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
            opened => return opened,
        }
    }
}

/// The TUN and the sockets of all service addresses, and the worker that owns them.
fn open_packet_side(config: &NodeConfig) -> Result<(Handle, Reports), StartError> {
    let mtu = steering::MTU_DEFAULT as u16;
    let tun = TunDevice::open(&TunOptions::new(&config.tun, mtu))
        .map_err(|OpenError { source, .. }| StartError::tun(&config.tun, source))?;
    let mut ports = Vec::new();
    for address in &config.outside.addresses {
        for (port, carries) in [(PORT_IKE, Carries::Ike), (PORT_NAT_T, Carries::NatT)] {
            let local = SocketAddr::new(address.ip, port);
            let socket = UdpSocket::open(local)
                .map_err(|OpenError { source, .. }| StartError::bind(local, "udp", source))?;
            ports.push(Port::new(local, carries, Box::new(socket)));
        }
        let local = SocketAddr::new(address.ip, 0);
        let socket = EspSocket::open(address.ip).map_err(|OpenError { source, .. }| match source.kind() {
            std::io::ErrorKind::PermissionDenied => StartError::NoCapability {
                capability: "CAP_NET_RAW",
                what_for: "receiving IP protocol 50 (ESP)".into(),
            },
            _ => StartError::bind(local, "esp", source),
        })?;
        ports.push(Port::new(local, Carries::Esp, Box::new(socket)));
    }
    let failed = |source| StartError::Io { doing: "cannot start the packet worker".into(), source };
    let is_shared = |link: &config::Link| link.steering == config::Steering::SharedMac;
    let seen_by_all = SeenByAll { outside: is_shared(&config.outside), inside: is_shared(&config.inside) };
    let (handle, reports, _threads) =
        datapath::start(vec![Worker { ports, inside: Box::new(tun), seen_by_all }]).map_err(failed)?;
    Ok((handle, reports))
}

/// The links to the other nodes, listening where these expect this one, and the port for datagrams.
pub(super) async fn listen(
    config: &NodeConfig,
    raft: &RaftRuntime,
) -> Result<(TlsLinks, mesh::Port), StartError> {
    let deadline = tokio::time::Instant::now() + PREDECESSOR_GONE_WITHIN;
    loop {
        let (address, timing) = (config.advertise, config.timing.raft);
        let bound = async {
            let links = raft.run(async move { TlsLinks::bind(address, &timing).await }).await;
            let links = links.map_err(|source| StartError::bind(address, "tcp", source))?;
            Ok::<_, StartError>((links, open_port(config)?))
        };
        match bound.await {
            Err(error) if error.is_in_use() && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
            bound => return bound,
        }
    }
}

pub(super) fn open_port(config: &NodeConfig) -> Result<mesh::Port, StartError> {
    let advertise = config.advertise;
    mesh::Port::open(advertise).map_err(|OpenError { source, .. }| StartError::bind(advertise, "udp", source))
}

pub(super) fn options(config: &NodeConfig, links: &TlsLinks) -> Options {
    Options {
        data_dir: config.data_dir.clone(),
        storage_key_file: config.storage_key.clone(),
        mark_dir: Some(restore::mark_dir(config)),
        engine: config.engine,
        timing: config.timing.raft,
        links: Arc::new(links.clone()),
    }
}

pub(crate) fn steering_config(config: &NodeConfig) -> steering::Config {
    let side = |link: &crate::config::Link| steering::Side {
        device: link.device.clone(),
        addresses: link
            .addresses
            .iter()
            .map(|address| steering::ServiceAddress { ip: address.ip, prefix: address.prefix })
            .collect(),
        mode: match link.steering {
            config::Steering::Announce => steering::Mode::Announce,
            config::Steering::SharedMac => steering::Mode::SharedMac,
            config::Steering::External => steering::Mode::External,
        },
    };
    steering::Config {
        tun: config.tun.clone(),
        mtu: steering::MTU_DEFAULT,
        between: Some(config.advertise.ip()),
        outside: side(&config.outside),
        inside: side(&config.inside),
    }
}

pub(super) fn steering_fault(error: steering::SteeringError) -> Fault {
    let fault = Fault::failed(error.to_string());
    match error.fix() {
        Some(fix) => fault.attempt(fix),
        None => fault,
    }
}

pub(crate) fn open_fault(config: &NodeConfig, error: raft::OpenError) -> Fault {
    use raft::store::StoreError;
    let path = config.data_dir.clone();
    match error {
        raft::OpenError::Store(StoreError::Io { source, .. }) if fills_the_disk(&source) => {
            StartError::DiskFull { path }.fault()
        }
        raft::OpenError::Store(StoreError::InUse { .. }) => StartError::DataDirInUse { path }.fault(),
        raft::OpenError::Store(StoreError::Damaged { what, .. } | StoreError::Quarantined { what, .. }) => {
            StartError::DataDirDamaged { path, detail: what }.fault()
        }
        raft::OpenError::Store(error) => {
            let fix = error.remedy();
            Fault::failed(format!("the data directory {} cannot be used", path.display()))
                .why(error)
                .attempt(fix)
        }
        other => Fault::failed("the cluster state cannot be opened").why(other),
    }
}

pub(super) fn fatal_fault(config: &NodeConfig, fatal: raft::Fatal) -> Fault {
    use raft::store::StoreError;
    match fatal {
        raft::Fatal::Store(StoreError::Io { source, .. }) if fills_the_disk(&source) => {
            StartError::DiskFull { path: config.data_dir.clone() }.fault()
        }
        raft::Fatal::Store(error @ StoreError::Outgrown { .. }) => {
            Fault::failed("this node has stopped").attempt(error.remedy()).why(error)
        }
        other => StartError::Log { detail: other.to_string() }.fault(),
    }
}

fn fills_the_disk(error: &std::io::Error) -> bool {
    use std::io::ErrorKind;
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge)
}
