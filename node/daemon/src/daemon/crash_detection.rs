//! Lets the other nodes detect a crash of this process before the suspect time has passed.
//!
//! A node knows that a process is gone when its connection to it closes and a new one is refused. After a crash, Linux
//! first frees the memory and then closes the descriptors, from the highest to the lowest. Some take long: about 20 ms
//! for a TUN device and 15 ms for each packet socket. Three measures keep that work from delaying the links.
//!
//! | measure | effect | code |
//! |---|---|---|
//! | A child process shares the memory. | The memory is freed last. | `start_helper`, `node_io::exit_helper` |
//! | The listener and its connections get the highest descriptors. | They close first. | `raft::transport::descriptor` |
//! | The TUN device and the forwarder open before the links. | They close after all sockets of the links. | `open_in_order` |
//!
//! Without a measure, takeovers are only slower. The scenario `smoke::crash_detection` checks all three on a running node.
//! A SIGKILL to both processes, as from the OOM killer, defeats the first measure.

use std::io;
use std::time::Duration;

use node_api::error::StartError;
use node_config::NodeConfig;
use node_datapath::{DatapathHandle, Reports};
use node_io::exit_helper::ExitHelper;
use node_steering::forward::Forwarder;
use raft::transport::TlsLinks;

use super::startup::{listen, start_datapath};
use crate::cluster::mesh::MeshPort;
use crate::runtime::RaftRuntime;

/// Starts the exit helper. Call this before any socket is opened, because the helper would keep it open.
pub(super) fn start_helper() -> Option<ExitHelper> {
    let warn = |error: &io::Error| {
        tracing::warn!(%error, "cannot start the exit helper; other nodes will detect a crash later");
    };
    ExitHelper::start().inspect_err(warn).ok()
}

/// The kernel resources whose order matters.
pub(super) struct Resources {
    pub worker: DatapathHandle,
    pub reports: Reports,
    /// `None` on a witness.
    pub forwarder: Option<io::Result<Forwarder>>,
    pub links: TlsLinks,
    pub port: MeshPort,
}

/// Opens what is slow to close, and then the links.
pub(super) async fn open_in_order(config: &NodeConfig, raft: &RaftRuntime) -> Result<Resources, StartError> {
    let (worker, reports) = start_datapath(config).await?;
    let lease = Duration::from_millis(config.timing.lease_ms);
    let forwarder = config.interfaces.as_ref().map(|interfaces| Forwarder::open(&interfaces.tun, lease));
    let (links, port) = listen(config, raft).await?;
    Ok(Resources { worker, reports, forwarder, links, port })
}
