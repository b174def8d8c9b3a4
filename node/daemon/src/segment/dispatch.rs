//! Dispatches reports from the packet workers to the segment actors.
//!
//! Datagrams never wait here: if a mailbox is full they are dropped and counted, and the peer retransmits. The worker
//! is never blocked.

use std::collections::BTreeMap;

use ipsec::datagram::Datagram;
use ipsec::esp;
use ipsec::ike::{self, SaCommand};
use ipsec::types::{ChildSpi, EspSeq, Segment, Spi};
use node_datapath::traps::Triggered;
use node_datapath::{Reports, WorkerReport};
use node_observe::{Observe, Queue};
use raft::state::{BlockRequest, State};

use crate::cluster::member_watch::MemberWatch;
use crate::failover::placement::own::INTAKE_SEGMENTS;
use crate::segment::Message;
use crate::segment::mailboxes::Mailboxes;

/// Runs until the workers stop, which ends the process.
pub async fn run(
    mut reports: Reports,
    mailboxes: Mailboxes,
    member: MemberWatch,
    observe: Observe,
    has_own_addresses: bool,
) {
    let mut dispatcher = Dispatcher { mailboxes, member, has_own_addresses, observe };
    while let Some(report) = reports.recv().await {
        match report {
            WorkerReport::Ike(datagrams) => dispatcher.datagrams(datagrams),
            WorkerReport::Events(events) => dispatcher.events(events).await,
            WorkerReport::UnknownSpis(spis) => dispatcher.report_waiting_peers(&spis),
            WorkerReport::TrapsTriggered(traps) => dispatcher.initiate_trapped(traps),
            WorkerReport::Failed(why) => {
                tracing::error!(why, "the packet worker has failed");
                return;
            }
        }
    }
}

struct Dispatcher {
    mailboxes: Mailboxes,
    member: MemberWatch,
    observe: Observe,
    has_own_addresses: bool,
}

impl Dispatcher {
    fn datagrams(&mut self, datagrams: Vec<Datagram>) {
        let mut by_segment: BTreeMap<Segment, Vec<Datagram>> = BTreeMap::new();
        let mut malformed = 0;
        let mut intake = None;
        for datagram in datagrams {
            match ike::segment_of(datagram.peer, &datagram.octets) {
                Some(hash) if self.has_own_addresses && ipsec::ike::is_initial_request(&datagram.octets) => {
                    let intake = intake.get_or_insert_with(|| self.intake());
                    let segment = usize::from(hash.0).checked_rem(intake.len()).map_or(hash, |at| intake[at]);
                    by_segment.entry(segment).or_default().push(datagram);
                }
                Some(segment) => by_segment.entry(segment).or_default().push(datagram),
                None => malformed += 1,
            }
        }
        let metrics = self.observe.metrics();
        metrics.esp_dropped("ike_malformed", malformed);
        for (segment, datagrams) in by_segment {
            let count = datagrams.len() as u64;
            match self.mailboxes.get(segment) {
                Some(mailbox) => {
                    if mailbox.try_send(Message::Datagrams(datagrams)).is_err() {
                        metrics.queue_dropped(Queue::Ike, count);
                    }
                }
                None => metrics.esp_dropped("not_owned", count),
            }
        }
    }

    /// Returns the segments for the new tunnels of peers that dial this node's own address.
    fn intake(&self) -> Vec<Segment> {
        Segment::all()
            .filter(|segment| self.mailboxes.get(*segment).is_some())
            .take(INTAKE_SEGMENTS)
            .collect()
    }

    /// Tells the segments which of their stale IKE SAs have a peer that sends. Other SPIs wake no actor.
    fn report_waiting_peers(&self, spis: &[ChildSpi]) {
        let Some(state) = self.member.get().map(|cluster| cluster.state()) else { return };
        for (segment, waiting) in stale_ike_sas(&state, spis) {
            // If the mailbox is full, the peers' next packets are reported.
            let _ = self.mailboxes.get(segment).map(|to| to.try_send(Message::PeersWaiting(waiting)));
        }
    }

    /// Requests the initiation of connections for which packets are waiting. If a mailbox is full, the next packet
    /// retries.
    fn initiate_trapped(&self, traps: Vec<Triggered>) {
        for trap in traps {
            let start = Message::Unserved(Box::new(trap.clone()));
            if let Some(mailbox) = self.mailboxes.get(trap.segment)
                && mailbox.try_send(start).is_err()
            {
                tracing::debug!(connection = %trap.connection, "cannot initiate connection: segment mailbox is full");
            }
        }
    }

    async fn events(&mut self, events: Vec<esp::Event>) {
        let mut needs: BTreeMap<Segment, Vec<BlockRequest>> = BTreeMap::new();
        let mut active: BTreeMap<Segment, Vec<ChildSpi>> = BTreeMap::new();
        for event in events {
            match event {
                esp::Event::NeedBlock { ike, child, count } => {
                    let wanted = BlockRequest { ike, child, count, upto: EspSeq(0) };
                    needs.entry(child.segment()).or_default().push(wanted);
                }
                esp::Event::NeedClaim { ike, child, upto } => {
                    let wanted = BlockRequest { ike, child, count: 0, upto };
                    needs.entry(child.segment()).or_default().push(wanted);
                }
                esp::Event::PeerMoved { ike, local, peer, .. } => {
                    self.send(ike.segment(), Message::PeerMoved { ike, local, peer }).await;
                }
                esp::Event::SoftLimit { ike, child } | esp::Event::Stranded { ike, child } => {
                    self.send(ike.segment(), Message::Command(SaCommand::RekeyChild(ike, child), None)).await;
                }
                esp::Event::HardLimit { ike, child } => {
                    self.send(ike.segment(), Message::Command(SaCommand::TerminateChild(ike, child), None))
                        .await;
                }
                //= ES-27
                esp::Event::Audit { reason, child, number, peer } => {
                    tracing::info!(reason = reason.label(), %child, number, %peer, "packet refused");
                }
                esp::Event::UnknownSpi { child, peer } => {
                    tracing::info!(reason = "unknown_spi", %child, %peer, "packet refused");
                    // Only a hint, so it may be dropped if the mailbox is full.
                    let _ = self
                        .mailboxes
                        .get(child.segment())
                        .map(|to| to.try_send(Message::UnknownSpi(child, peer.ip())));
                }
                esp::Event::Active { child } => active.entry(child.segment()).or_default().push(child),
                esp::Event::FirstInbound { .. } => {}
            }
        }
        for (segment, needs) in needs {
            self.send(segment, Message::NeedNumbers(needs)).await;
        }
        for (segment, children) in active {
            self.send(segment, Message::Active(children)).await;
        }
    }

    async fn send(&self, segment: Segment, message: Message) {
        if let Some(mailbox) = self.mailboxes.get(segment) {
            mailbox.send(message).await;
        }
    }
}

/// Returns the IKE SAs of those `children` that are stale, by segment.
fn stale_ike_sas(state: &State, children: &[ChildSpi]) -> BTreeMap<Segment, Vec<Spi>> {
    let mut by_segment: BTreeMap<Segment, Vec<Spi>> = BTreeMap::new();
    let stale = children.iter().filter(|child| state.stale().has_child(**child));
    for (record, _) in stale.filter_map(|child| state.find_child(*child)) {
        by_segment.entry(record.spi.segment()).or_default().push(record.spi);
    }
    by_segment
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::tests::{SEGMENT, establish, established};
    use crate::test_support::TestMember;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_packets_of_stale_children_wake_an_actor() {
        let (member, record) = (TestMember::serving().await, established());
        establish(&member.cluster, record.clone()).await;
        let known = record.children[0].spi_in;
        let (spis, mut state) = ([ChildSpi(known.0 + 1), known], State::clone(&member.cluster.state()));
        assert_eq!(stale_ike_sas(&state, &spis), BTreeMap::new());
        state.enter_era(state.stale().era() + 1);
        assert_eq!(stale_ike_sas(&state, &spis), BTreeMap::from([(SEGMENT, vec![record.spi])]));
        member.end().await;
    }
}
