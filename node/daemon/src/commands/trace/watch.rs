//! Sends one probe, and asks all gateways what they have seen of it. Its reply can return to any of them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ipsec::esp::DropReason;
use node_api::error::UserError;
use node_control::ControlResult;
use node_datapath::trace::{Awaited, Injection, Probe, Reply};
use node_datapath::{DatapathHandle, WorkerCommand};
use node_io::nftables::ruleset::device_name;
use node_io::sighting::PacketWatch;
use raft::blocking::run_blocking;
use tokio::sync::oneshot;

use super::plan::Plan;
use crate::cluster::method::{self, Sighting, WatchedProbe};
use crate::daemon::Daemon;

/// The time for which replies are consumed. The kernel reports a missing neighbour after 3 s.
const WATCH_TIME: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The most probes that a node awaits.
const WATCHES_MAX: usize = 256;

/// The probes that this node awaits, by their tokens.
#[derive(Clone)]
struct Watches {
    worker: DatapathHandle,
    by_token: Arc<parking_lot::Mutex<BTreeMap<u32, Arc<Watch>>>>,
}

struct Watch {
    awaited: Arc<Awaited>,
    /// For the probe and for its reply.
    sockets: [PacketWatch; 2],
}

#[derive(Debug)]
pub struct Seen {
    /// The node and the device through which the probe has left a kernel.
    pub departure: Option<(String, String)>,
    /// The same for the arrival of a reply. Of several nodes, this is the tunnel's owner, which the reply reaches last.
    pub arrival: Option<(String, String)>,
    pub reply: Option<Reply>,
    /// The gateways that have not watched, such as those of an older release.
    pub blind: Vec<String>,
    /// The largest packet that the tunnel carries.
    pub mtu: usize,
}

impl Daemon {
    /// Registers the handler that begins to await a probe, and reports on it.
    pub fn serve_traces(&self) {
        self.serve_chains();
        let watches = Watches { worker: self.worker.clone(), by_token: Arc::default() };
        self.serve_documents(method::TRACE, move |(source, destination, ports, token): WatchedProbe, _| {
            watches.clone().watch(Probe { source, destination, ports, token })
        });
    }

    /// An echo request is padded to `len` bytes. Fails inside if the packet path drops the probe.
    pub(super) async fn send_probe(
        &self,
        plan: &Plan,
        probe: Probe,
        len: usize,
        limit: Duration,
    ) -> ControlResult<Result<Seen, DropReason>> {
        let watched: WatchedProbe = (probe.source, probe.destination, probe.ports, probe.token);
        let poll = || self.fan_out_documents(self.all_gateways(), method::TRACE, move |_| watched);
        let unanswered = poll().await.1;
        if let Some(own) = unanswered.iter().find(|it| it.node == self.config.name) {
            return Err(UserError::failed("cannot await the reply; nothing was sent").why(&own.why));
        }
        let blind = unanswered.into_iter().map(|it| it.node).collect();
        let mtu = match self.inject(plan, probe, probe.request(len)).await? {
            Ok(mtu) => mtu,
            Err(reason) => return Ok(Err(reason)),
        };
        let (began, mut seen) =
            (Instant::now(), Seen { departure: None, arrival: None, reply: None, blind, mtu });
        while seen.reply.is_none() && began.elapsed() < limit {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut sightings = poll().await.0;
            sightings.sort_by_key(|(node, _)| *node != self.config.name);
            seen.arrival = None;
            for (node, (devices, reply)) in sightings {
                let [departure, arrival] = devices.map(|device| Some((node.clone(), device?)));
                seen.departure = seen.departure.or(departure);
                seen.arrival = seen.arrival.or(arrival);
                seen.reply = seen.reply.or(reply.and_then(|packet| probe.reply_in(&packet)));
            }
        }
        // The host may have a half-open connection although no reply has arrived.
        if let Some(reset) = probe.reset().filter(|_| matches!(seen.reply, None | Some(Reply::Answer))) {
            _ = self.inject(plan, probe, reset).await?;
        }
        Ok(Ok(seen))
    }

    async fn inject(
        &self,
        plan: &Plan,
        probe: Probe,
        packet: Vec<u8>,
    ) -> ControlResult<Result<usize, DropReason>> {
        let ((done, result), child) = (oneshot::channel(), plan.child.spi_in);
        let injection =
            Injection { child, packet, answer: plan.is_behind_peer.then(|| probe.answer()), done };
        let command = WorkerCommand::Inject(Box::new(injection));
        self.worker.send(child.segment(), vec![command]).await.map_err(|_| stopping())?;
        result.await.map_err(|_| stopping())
    }
}

impl Watches {
    async fn watch(self, probe: Probe) -> ControlResult<Sighting> {
        let known = self.by_token.lock().get(&probe.token).cloned();
        if let Some(watch) = known {
            // The reply is read first, so that its probe's departure is known too.
            let reply = watch.awaited.reply.get().cloned();
            return Ok((watch.sockets.each_ref().map(|it| it.device().and_then(device_name)), reply));
        }
        if self.by_token.lock().len() >= WATCHES_MAX {
            return Err(UserError::failed("too many traces are running"));
        }
        let failed = |error| UserError::failed(format!("cannot open a packet socket: {error}"));
        let sockets = [
            PacketWatch::departure(probe.source.is_ipv4(), probe.mark()).map_err(failed)?,
            PacketWatch::arrival(probe.destination, probe.successor()).map_err(failed)?,
        ];
        let awaited = Arc::new(Awaited { probe, reply: OnceLock::new() });
        let weak = Arc::downgrade(&awaited);
        self.by_token.lock().insert(probe.token, Arc::new(Watch { awaited, sockets }));
        let all = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(WATCH_TIME).await;
            let ended = all.by_token.lock().remove(&probe.token);
            _ = run_blocking(move || drop(ended)).await;
        });
        self.worker.broadcast(|| WorkerCommand::AwaitReply(weak.clone())).await.map_err(|_| stopping())?;
        Ok(Sighting::default())
    }
}

fn stopping() -> UserError {
    UserError::failed("the node is stopping")
}
