//! Adds up the bytes of each session of one segment, for the session history and for the `ike down` event.
//!
//! A meter holds the bytes of a session's deleted Child SAs; the worker counts those of the present ones. It follows the
//! session across IKE SA rekeys and planned moves. After a takeover there is none, and the count starts again.

use std::collections::BTreeMap;

use ipsec::ike;
use ipsec::record::{Change, CloseReason, IkeRecord, Phase, Step};
use ipsec::types::{ChildSpi, Epoch, Spi};
use node_observe::ike_events::close_reason_text;
use node_observe::{Event, Observe, SessionTotals};
use raft::Receipt;
use raft::state::State;

use crate::proto::{SessionBytes, SessionMeter};
use crate::segment::NodeContext;
use crate::segment::migration::MigratedSegment;
use crate::segment::pending_report::PendingReport;

/// An open session is reported again once it has grown by an eighth, and by `REPORT_BYTES_MIN`. The number of reports
/// thus grows with the logarithm of its size.
const REPORT_DIVISOR: u64 = 8;
const REPORT_BYTES_MIN: u64 = 64 * 1024;

const SUPERSEDED: Phase = Phase::Closing { why: CloseReason::Superseded };

#[derive(Debug)]
pub struct Meters {
    epoch: Epoch,
    meters: BTreeMap<Spi, SessionMeter>,
    /// What this actor's proposals do to the records that they remove. Any other removal is a `Step::Supersede`.
    removals: BTreeMap<Spi, Removal>,
    /// Their `ike down` events with the totals at the proposal, in case this actor stops before it sees the removal.
    fallbacks: BTreeMap<Spi, PendingReport<Event>>,
}

#[derive(Clone, Copy, Debug)]
struct Removal {
    /// The reason in the engine's `Down` event, if there is one.
    why: Option<CloseReason>,
    heir: Option<Spi>,
}

impl Meters {
    /// Continues with the meters of a planned move, if there was one.
    pub fn new(epoch: Epoch, state: &State, migrated: &MigratedSegment) -> Meters {
        let known = migrated.meters.iter().filter(|meter| state.record(Spi(meter.spi)).is_some());
        let meters = known.map(|meter| (Spi(meter.spi), *meter)).collect();
        let mut meters = Meters { epoch, meters, removals: BTreeMap::new(), fallbacks: BTreeMap::new() };
        // An older release transfers counters without meters. An earlier count may already include them.
        let children = migrated.children.values().filter_map(|it| Some((state.sas().ike_of(it.spi_in)?, it)));
        let unmetered: Vec<_> = children.filter(|(spi, _)| !meters.meters.contains_key(spi)).collect();
        for (spi, child) in unmetered {
            let meter = meters.meter(spi);
            meter.base_in = meter.base_in.saturating_sub_unsigned(child.octets_in);
            meter.base_out = meter.base_out.saturating_sub_unsigned(child.octets_out);
        }
        meters
    }

    /// Returns the meters of `spis` for the target of a planned move.
    pub fn hand_over(&mut self, spis: impl Iterator<Item = Spi>) -> Vec<SessionMeter> {
        spis.map(|spi| *self.meter(spi)).collect()
    }

    /// Notes a change that is about to be proposed.
    pub fn on_decision(
        &mut self,
        context: &NodeContext,
        change: &Change,
        events: &[ike::Event],
        receipt: &Receipt,
    ) {
        self.cancel_removal(change.spi);
        if change.steps.iter().any(|step| matches!(step, Step::Remove { .. })) {
            let why = events.iter().find_map(|event| match event {
                ike::Event::Down { why, .. } => Some(*why),
                _ => None,
            });
            let heir = change.steps.iter().find_map(|step| match step {
                Step::Inherit { by } => Some(*by),
                _ => None,
            });
            self.removals.insert(change.spi, Removal { why, heir });
            if let (Some(why), None, Some(record)) = (why, heir, context.cluster.state().record(change.spi))
                && carries_session(record.phase)
                && record.phase != SUPERSEDED
            {
                let bytes = self.bytes(context, change.spi, Some(record));
                let down = self.down_event(context, record, why, bytes);
                let emit = |observe: &Observe, down, _| observe.emit(down);
                self.fallbacks
                    .insert(change.spi, PendingReport::new(&context.observe, receipt.clone(), down, emit));
            }
        }
    }

    /// Forgets an earlier proposal to remove the IKE SA, which a new change shows to have failed.
    pub fn cancel_removal(&mut self, spi: Spi) {
        self.fallbacks.remove(&spi).map(PendingReport::take);
        self.removals.remove(&spi);
    }

    /// Adds the bytes of a Child SA that is about to be removed from the worker.
    pub fn on_child_removed(&mut self, context: &NodeContext, ike: Spi, child: ChildSpi) {
        let (bytes_in, bytes_out) = read(context, [child]);
        let meter = self.meter(ike);
        meter.base_in = meter.base_in.saturating_add_unsigned(bytes_in);
        meter.base_out = meter.base_out.saturating_add_unsigned(bytes_out);
    }

    /// Follows a record from its previous version `before`. Reports the end of its session.
    pub fn on_record_changed(
        &mut self,
        context: &NodeContext,
        state: &State,
        spi: Spi,
        before: Option<&IkeRecord>,
    ) {
        let now = state.record(spi).map(|record| &**record);
        let phase = now.map(|record| record.phase);
        let removal = if now.is_none() { self.removals.remove(&spi) } else { None };
        if removal.is_some() {
            self.fallbacks.remove(&spi).map(PendingReport::take);
        }
        let Some(before) = before.filter(|record| record.phase != Phase::Connecting) else {
            match now {
                // If this is the result of a rekey, the old IKE SA's meter replaces these values.
                Some(_) => {
                    let fresh = SessionMeter {
                        spi: spi.0,
                        epoch: self.epoch.0,
                        from_start: true,
                        ..Default::default()
                    };
                    self.meters.entry(spi).or_insert(fresh);
                }
                None => drop(self.meters.remove(&spi)),
            }
            return;
        };
        if phase == Some(before.phase) {
            return;
        }
        let heir = match phase {
            Some(Phase::Replaced { successor }) => Some(successor),
            _ => removal.and_then(|removal| removal.heir),
        };
        let heir = heir.filter(|heir| before.phase == Phase::Established && state.record(*heir).is_some());
        if let Some(heir) = heir {
            self.pass_on(before, heir);
        } else if carries_session(before.phase) && before.phase != SUPERSEDED {
            let bytes = SessionBytes { to_end: true, ..self.bytes(context, spi, now) };
            let why = match (phase, removal) {
                (None, Some(removal)) => removal.why,
                // The peer may never answer the Delete, and the record has already lost its inner addresses.
                (None, None) | (Some(SUPERSEDED), _) => Some(CloseReason::Superseded),
                (Some(_), _) => None,
            };
            if why.is_some() || phase.is_some_and(carries_session) {
                context.history.count(spi, bytes);
            }
            if let Some(why) = why {
                context.observe.emit(self.down_event(context, before, why, bytes));
            }
        }
        if now.is_none() {
            self.meters.remove(&spi);
        }
    }

    /// Returns the bytes so far of those of `spis` that are established.
    pub fn read(&mut self, context: &NodeContext, spis: Vec<Spi>) -> Vec<(Spi, SessionBytes)> {
        let state = context.cluster.state();
        let records = spis.into_iter().filter_map(|spi| state.record(spi));
        let established = records.filter(|record| record.phase == Phase::Established);
        established.map(|record| (record.spi, self.bytes(context, record.spi, Some(&**record)))).collect()
    }

    /// Reports those of `spis` to the history that have grown enough, which bounds what a crash loses.
    pub fn report(&mut self, context: &NodeContext, spis: Vec<Spi>) {
        for (spi, bytes) in self.read(context, spis) {
            let (meter, total) = (self.meter(spi), bytes.bytes_in.saturating_add(bytes.bytes_out));
            if total.saturating_sub(meter.reported) >= REPORT_BYTES_MIN.max(meter.reported / REPORT_DIVISOR) {
                meter.reported = total;
                context.history.count(spi, bytes);
            }
        }
    }

    fn pass_on(&mut self, old: &IkeRecord, heir: Spi) {
        let (meter, new) = (*self.meter(old.spi), *self.meter(heir));
        let passed = SessionMeter {
            spi: heir.0,
            start: start_of(&meter, old),
            base_in: meter.base_in.saturating_add(new.base_in),
            base_out: meter.base_out.saturating_add(new.base_out),
            ..meter
        };
        self.meters.insert(heir, passed);
        self.meters.remove(&old.spi);
    }

    fn down_event(
        &mut self,
        context: &NodeContext,
        record: &IkeRecord,
        why: CloseReason,
        bytes: SessionBytes,
    ) -> Event {
        let ((spi_i, spi_r), start) = (record.spis(), start_of(self.meter(record.spi), record));
        Event::IkeDown {
            spi_i,
            spi_r,
            connection: record.connection.clone(),
            peer_id: record.peer_id.to_string(),
            why: close_reason_text(why).into(),
            totals: SessionTotals {
                inner_addresses: record.inner_addresses.clone(),
                duration_s: context.cluster_clock.utc().0.saturating_sub(start) / 1_000,
                bytes_in: bytes.bytes_in,
                bytes_out: bytes.bytes_out,
                partial: !bytes.from_start,
            },
        }
    }

    /// Returns a session's bytes, including those of the Child SAs that `record` still has.
    fn bytes(&mut self, context: &NodeContext, spi: Spi, record: Option<&IkeRecord>) -> SessionBytes {
        let SessionMeter { epoch, from_start, base_in, base_out, .. } = *self.meter(spi);
        let present = record.iter().flat_map(|record| &record.children).map(|child| child.spi_in);
        let (bytes_in, bytes_out) = read(context, present);
        let (bytes_in, bytes_out) =
            (bytes_in.saturating_add_signed(base_in), bytes_out.saturating_add_signed(base_out));
        SessionBytes { epoch, bytes_in, bytes_out, from_start, to_end: false }
    }

    /// An IKE SA without a meter was taken over.
    fn meter(&mut self, spi: Spi) -> &mut SessionMeter {
        self.meters.entry(spi).or_insert(SessionMeter {
            spi: spi.0,
            epoch: self.epoch.0,
            ..Default::default()
        })
    }
}

/// Returns false for an IKE SA that is not authenticated yet, or that a rekey has made redundant.
fn carries_session(phase: Phase) -> bool {
    !matches!(
        phase,
        Phase::Connecting | Phase::Replaced { .. } | Phase::Closing { why: CloseReason::Rekeyed }
    )
}

fn start_of(meter: &SessionMeter, record: &IkeRecord) -> u64 {
    if meter.start == 0 { record.established_at.0 } else { meter.start }
}

/// Returns the bytes that these Child SAs have received and sent.
fn read(context: &NodeContext, children: impl IntoIterator<Item = ChildSpi>) -> (u64, u64) {
    let installed = children.into_iter().filter_map(|child| context.worker.known_stats(child));
    let usage = super::total(Default::default(), installed);
    (usage.octets_in, usage.octets_out)
}
