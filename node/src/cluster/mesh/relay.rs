//! Carries relayed packets: seals them on the worker's thread, sends them through the mesh's socket, and at the
//! receiver queues them for the worker that serves their segment.

use std::io;
use std::net::SocketAddr;

use raft::state::NodeId;

use super::{Frame, HEADROOM, Kind, Mesh, PeerPath, TAILROOM};
use crate::datapath::relay::{RelayLink, Seal};
use crate::datapath::{DatapathHandle, WorkerCommand};

impl Mesh {
    /// Gives each worker a relay link, and passes received packet frames to the workers.
    pub async fn connect_workers(&self, workers: &DatapathHandle) -> io::Result<()> {
        if let Some(mut inlet) = workers.inlet() {
            self.set_sink(Kind::Packet, move |frames: &[Frame], arena: &mut [u8]| {
                frames.iter().for_each(|frame| inlet.push(&arena[frame.text.clone()]));
                inlet.flush();
            });
        }
        let links: io::Result<Vec<RelayLink>> = (0..workers.worker_count())
            .map(|_| {
                let seal = Box::new(RelaySealer { mesh: self.clone(), paths: Vec::new() });
                Ok(RelayLink { seal, outside: self.outside()? })
            })
            .collect();
        let mut links = links?.into_iter();
        workers
            .send_each(|_| links.next().map(WorkerCommand::Link).into_iter().collect())
            .await
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// One worker's sealer, which looks up each node's path once per batch.
struct RelaySealer {
    mesh: Mesh,
    paths: Vec<(NodeId, PeerPath)>,
}

impl Seal for RelaySealer {
    fn room(&self) -> (usize, usize) {
        (HEADROOM, TAILROOM)
    }

    fn seal(&mut self, to: NodeId, frame: &mut [u8]) -> Option<SocketAddr> {
        if !self.paths.iter().any(|(node, _)| *node == to) {
            self.paths.push((to, self.mesh.path_or_detour(to)?));
        }
        let (_, path) = self.paths.iter().find(|(node, _)| *node == to)?;
        // Other threads share the sequence numbers. Reserve one at a time, because unused ones would leave a gap.
        path.session.batch(1).seal(Kind::Packet, frame).ok()?;
        Some(path.address)
    }

    fn flushed(&mut self) {
        self.paths.clear();
    }
}
