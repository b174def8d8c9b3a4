//! Installs the SAs of a newly served segment on demand, so that its first packet does not wait for all of them.
//!
//! ```text
//!   Inherit ─> backlog ─┬─ a packet or a command for one of its SAs ─> that IKE SA is installed first
//!                       ├─ every millisecond ────────────────────────> a few more are installed
//!                       └─ the epoch ends ───────────────────────────> the rest is installed first
//! ```
//!
//! Packets and commands therefore have the same effect as if `Inherit` had installed everything. Each IKE SA is
//! installed once, so a removed Child SA does not return (I5). While there is a backlog, a packet's lookups and
//! installation allocate and lock; without one, the cost per packet is one comparison.

use std::collections::HashSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipsec::esp::Arrival;
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use ipsec::wire;
use node_io::clock::Clock;

use super::directory::Directory;
use super::message::WorkerCommand;
use super::worker_core::WorkerCore;

/// IKE SAs installed per millisecond without a packet that needs them: about a tenth of the worker's time. All workers begin
/// together, and must leave the processors to the rest of the takeover.
const INSTALLS_PER_MS: usize = 8;

/// The IKE SAs of a segment at the start of an epoch. The results never change.
pub trait InheritedSas: fmt::Debug + Send + Sync {
    /// Returns the IKE SA of an inbound Child SA SPI.
    fn ike_of_child(&self, child: ChildSpi) -> Option<Spi>;
    /// Returns the IKE SA, in any segment, that has leased an inner address.
    fn ike_of_address(&self, address: IpAddr) -> Option<Spi>;
    /// Returns the IKE SAs that have requested a Child SA. No lookup finds its packets, so they are installed at once.
    fn requesting(&self) -> Vec<Spi>;
    /// Returns the IKE SA with the lowest SPI that is not below `spi`.
    fn first_from(&self, spi: Spi) -> Option<Spi>;
    /// Returns the commands that install an IKE SA; none if it is unknown.
    fn commands(&self, ike: Spi) -> Vec<WorkerCommand>;
}

/// The segments that have SAs left to install, oldest first.
#[derive(Debug)]
pub(super) struct Backlog {
    directory: Directory,
    segments: Vec<Pending>,
    last_batch: Millis,
}

#[derive(Debug)]
struct Pending {
    segment: Segment,
    sas: Arc<dyn InheritedSas>,
    installed: HashSet<Spi>,
    /// All IKE SAs below this SPI are installed.
    next: Spi,
}

impl Backlog {
    pub fn new(directory: Directory) -> Backlog {
        Backlog { directory, segments: Vec::new(), last_batch: Millis(0) }
    }

    fn find(&mut self, segment: Segment) -> Option<&mut Pending> {
        self.segments.iter_mut().find(|pending| pending.segment == segment)
    }
}

impl<C: Clock> WorkerCore<C> {
    /// Adds a segment that has just been served to the backlog.
    pub fn inherit(&mut self, segment: Segment, sas: Arc<dyn InheritedSas>, now: Millis) {
        let requesting = sas.requesting();
        self.backlog.segments.push(Pending { segment, sas, installed: HashSet::new(), next: Spi(0) });
        requesting.into_iter().for_each(|ike| self.install_ike(ike, now));
    }

    /// Installs the SAs that `command` affects.
    pub fn install_for_command(&mut self, command: &WorkerCommand, now: Millis) {
        match command {
            WorkerCommand::Install(install) => {
                self.install_ike(install.ike, now);
                self.install_child(install.child.spi_in, now);
            }
            WorkerCommand::Grant { child, .. }
            | WorkerCommand::Remove { child }
            | WorkerCommand::Confirm { child } => self.install_child(*child, now),
            WorkerCommand::RaiseEdge(checkpoint) => self.install_child(checkpoint.child, now),
            WorkerCommand::Inject(injection) => self.install_child(injection.child, now),
            WorkerCommand::Moved { ike, .. } | WorkerCommand::PathMtu { ike, .. } => {
                self.install_ike(*ike, now)
            }
            // Their replay windows outlive the epoch.
            WorkerCommand::Serve { segment, .. }
            | WorkerCommand::Unserve { segment }
            | WorkerCommand::Close { segment, .. } => while self.install_next(*segment, now) {},
            _ => {}
        }
    }

    /// Installs the SAs of ESP packets.
    pub fn install_for_arrivals(&mut self, arena: &[u8], arrivals: &[Arrival], now: Millis) {
        if self.backlog.segments.is_empty() {
            return;
        }
        for packet in arrivals.iter().filter_map(|arrival| arena.get(arrival.range.clone())) {
            let spi = wire::esp::Packet::new(packet).ok().map(|packet| packet.spi());
            // The table may still have the Child SA from an earlier epoch, so it cannot decide this.
            spi.into_iter().for_each(|child| self.install_child(child, now));
        }
    }

    /// Installs every SA that might carry an inner packet, so that the table makes its usual choice among them.
    pub fn install_for_destination(&mut self, destination: IpAddr, now: Millis) {
        let Some(newest) = self.backlog.segments.last() else { return };
        // Any lease that has changed since an older segment was inherited comes with a command.
        let leaseholder = newest.sas.ike_of_address(destination);
        let routed: Vec<Spi> = self.backlog.directory.read().routed(destination).collect();
        leaseholder.into_iter().chain(routed).for_each(|ike| self.install_ike(ike, now));
    }

    /// Installs this millisecond's share of the backlog. Returns whether any is left.
    pub fn install_backlog(&mut self, now: Millis) -> bool {
        if std::mem::replace(&mut self.backlog.last_batch, now) != now {
            let mut left = INSTALLS_PER_MS;
            while left > 0
                && let Some(segment) = self.backlog.segments.first().map(|pending| pending.segment)
            {
                left -= usize::from(self.install_next(segment, now));
            }
        }
        !self.backlog.segments.is_empty()
    }

    /// Installs the next IKE SA of a segment. Returns false, and removes the segment from the backlog, if none is left.
    fn install_next(&mut self, segment: Segment, now: Millis) -> bool {
        let Some(pending) = self.backlog.find(segment) else { return false };
        let ike = pending.sas.first_from(pending.next);
        let after = ike.and_then(|ike| ike.0.checked_add(1));
        pending.next = after.map_or(pending.next, Spi);
        ike.into_iter().for_each(|ike| self.install_ike(ike, now));
        if after.is_none() {
            self.backlog.segments.retain(|pending| pending.segment != segment);
        }
        after.is_some()
    }

    fn install_child(&mut self, child: ChildSpi, now: Millis) {
        if let Some(ike) =
            self.backlog.find(child.segment()).and_then(|pending| pending.sas.ike_of_child(child))
        {
            self.install_ike(ike, now);
        }
    }

    fn install_ike(&mut self, ike: Spi, now: Millis) {
        let Some(pending) = self.backlog.find(ike.segment()) else { return };
        if pending.installed.insert(ike) {
            pending.sas.commands(ike).into_iter().for_each(|command| self.execute(command, now));
        }
    }
}
