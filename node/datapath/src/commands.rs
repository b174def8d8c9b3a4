//! Executes the control side's commands on a worker.

use crypto::rng::OsRng;
use ipsec::esp::{DropReason, Flow, TableError};
use ipsec::types::{Millis, Segment};
use node_io::clock::Clock;

use super::handle::SharedMacSides;
use super::held::Forwarded;
use super::message::{ClosedSegment, WorkerCommand};
use super::relay::{Owner, RelayDrop};
use super::worker_core::WorkerCore;

impl<C: Clock> WorkerCore<C> {
    /// Executes a command. A stale one is ignored: the log has advanced, and later commands bring the worker up to
    /// date.
    pub(super) fn execute(&mut self, command: WorkerCommand, now: Millis) {
        self.install_for_command(&command, now);
        if let Err(refused) = self.try_execute(command, now) {
            tracing::debug!(?refused, "datapath command not executed");
        }
    }

    fn try_execute(&mut self, command: WorkerCommand, now: Millis) -> Result<(), TableError> {
        match command {
            WorkerCommand::Serve { segment, epoch } => {
                self.served_changed = true;
                self.table.serve(segment, epoch)?;
            }
            WorkerCommand::Inherit { segment, sas } => self.inherit(segment, sas, now),
            WorkerCommand::Unserve { segment } => {
                self.served_changed = true;
                self.table.unserve(segment);
                self.early.release_segment(segment);
            }
            WorkerCommand::Install(install) => {
                let child = install.child.spi_in;
                // Each claim repeats the install, and the routes may be thousands.
                let remote =
                    if self.traps.is_idle() { Vec::new() } else { install.destinations().into_vec() };
                let outcome = self.table.install(*install, &mut OsRng);
                self.early.release(child);
                self.resume(child, now);
                self.release_trapped(&remote, now);
                outcome?;
            }
            WorkerCommand::Grant { child, block } => {
                let outcome = self.table.grant(child, block, &mut OsRng);
                self.resume(child, now);
                outcome?;
            }
            WorkerCommand::Remove { child } => {
                let lost = self.waiting.take(child).count();
                self.stats.drops.add(DropReason::Block, lost as u64);
                self.table.remove(child)?;
            }
            WorkerCommand::Expect { ike, child } => {
                let lost = self.early.expect(ike, child);
                self.stats.drops.add(DropReason::UnknownSpi, lost);
            }
            WorkerCommand::Moved { ike, path } => self.table.set_ike_path(ike, path),
            WorkerCommand::Confirm { child } => self.table.confirm(child)?,
            WorkerCommand::RaiseEdge(checkpoint) => self.table.raise_edge(checkpoint)?,
            WorkerCommand::PathMtu { ike, octets } => self.update_path_mtu(ike, octets, now),
            WorkerCommand::DeviceMtu(mtu) => self.table.set_device_mtu(mtu),
            WorkerCommand::Send(datagrams) => {
                datagrams.iter().for_each(|datagram| self.send_ike(now, datagram))
            }
            WorkerCommand::Keepalive(paths) => paths.iter().for_each(|path| self.send_keepalive(path)),
            WorkerCommand::Link(link) => self.relay.set_link(link),
            WorkerCommand::Senders(senders) => {
                let of_other_nodes = senders.iter().map(|(ip, _)| *ip);
                self.table.set_own_addresses(super::ports::addresses(&self.ports).chain(of_other_nodes));
                self.relay.senders = senders;
            }
            WorkerCommand::TunnelRoutes(routes) => self.transit.routes = routes,
            WorkerCommand::KeepInitialRequests => self.relay.keeps_initial = true,
            WorkerCommand::Owners(owners) => {
                for (segment, owner) in owners {
                    self.relay.set_owner(segment, owner);
                    self.redirect_held(segment, owner);
                }
            }
            WorkerCommand::Open { segment, epoch, opened } => {
                self.served_changed = true;
                self.held.open(segment, epoch, now, opened);
            }
            WorkerCommand::Release { segment, forwarded } => {
                let duplicates = self.held.release(segment, forwarded);
                self.stats.relay[RelayDrop::SeenByAll as usize] += duplicates;
            }
            WorkerCommand::Abandon { segment } => {
                self.served_changed = true;
                let lost = self.held.abandon(segment);
                self.stats.relay[RelayDrop::Held as usize] += lost;
                self.watched.end(segment);
            }
            WorkerCommand::Watch { segment, key, watched } => {
                if self.shared_mac.inside {
                    self.watched.begin(segment, key);
                }
                // A caller that stopped waiting also abandons the migration.
                let _ = watched.send(());
            }
            WorkerCommand::Close { segment, next, closed } => {
                // If the caller is gone, the segment is served again with a new epoch.
                let _ = closed.send(self.close(segment, next, now));
            }
            WorkerCommand::Ping(reply) | WorkerCommand::CatchUp(reply) => {
                // The caller may have stopped waiting.
                let _ = reply.send(());
            }
            WorkerCommand::Tap(tap) => self.taps.add(*tap),
            WorkerCommand::Untap { id } => self.taps.remove(id),
            WorkerCommand::AwaitReply(awaited) => self.traces.add(awaited),
            WorkerCommand::Inject(injection) => self.inject(now, *injection),
            WorkerCommand::Narrowed(narrowed) => self.traps.set_narrowed(narrowed),
            WorkerCommand::Traps(traps) => {
                let lost = self.traps.set(traps);
                self.stats.drops.add(DropReason::NoPolicy, lost);
            }
        }
        Ok(())
    }

    /// Stops serving the segment, and relays its packets that wait for sequence numbers to `next`.
    fn close(&mut self, segment: Segment, next: Owner, now: Millis) -> ClosedSegment {
        self.served_changed = true;
        self.flush();
        let children = self.table.close(segment, now);
        self.relay.set_owner(segment, Some(next));
        self.early.release_segment(segment);
        let mut forwarded = self.watched.end(segment);
        for child in &children {
            for packet in self.waiting.take(child.spi_in) {
                // The next owner may hold its own copy, which it must skip in favour of the relayed one.
                if self.shared_mac.inside {
                    forwarded.record(&packet);
                }
                match Flow::of(&packet) {
                    Ok(flow) => self.relay_inner(segment, &flow, &packet),
                    Err(_) => self.stats.drops.count(DropReason::Malformed),
                }
            }
        }
        ClosedSegment { children, forwarded }
    }

    /// Ends the hold on a segment that was migrating here if the log assigns it to another node, as when its owner died
    /// during the migration. Held and future packets then go to that node.
    fn redirect_held(&mut self, segment: Segment, owner: Option<Owner>) {
        if !owner.is_some_and(|owner| owner.node.is_some() && self.held.awaits(segment, owner.epoch)) {
            return;
        }
        self.served_changed = true;
        let SharedMacSides { outside, inside } = self.shared_mac;
        if outside || inside {
            let seen = self.held.abandon(segment);
            self.stats.relay[RelayDrop::SeenByAll as usize] += seen;
        } else {
            self.held.release(segment, Forwarded::default());
        }
    }
}
