//! Opens the kernel resources of a node, derives each subsystem's options from `node.toml`, and explains start-up failures.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipsec::spec::{PORT_IKE, PORT_NAT_T};
use node_api::error::{StartError, UserError};
use node_config::{self as config, Interfaces, NodeConfig};
use node_datapath::{self as datapath, DatapathHandle, Port, PortKind, Reports, SharedMacSides, Worker};
use node_io::netlink::Netlink;
use node_io::{OpenError, Outside, Steering, TunDevice, TunOptions, UdpSocket, open_esp};
use node_steering as steering;
use raft::transport::TlsLinks;

use crate::cluster::mesh;
use crate::runtime::RaftRuntime;

/// Time to wait for the kernel to release a killed predecessor's device and sockets, retrying at `POLL_INTERVAL`.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The disk space that the log allocates ahead. The liveness checks of 1,000 idle tunnels use up to half of it in an hour.
const LOG_RESERVE_MIB: u16 = 256;
const LOG_RESERVE_VARIABLE: &str = "PONTOON_LOG_RESERVE_MIB";

/// Returns the size of the log's reserve in bytes.
pub(super) fn log_reserve_len() -> Result<u64, UserError> {
    let given = std::env::var_os(LOG_RESERVE_VARIABLE);
    let mib = given.map_or(Some(LOG_RESERVE_MIB), |text| text.to_str()?.parse().ok());
    let invalid =
        || UserError::usage(format!("{LOG_RESERVE_VARIABLE} must be a number from 0 to {}", u16::MAX));
    Ok(u64::from(mib.ok_or_else(invalid)?) << 20)
}

/// Starts the datapath, retrying while the previous process's resources are in use. The kernel releases its TUN device
/// and sockets a few milliseconds after `kill -9` returns, and a supervisor may restart the daemon sooner.
pub(super) async fn start_datapath(config: &NodeConfig) -> Result<(DatapathHandle, Reports), StartError> {
    retry_while_in_use(async || open_datapath(config).await).await
}

async fn retry_while_in_use<T>(open: impl AsyncFn() -> Result<T, StartError>) -> Result<T, StartError> {
    let deadline = tokio::time::Instant::now() + PREDECESSOR_TIMEOUT;
    loop {
        match open().await {
            Err(error) if error.is_in_use() && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            opened => return opened,
        }
    }
}

/// Opens a TUN queue and the sockets of all service addresses for each worker, and starts the workers. A witness has no
/// workers.
async fn open_datapath(config: &NodeConfig) -> Result<(DatapathHandle, Reports), StartError> {
    let Some(Interfaces { outside, inside, tun }) = &config.interfaces else {
        return start_workers(Vec::new());
    };
    let is_shared = |link: &config::Link| link.steering == config::Steering::SharedMac;
    let shared_mac = SharedMacSides { outside: is_shared(outside), inside: is_shared(inside) };
    let options = TunOptions::new(tun, steering::MTU_DEFAULT as u16);
    let queues = TunDevice::open_queues(&options, config.workers)
        .map_err(|OpenError { source, .. }| StartError::tun(tun, source))?;
    let mut workers: Vec<Worker> = queues
        .into_iter()
        .map(|queue| Worker { ports: Vec::new(), inside: Box::new(queue), shared_mac })
        .collect();
    for (address, dialled) in outside.addresses.iter().zip(config.dialled_addresses()) {
        for (port, carries) in [(PORT_IKE, PortKind::Ike), (PORT_NAT_T, PortKind::NatT)] {
            let local = SocketAddr::new(address.ip, port);
            let steering = Steering::by_segment(local.is_ipv6(), carries == PortKind::NatT, config.workers);
            let sockets = UdpSocket::open_group(local, config.workers, &steering)
                .map_err(|OpenError { source, .. }| StartError::bind(local, "udp", source))?;
            for (worker, socket) in workers.iter_mut().zip(sockets) {
                worker
                    .ports
                    .push(Port::new((dialled, port).into(), carries, Box::new(socket)).bound_to(address.ip));
            }
        }
        let local = SocketAddr::new(address.ip, 0);
        for worker in &mut workers {
            let socket = bind_esp(address.ip, tun).await.map_err(|source| match source.kind() {
                io::ErrorKind::PermissionDenied => StartError::NoCapability {
                    capability: "CAP_NET_RAW",
                    what_for: "receiving IP protocol 50 (ESP)".into(),
                },
                _ => StartError::bind(local, "esp", source),
            })?;
            worker
                .ports
                .push(Port::new((dialled, 0).into(), PortKind::Esp, Box::new(socket)).bound_to(address.ip));
        }
    }
    start_workers(workers)
}

/// Opens a socket for protocol 50. Before Linux 5.17, a raw IPv4 socket ignores IP_FREEBIND, so the TUN gets the address
/// for the time of the call. Steering installs it for good after it has checked the host.
async fn bind_esp(ip: IpAddr, tun: &str) -> io::Result<impl Outside + use<>> {
    let open = || open_esp(ip).map_err(|error| error.source);
    match open() {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            let netlink = Netlink::open().map_err(io::Error::other)?;
            let tun = netlink.link(tun).await.map_err(io::Error::other)?.ok_or(error)?.index;
            netlink.add_host_address(tun, ip).await.map_err(io::Error::other)?;
            let socket = open();
            netlink.remove_host_address(tun, ip).await.map_err(io::Error::other)?;
            socket
        }
        opened => opened,
    }
}

fn start_workers(workers: Vec<Worker>) -> Result<(DatapathHandle, Reports), StartError> {
    let failed = |source| StartError::Io { operation: "cannot start the packet workers".into(), source };
    let (handle, reports, _threads) = datapath::start(workers).map_err(failed)?;
    Ok((handle, reports))
}

/// Binds the TLS listener and the mesh sockets on each `advertise` address.
pub(super) async fn listen(
    config: &NodeConfig,
    raft: &RaftRuntime,
) -> Result<(TlsLinks, mesh::MeshPort), StartError> {
    let bind = async || {
        let (advertise, timing) = (config.advertise.clone(), config.timing.raft);
        let links = async move { TlsLinks::bind_all(advertise.first(), advertise.further(), &timing).await };
        raft.run(links).await.map_err(|(address, source)| StartError::bind(address, "tcp", source))
    };
    // Each has its own retry, because a listener stays bound when its links are dropped.
    let links = retry_while_in_use(bind).await?;
    links.announce();
    Ok((links, retry_while_in_use(async || open_port(config)).await?))
}

pub(super) fn open_port(config: &NodeConfig) -> Result<mesh::MeshPort, StartError> {
    let failed = |address| move |OpenError { source, .. }| StartError::bind(address, "udp", source);
    let first = config.advertise.first();
    let mut port = mesh::MeshPort::open(first, config.workers).map_err(failed(first))?;
    for &address in config.advertise.further() {
        port.add(address, config.workers).map_err(failed(address))?;
    }
    Ok(port)
}

/// Returns `None` for a witness.
pub fn steering_config(config: &NodeConfig) -> Option<steering::Config> {
    let Interfaces { outside, inside, tun } = config.interfaces.as_ref()?;
    let side = |link: &node_config::Link| steering::Side {
        device: link.device.clone(),
        addresses: link.addresses.clone(),
        mode: link.steering,
        has_hook: link.hook.is_some(),
    };
    Some(steering::Config {
        tun: tun.clone(),
        mtu: steering::MTU_DEFAULT,
        cluster_addresses: config.advertise.all().iter().map(SocketAddr::ip).collect(),
        outside: side(outside),
        inside: side(inside),
    })
}

pub(super) fn steering_error(error: steering::SteeringError) -> UserError {
    let fault = UserError::failed(error.to_string());
    match error.fix() {
        Some(fix) => fault.hint(fix),
        None => fault,
    }
}

pub(crate) fn open_error(config: &NodeConfig, error: raft::OpenError) -> UserError {
    use raft::store::StoreError;
    let path = config.data_dir.clone();
    match error {
        raft::OpenError::Store(StoreError::Io { source, .. }) if is_disk_full(&source) => {
            StartError::DiskFull { path }.user_error()
        }
        raft::OpenError::Store(StoreError::InUse { .. }) => StartError::DataDirInUse { path }.user_error(),
        raft::OpenError::Store(
            StoreError::Damaged { what, .. }
            | StoreError::Gap { what, .. }
            | StoreError::Quarantined { what, .. },
        ) => StartError::DataDirDamaged { path, detail: what }.user_error(),
        raft::OpenError::Store(error) => {
            let fix = error.remedy();
            UserError::failed(format!("the data directory {} cannot be used", path.display()))
                .why(error)
                .hint(fix)
        }
        other => UserError::failed("the cluster state cannot be opened").why(other),
    }
}

pub(super) fn fatal_error(config: &NodeConfig, fatal: raft::Fatal) -> UserError {
    use raft::store::StoreError;
    match fatal {
        raft::Fatal::Store(StoreError::Io { source, .. }) if is_disk_full(&source) => {
            StartError::DiskFull { path: config.data_dir.clone() }.user_error()
        }
        raft::Fatal::Store(error @ StoreError::SoftwareTooOld { .. }) => {
            UserError::failed("this node has stopped").hint(error.remedy()).why(error)
        }
        other => StartError::Log { detail: other.to_string() }.user_error(),
    }
}

fn is_disk_full(error: &std::io::Error) -> bool {
    use std::io::ErrorKind;
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge)
}
