//! Closes IKE SAs without their owner, from cluster version 2.
//!
//! The entry removes the Child SAs and puts each IKE SA into `Closing`. The present owner, or any later one, then sends
//! the Delete. A concurrent change by the owner is refused, because the revision has advanced.

use std::collections::BTreeSet;

use ipsec::policy::Identity;
use ipsec::record::{CloseReason, Phase};
use ipsec::types::{Millis, Segment, Spi};

use super::State;
use super::codec::{self, DecodeError};
use super::outcome::{Effect, Refusal, Touched};
use crate::proto::command as pb;

/// A command that closes the selected IKE SAs of some segments. They are selected when it is applied, and a rekey stays
/// within the segment, so no tunnel escapes by rekeying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Terminate {
    pub segments: BTreeSet<Segment>,
    pub selection: Selection,
    /// UTC.
    pub at: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Selection {
    Peer(Identity),
    Connection(String),
}

impl State {
    pub(super) fn terminate(&mut self, terminate: &Terminate) -> Result<(Effect, Vec<Touched>), Refusal> {
        let selected = terminate.segments.iter().flat_map(|&it| self.sas.selected(&terminate.selection, it));
        let spis: Vec<Spi> =
            selected.filter(|record| record.phase == Phase::Established).map(|record| record.spi).collect();
        self.close(&spis, CloseReason::Terminated);
        Ok((Effect::Closed(spis.len() as u64), spis.into_iter().map(Touched::Ike).collect()))
    }

    /// Closes established IKE SAs.
    pub(super) fn close(&mut self, spis: &[Spi], why: CloseReason) {
        let before = self.sas.clone();
        self.sas.close(spis, why);
        for record in spis.iter().filter_map(|&spi| before.get(spi)) {
            for child in &record.children {
                self.stale.children.remove(&child.spi_in);
            }
        }
    }
}

impl From<&Terminate> for pb::Terminate {
    fn from(it: &Terminate) -> Self {
        let segments = it.segments.iter().map(|segment| segment.0).collect();
        match &it.selection {
            Selection::Peer(peer) => pb::Terminate {
                segments,
                connection: None,
                peer_kind: peer.kind as u32,
                peer: peer.data.clone(),
                at: it.at.0,
            },
            Selection::Connection(name) => pb::Terminate {
                segments,
                connection: Some(name.clone()),
                at: it.at.0,
                ..pb::Terminate::default()
            },
        }
    }
}

impl TryFrom<pb::Terminate> for Terminate {
    type Error = DecodeError;
    fn try_from(it: pb::Terminate) -> codec::Result<Self> {
        let selection = match it.connection {
            Some(name) => Selection::Connection(name),
            None => Selection::Peer(Identity { kind: codec::id_kind(it.peer_kind)?, data: it.peer }),
        };
        Ok(Terminate {
            segments: it.segments.into_iter().map(Segment).collect(),
            selection,
            at: Millis(it.at),
        })
    }
}
