//! Deletes a Child SA that only the peer has, on an IKE SA for which we have none.
//!
//! The peer may have created one in the lost history, and would send on it until its next rekey. Its packets show the SPI. They
//! are not authentic, so they cause no request (I11): the next liveness check carries the Delete. That is harmless if the
//! peer has no such Child SA.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::ike::exchange::OutgoingRequest;
use crate::ike::informational::{delete_children, liveness_request};
use crate::ike::{Context, Endpoint};
use crate::record::{IkeRecord, Phase};
use crate::types::{ChildSpi, Spi};

/// The established IKE SAs of one segment that have no Child SA.
#[derive(Default)]
pub(super) struct Childless(BTreeMap<Spi, Watched>);

struct Watched {
    peer: IpAddr,
    /// The SPI of the latest packet from `peer` that no Child SA has.
    unknown: Option<ChildSpi>,
}

impl Childless {
    pub fn track(&mut self, record: &IkeRecord) {
        if record.phase == Phase::Established && record.children.is_empty() {
            let peer = record.path.peer.ip().to_canonical();
            self.0.entry(record.spi).or_insert(Watched { peer, unknown: None }).peer = peer;
        } else {
            self.forget(record.spi);
        }
    }

    pub fn forget(&mut self, spi: Spi) {
        self.0.remove(&spi);
    }
}

impl Endpoint {
    /// Takes a sampled ESP packet from `peer` whose SPI no record has.
    pub fn unknown_child(&mut self, child: ChildSpi, peer: IpAddr) {
        for watched in self.recovery.childless.0.values_mut().filter(|it| it.peer == peer.to_canonical()) {
            watched.unknown = Some(child);
        }
    }

    /// Builds the periodic liveness check of an IKE SA.
    pub(in crate::ike) fn periodic_check(&mut self, spi: Spi, ctx: &Context<'_>) -> OutgoingRequest {
        let unknown = self.recovery.childless.0.get_mut(&spi).and_then(|watched| watched.unknown.take());
        let unknown = unknown.filter(|child| !ctx.view.child_spi_taken(*child));
        unknown.map_or_else(liveness_request, |child| delete_children(vec![child]))
    }
}
