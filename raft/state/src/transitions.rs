//! Derives from an applied command what it meant for the sessions: which began, moved, were rekeyed or ended.
//!
//! A session is carried by one established IKE SA at a time. Transitions are not part of the state, and contain no keys.

use std::net::{IpAddr, SocketAddr};

use ipsec::policy::Identity;
use ipsec::record::{Change, CloseReason, IkeRecord, Phase, Step};
use ipsec::types::{Epoch, Millis, Segment, Spi};

use super::{Sas, State, Touched};

/// The IKE SA that carries a session.
#[derive(Clone, Debug, PartialEq)]
pub struct Carrier {
    pub spi: Spi,
    pub established_at: Millis,
    /// The current epoch of its segment.
    pub epoch: Epoch,
    pub connection: String,
    pub peer_id: Identity,
    pub outer: SocketAddr,
    pub inner: Vec<IpAddr>,
    /// It has neither Child SAs nor inner addresses, like the redundant IKE SA of a rekey collision.
    pub is_bare: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Transition {
    Started(Carrier),
    /// The session continues on `new`. `old` is the SPI and the creation time of the previous IKE SA.
    Rekeyed {
        old: (Spi, Millis),
        new: Carrier,
    },
    /// The peer has a new outer IP address.
    Moved(Carrier),
    /// The session carries no more traffic, although its IKE SA may still await deletion.
    Ended(Carrier, CloseReason),
    /// A segment has a new epoch, and `node` is the name of its owner.
    Assigned {
        segment: Segment,
        epoch: Epoch,
        node: String,
    },
}

impl State {
    pub fn carrier(&self, record: &IkeRecord) -> Carrier {
        Carrier {
            spi: record.spi,
            established_at: record.established_at,
            epoch: self.segment(record.segment()).epoch,
            connection: record.connection.clone(),
            peer_id: record.peer_id.clone(),
            outer: record.path.peer,
            inner: record.inner_addresses.clone(),
            is_bare: record.children.is_empty() && record.inner_addresses.is_empty(),
        }
    }

    /// Returns the current assignment of a segment, if it has an owner.
    pub fn assignment(&self, segment: Segment) -> Option<Transition> {
        let grant = self.segment(segment);
        let node = self.members.get(grant.owner?.node)?.name.clone();
        Some(Transition::Assigned { segment, epoch: grant.epoch, node })
    }

    /// Returns the transitions of `change`, which has just turned `before` into this state's SAs.
    pub fn transitions(&self, before: &Sas, change: &Change) -> Vec<Transition> {
        let spis = if change.is_window_only() { Vec::new() } else { change.spis() };
        spis.into_iter().filter_map(|spi| self.transition(before, change, spi)).collect()
    }

    /// Returns the ends of the sessions that a command has just closed without their owner (`terminate`).
    pub fn closures(&self, touched: &[Touched]) -> Vec<Transition> {
        let of_record = |touched: &Touched| {
            let Touched::Ike(spi) = touched else { return None };
            let record = self.record(*spi)?;
            let Phase::Closing { why } = record.phase else { return None };
            // It was established, so it had a session even if it has just lost its last Child SA.
            Some(Transition::Ended(Carrier { is_bare: false, ..self.carrier(record) }, why))
        };
        touched.iter().filter_map(of_record).collect()
    }

    fn transition(&self, before: &Sas, change: &Change, spi: Spi) -> Option<Transition> {
        let now = self.record(spi);
        let established = now.filter(|record| record.phase == Phase::Established);
        let Some(old) = before.get(spi).filter(|record| record.phase == Phase::Established) else {
            // Any other new record is the result of a rekey.
            return established.filter(|_| spi == change.spi).map(|it| Transition::Started(self.carrier(it)));
        };
        if let Some(record) = established {
            let has_moved = record.path.peer.ip() != old.path.peer.ip();
            return has_moved.then(|| Transition::Moved(self.carrier(record)));
        }
        let mut why = match now.map(|record| record.phase) {
            Some(Phase::Closing { why }) => why,
            Some(_) => CloseReason::Rekeyed,
            None => CloseReason::Superseded,
        };
        for step in change.steps.iter().filter(|_| spi == change.spi) {
            match step {
                Step::Inherit { by } => {
                    let new = self.carrier(self.record(*by)?);
                    return Some(Transition::Rekeyed { old: (spi, old.established_at), new });
                }
                Step::Remove { why: reason } => why = *reason,
                _ => {}
            }
        }
        (why != CloseReason::Rekeyed).then(|| Transition::Ended(self.carrier(old), why))
    }
}
