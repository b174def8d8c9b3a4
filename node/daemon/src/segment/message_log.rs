//! Logs one line for each IKE message at debug level. Any host can send messages, so the lines are rate-limited.

use parking_lot::Mutex;

use ipsec::datagram::Datagram;
use ipsec::ike::Outline;
use ipsec::record::Side;
use node_datapath::WorkerCommand;
use node_io::clock::{Clock, SystemClock};
use raft::Cluster;
use tracing::Level;

const LINES_PER_SECOND: u64 = 500;

static LIMITER: Mutex<Limiter> = Mutex::new(Limiter { second: 0, messages: 0 });

/// Counts the messages of the current second.
struct Limiter {
    second: u64,
    messages: u64,
}

pub(super) fn received(cluster: &Cluster, datagram: &Datagram) {
    log(cluster, datagram, Side::Peer);
}

/// Logs the messages that `commands` send.
pub(super) fn sent(cluster: &Cluster, commands: &[WorkerCommand]) {
    for command in commands {
        if let WorkerCommand::Send(datagrams) = command {
            datagrams.iter().for_each(|datagram| log(cluster, datagram, Side::Us));
        }
    }
}

fn log(cluster: &Cluster, datagram: &Datagram, sender: Side) {
    if !tracing::enabled!(target: "pontoon::ike", Level::DEBUG) {
        return;
    }
    let Some(outline) = Outline::of(&datagram.octets, sender) else { return };
    let rank = LIMITER.lock().count(SystemClock.now().0 / 1_000);
    if rank <= LINES_PER_SECOND {
        let peer_id = cluster.state().record(outline.local_spi()).map(|record| record.peer_id.to_string());
        let (peer, bytes) = (datagram.peer, datagram.octets.len());
        tracing::debug!(target: "pontoon::ike", %peer, peer_id = peer_id.as_deref(), bytes, "{outline}");
    } else if rank == LINES_PER_SECOND + 1 {
        tracing::debug!(target: "pontoon::ike", "not logging further IKE messages of this second");
    }
}

impl Limiter {
    /// Counts a message, and returns the number of messages in this second.
    fn count(&mut self, second: u64) -> u64 {
        if second > self.second {
            *self = Limiter { second, messages: 0 };
        }
        self.messages += 1;
        self.messages
    }
}
