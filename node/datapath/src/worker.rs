//! A worker thread's event loop: executes commands, reads the sockets and the TUN device, sends reports, then waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ipsec::esp::{Arrival, DropReason, Event, Table};
use ipsec::types::{Millis, Segment};
use node_io::clock::Clock;
use node_io::{Coalescer, InnerBatch, Inside, KeptSegments, Poller, RecvBatch, VirtioNetHdr};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;

use super::admitted::Admitted;
use super::backlog::Backlog;
use super::counters::{Counters, LocalCounters};
use super::directory::Directory;
use super::early::EarlyPackets;
use super::handle::{SharedMacSides, Worker};
use super::held::{ForwardedLog, HeldPackets};
use super::inbound::Inbox;
use super::intake::Intake;
use super::message::{WorkerCommand, WorkerReport};
use super::moderation::{self, Moderation};
use super::outbound::Located;
use super::ports::PortKind;
use super::relay::inlet::{Frames, Inlet, Outlet};
use super::relay::{Relay, RelayDrop};
use super::replies::Replies;
use super::tap::Taps;
use super::trace::Traces;
use super::transit::Transit;
use super::traps::Traps;
use super::waiting::WaitQueues;
use super::worker_core::WorkerCore;
use crate::lease::{HOLD_MAX_MS, Input, Lease, LeaseSnapshot};

/// Maximum command batches per loop iteration, so that packets are not starved.
const COMMANDS_PER_ITERATION: usize = 64;

/// Maximum wait between iterations while packets are queued or events wait for room in the report queue.
const POLL_INTERVAL_MS: u32 = 10;

/// The interval at which a worker that holds its input checks the lease. Its sources stay readable, so it cannot poll them.
pub(super) const HOLD_INTERVAL_MS: u32 = 1;

/// After a pause or a lapse of this length, a segment's previous owner may have processed its copies of the queued packets.
const OLD_INPUT_MS: u64 = 20;

/// The longest time for which a packet waits: a pause that the longest lease covers, and then a lapse.
const INPUT_AGE_MAX_MS: u64 = 2 * HOLD_MAX_MS;

/// Maximum wait between iterations in mode `shared-mac`, where a pause must not be mistaken for an idle time.
const SHARED_IDLE_MS: u32 = 100;

/// Minimum interval between audit events, so that a flood of bad packets yields one event and a count.
const AUDIT_INTERVAL_MS: u64 = 100;

/// Minimum interval between reports of unknown SPIs.
const UNKNOWN_SPIS_INTERVAL_MS: u64 = 100;

/// Maximum batches read when emptying a source: more than a full kernel buffer and intake hold.
const DRAIN_BATCHES_MAX: usize = 1_024;

/// The worker's ends of the queues.
pub(super) struct Queues {
    pub commands: mpsc::Receiver<Vec<WorkerCommand>>,
    pub reports: mpsc::Sender<WorkerReport>,
    /// Set by a thread that wakes the worker, and cleared before the commands are read.
    pub woken: Arc<AtomicBool>,
    pub lease: Lease,
    pub directory: Directory,
    /// The index of this worker, and its inlet to all workers.
    pub index: usize,
    pub inlet: Inlet,
}

/// A worker's event loop, with its I/O buffers.
pub(super) struct EventLoop<C> {
    pub core: WorkerCore<C>,
    pub inside: Box<dyn Inside>,
    pub inside_intake: Intake<VirtioNetHdr>,
    pub inlet_intake: Intake<()>,
    pub received: RecvBatch,
    pub read: InnerBatch,
    pub arrivals: Vec<Arrival>,
    pub coalescer: Coalescer,
    pub inbox: Inbox,
    pub moderation: Moderation,
    pub outlet: Outlet,
    pub frames: Frames,
    pub directory: Directory,
    /// For each packet in `read`, where it goes or why it is dropped.
    pub flows: Vec<Result<Located, DropReason>>,
    queues: Queues,
    counters: Arc<Counters>,
    audited: Option<Millis>,
    next_unknown_spis: Millis,
    /// No packet has waited in the TUN device since before this time.
    pub inside_emptied_at: Millis,
}

/// The sources that may be readable.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sources<'a> {
    All,
    /// Poller tokens: the port indices, followed by one for the TUN device and one for the relay link.
    Some(&'a [u32]),
}

/// The action after a loop iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Wait for input, with an optional timeout in milliseconds.
    Wait(Option<u32>),
    /// Sleep for `HOLD_INTERVAL_MS`, and leave the input unread.
    Hold,
    /// Exit, because the command queue is closed.
    Exit,
}

impl<C: Clock> EventLoop<C> {
    pub fn new(
        worker: Worker,
        clock: C,
        counters: Arc<Counters>,
        queues: Queues,
        outlet: Outlet,
    ) -> std::io::Result<EventLoop<C>> {
        let Worker { mut ports, inside, shared_mac } = worker;
        let relay = Relay::new(queues.index, queues.inlet.clone(), queues.directory.known());
        if Segment::all().any(|segment| relay.is_other_workers(segment)) {
            // Every raw socket receives a copy of each packet.
            let own = KeptSegments::of(Segment::all().filter(|segment| !relay.is_other_workers(*segment)));
            for port in ports.iter_mut().filter(|port| port.carries == PortKind::Esp) {
                port.outside.set_filter(&own, false)?;
            }
        }
        let coalescer = Coalescer::new(inside.offload());
        let mut table = Table::new();
        table.set_own_addresses(super::ports::addresses(&ports));
        table.set_sites(Box::new(queues.directory.clone()));
        Ok(EventLoop {
            core: WorkerCore {
                table,
                backlog: Backlog::new(queues.directory.clone()),
                ports,
                waiting: WaitQueues::default(),
                traps: Traps::default(),
                taps: Taps::default(),
                traces: Traces::default(),
                stats: LocalCounters { traffic: counters.traffic.clone(), ..LocalCounters::default() },
                replies: Replies::default(),
                relay,
                transit: Transit::new(queues.directory.clone(), counters.asymmetric.clone()),
                held: HeldPackets::default(),
                early: EarlyPackets::default(),
                watched: ForwardedLog::default(),
                shared_mac,
                admitted: Admitted::default(),
                served_changed: true,
                clock,
                lease: LeaseSnapshot::new(queues.lease.clone()),
            },
            inside,
            inside_intake: Intake::new(),
            inlet_intake: Intake::new(),
            received: RecvBatch::new(),
            read: InnerBatch::new(),
            arrivals: Vec::with_capacity(2_048),
            coalescer,
            inbox: Inbox::default(),
            moderation: Moderation::default(),
            outlet,
            frames: Frames::default(),
            directory: queues.directory.clone(),
            flows: Vec::new(),
            queues,
            counters,
            audited: None,
            next_unknown_spis: Millis(0),
            inside_emptied_at: Millis(0),
        })
    }

    /// Runs until the command queue closes, or until a socket or the TUN device fails, which is reported.
    pub fn run(mut self, poller: &Arc<Poller>) {
        self.counters.progress.poller.get_or_init(|| Arc::downgrade(poller));
        if let Err(error) = self.register(poller).and_then(|()| self.run_loop(poller)) {
            tracing::error!(%error, "datapath worker failed");
            // The queue may be full of packet reports, but this one must not be lost.
            let _ = self.queues.reports.blocking_send(WorkerReport::Failed(error.to_string()));
        }
    }

    fn register(&self, poller: &Poller) -> std::io::Result<()> {
        for (index, port) in self.core.ports.iter().enumerate() {
            if let Some(fd) = port.outside.fd() {
                poller.add(fd, index as u32)?;
            }
        }
        self.inside.fd().map_or(Ok(()), |fd| poller.add(fd, self.core.ports.len() as u32))
    }

    fn run_loop(&mut self, poller: &Poller) -> std::io::Result<()> {
        let mut timeout = None;
        loop {
            self.counters.progress.set_busy(false);
            let ready = poller.wait(timeout)?;
            self.counters.progress.set_busy(true);
            match self.run_once(Sources::Some(ready.tokens()))? {
                Next::Wait(ms) => timeout = ms,
                Next::Hold => {
                    std::thread::sleep(Duration::from_millis(HOLD_INTERVAL_MS.into()));
                    timeout = Some(0);
                }
                Next::Exit => return Ok(()),
            }
            // The link is read last and has no intake, so the batch shows whether it has more.
            let has_work = timeout == Some(0) || self.received.is_full();
            if self.moderation.should_pause(self.core.clock.now(), self.core.stats.packets(), has_work) {
                std::thread::sleep(moderation::PAUSE);
            }
            let relay = &mut self.core.relay;
            if std::mem::take(&mut relay.link_changed)
                && let Some(link) = &relay.link
            {
                let token = self.core.ports.len() as u32 + 1;
                link.fds().into_iter().try_for_each(|fd| poller.add(fd, token))?;
            }
        }
    }

    /// Runs one iteration: commands, then outer, relayed and inner packets, then reports.
    pub fn run_once(&mut self, sources: Sources<'_>) -> std::io::Result<Next> {
        let now = self.core.clock.now();
        self.counters.progress.step();
        let Some(more_commands) = self.process_commands(now)? else { return Ok(Next::Exit) };
        self.update_socket_filters(now)?;
        let input = self.core.lease.refresh(now);
        match input {
            Input::Process => {
                self.process_released(now);
                // Confirm `Open` only with a lease: otherwise the owner would close the segment while this node may discard
                // its packets.
                self.core.held.notify_opened(now);
                self.process_packets(sources, now)?;
            }
            Input::Hold => {}
            Input::Discard => self.discard_queued(now)?,
        }
        let has_backlog = self.core.install_backlog(now);
        let late = self.core.held.expire(now);
        self.core.stats.relay[RelayDrop::Held as usize] += late;
        let childless = self.core.early.expire(now);
        self.core.stats.drops.add(DropReason::UnknownSpi, childless);
        let stale = self.core.waiting.expire(now);
        self.core.stats.drops.add(DropReason::Block, stale);
        let untrapped = self.core.traps.expire(now);
        self.core.stats.drops.add(DropReason::NoPolicy, untrapped);
        let unmatched = self.core.table.fragments().expire(now);
        self.core.stats.drops.add(DropReason::Fragment, unmatched);
        for child in self.core.waiting.keys() {
            self.core.table.request_block(child, now);
        }
        self.core.flush();
        self.write_replies();
        self.core.flush_relay();
        let has_pending = self.report(now)
            | (self.core.waiting.len() > 0)
            | !self.core.traps.is_idle()
            | !self.core.table.fragments().is_idle()
            | !self.core.held.is_empty()
            | !self.core.early.is_idle();
        self.publish();
        self.core.ports.iter_mut().for_each(|port| port.intake.release_if_unused(now));
        self.inside_intake.release_if_unused(now);
        self.inlet_intake.release_if_unused(now);
        let is_behind = self.core.ports.iter().any(|port| port.intake.is_behind())
            || self.inside_intake.is_behind()
            || self.inlet_intake.is_behind();
        if input == Input::Hold {
            return Ok(Next::Hold);
        }
        Ok(Next::Wait(if more_commands || is_behind {
            Some(0)
        } else if has_backlog {
            Some(1)
        } else if has_pending {
            Some(POLL_INTERVAL_MS)
        } else if self.core.shared_mac.inside {
            Some(SHARED_IDLE_MS)
        } else {
            None
        }))
    }

    /// Processes packets from the sockets, from other nodes and from the TUN device.
    fn process_packets(&mut self, sources: Sources<'_>, now: Millis) -> std::io::Result<()> {
        let ports = self.core.ports.len();
        for port in 0..ports {
            if sources.contains(port) || self.core.ports[port].intake.is_behind() {
                self.process_inbound(port, now)?;
            }
        }
        self.process_inlet(now, true)?;
        if sources.contains(ports + 1) {
            self.process_link(now)?;
        }
        // After a pause, `sources` may be empty or out of date.
        let has_paused = self.core.shared_mac.inside && now.since(self.inside_emptied_at) >= OLD_INPUT_MS;
        let mut has_more = sources.contains(ports) || self.inside_intake.is_behind() || has_paused;
        if has_more {
            self.process_outbound(now)?;
            has_more = self.read.is_full() || self.inside_intake.is_behind();
        }
        // Under a lasting overload the device is never empty, but its packets do not get older.
        let oldest = Millis(now.0.saturating_sub(INPUT_AGE_MAX_MS));
        self.inside_emptied_at = if has_more { self.inside_emptied_at.max(oldest) } else { now };
        Ok(())
    }

    /// Discards all queued packets, which other nodes may have processed.
    //= CL-48
    fn discard_queued(&mut self, now: Millis) -> std::io::Result<()> {
        self.inside_emptied_at = now;
        let mut discarded = self.core.waiting.clear() + self.core.traps.clear() + self.core.early.clear();
        discarded += self.core.table.fragments().discard();
        let released = self.core.held.take_released().into_iter().chain(self.core.early.take_released());
        discarded += released.map(|frames| frames.ranges.len() as u64).sum::<u64>();
        discarded += self.inside_intake.discard() + self.inlet_intake.discard();
        for port in &mut self.core.ports {
            discarded += port.intake.discard();
            for _ in 0..DRAIN_BATCHES_MAX {
                self.counters.progress.step();
                match port.outside.receive(&mut self.received)? {
                    0 => break,
                    datagrams => discarded += datagrams as u64,
                }
            }
        }
        for _ in 0..DRAIN_BATCHES_MAX {
            self.counters.progress.step();
            match self.inside.receive(&mut self.read)? {
                0 => break,
                packets => discarded += packets as u64,
            }
        }
        if let Some(link) = &mut self.core.relay.link {
            let mut left = DRAIN_BATCHES_MAX;
            while left > 0 && link.receive(&mut self.received, &mut self.frames)? {
                discarded += self.frames.ranges.len() as u64;
                self.frames.clear();
                self.counters.progress.step();
                left -= 1;
            }
        }
        if let Some(frames) = self.outlet.take() {
            discarded += frames.ranges.len() as u64;
            self.outlet.recycle(frames);
        }
        self.core.stats.drops.add(DropReason::NoLease, discarded);
        Ok(())
    }

    /// In mode `shared-mac`, restricts the frames to the shared address to the served and opened segments.
    fn update_socket_filters(&mut self, now: Millis) -> std::io::Result<()> {
        let core = &mut self.core;
        if !core.shared_mac.outside || !std::mem::take(&mut core.served_changed) {
            return Ok(());
        }
        for port in &mut core.ports {
            // A datagram reaches only one worker's UDP socket, so a misdirected one must pass to be handed off.
            let is_wanted = |segment: &Segment| match core.relay.is_other_workers(*segment) {
                true => port.carries != PortKind::Esp,
                false => core.table.served(*segment).is_some() || core.held.is_open(*segment),
            };
            let may_relay =
                |segment: &Segment| port.carries != PortKind::Esp || !core.relay.is_other_workers(*segment);
            let kept = KeptSegments::of(Segment::all().filter(is_wanted))
                .or_unicast(Segment::all().filter(may_relay));
            port.outside.set_filter(&kept, port.carries == PortKind::NatT)?;
        }
        core.admitted.set(|segment| core.table.served(segment).is_some() || core.held.is_open(segment), now);
        Ok(())
    }

    /// Executes queued commands. Returns whether more may be waiting, or `None` if the queue is closed.
    fn process_commands(&mut self, now: Millis) -> std::io::Result<Option<bool>> {
        // A plain store would not be ordered before the reads of the queue, which could lose a wake-up.
        self.queues.woken.swap(false, Ordering::AcqRel);
        for _ in 0..COMMANDS_PER_ITERATION {
            match self.queues.commands.try_recv() {
                Ok(commands) => {
                    self.prepare_input_for(&commands, now)?;
                    for command in commands {
                        self.core.execute(command, now);
                        self.counters.progress.step();
                    }
                }
                Err(TryRecvError::Empty) => return Ok(Some(false)),
                Err(TryRecvError::Disconnected) => return Ok(None),
            }
        }
        Ok(Some(true))
    }

    /// Empties the sources before `commands` change which node processes their packets.
    fn prepare_input_for(&mut self, commands: &[WorkerCommand], now: Millis) -> std::io::Result<()> {
        if commands.iter().any(WorkerCommand::changes_owner) && !self.core.holds_lease() {
            // The other owner may have processed the input that is being held, or may do so.
            return self.discard_queued(now);
        }
        let gains_segment = commands.iter().any(|command| matches!(command, WorkerCommand::Serve { .. }));
        let has_old_input = now.since(self.inside_emptied_at) >= OLD_INPUT_MS;
        if (gains_segment && has_old_input) || commands.iter().any(WorkerCommand::needs_catch_up) {
            self.catch_up(now)?;
        }
        Ok(())
    }

    /// Processes all packets received so far on the sides in mode `shared-mac`; see `WorkerCommand::needs_catch_up`.
    fn catch_up(&mut self, now: Millis) -> std::io::Result<()> {
        let SharedMacSides { outside, inside } = self.core.shared_mac;
        if !self.core.holds_lease() {
            return Ok(());
        }
        self.process_inlet(now, true)?;
        // Later frames must wait, or an overloaded worker would never catch up.
        while self.inlet_intake.is_behind() {
            self.counters.progress.step();
            self.process_inlet(now, false)?;
        }
        let ports = if outside { self.core.ports.len() } else { 0 };
        for port in 0..ports {
            let mut left = DRAIN_BATCHES_MAX;
            while left > 0 && self.process_inbound(port, now)? {
                self.counters.progress.step();
                left -= 1;
            }
        }
        let mut left = if inside { DRAIN_BATCHES_MAX } else { 0 };
        while left > 0 && self.process_outbound(now)? {
            self.counters.progress.step();
            left -= 1;
        }
        self.inside_emptied_at = now;
        self.core.flush_relay();
        Ok(())
    }

    /// Sends IKE messages and events to the control side. Returns true if events are still waiting for room.
    fn report(&mut self, now: Millis) -> bool {
        if let Some(batch) = self.inbox.take(&self.queues.reports, &mut self.core.stats) {
            // Another worker may have filled the queue since the check.
            if let Err(error) = self.queues.reports.try_send(WorkerReport::Ike(batch))
                && let WorkerReport::Ike(batch) = error.into_inner()
            {
                self.core.stats.drops.add(DropReason::IkeOverload, batch.len() as u64);
            }
        }
        let triggered = self.core.traps.take_triggered();
        if !triggered.is_empty() {
            // If the queue is full, a later packet reports the trap again.
            let _ = self.queues.reports.try_send(WorkerReport::TrapsTriggered(triggered));
        }
        let unknown = self.core.table.unknown_spis();
        if !unknown.is_empty() && now >= self.next_unknown_spis {
            self.next_unknown_spis = now.after(UNKNOWN_SPIS_INTERVAL_MS);
            // If the queue is full, the peers' next packets are reported.
            let _ = self.queues.reports.try_send(WorkerReport::UnknownSpis(unknown.take()));
        }
        if !self.core.table.has_events() {
            return false;
        }
        let Ok(room) = self.queues.reports.try_reserve() else { return true };
        let mut may_audit = self.audited.is_none_or(|last| now.since(last) >= AUDIT_INTERVAL_MS);
        let mut events: Vec<Event> = Vec::new();
        for event in self.core.table.events() {
            if matches!(event, Event::UnknownSpi { .. } | Event::Audit { .. }) {
                if !may_audit {
                    continue;
                }
                (may_audit, self.audited) = (false, Some(now));
            }
            events.push(event);
        }
        if !events.is_empty() {
            room.send(WorkerReport::Events(events));
        }
        false
    }

    /// Fills the report queue and returns the number of reports added.
    #[cfg(test)]
    pub fn fill_reports(&self) -> usize {
        (0..).take_while(|_| self.queues.reports.try_send(WorkerReport::Events(vec![])).is_ok()).count()
    }

    fn publish(&mut self) {
        let core = &mut self.core;
        self.counters.edges.append(core.table.advanced_edges());
        let mut drops = core.table.drops().clone();
        drops.merge(&core.stats.drops);
        self.counters.publish(&core.stats, core.waiting.len(), &drops);
        let mut io = *self.inside.drops();
        core.ports.iter().for_each(|port| io.merge(port.outside.drops()));
        core.relay.link.iter().for_each(|link| io.merge(&link.drops()));
        let outer: u64 = core.ports.iter().map(|port| port.intake.dropped).sum();
        io.count(node_io::Drop::FairQueue, outer + self.inside_intake.dropped + self.inlet_intake.dropped);
        self.counters.publish_io(&io);
    }
}

impl Sources<'_> {
    fn contains(self, index: usize) -> bool {
        match self {
            Sources::All => true,
            Sources::Some(tokens) => tokens.contains(&(index as u32)),
        }
    }
}
