//! What a packet worker is told about a Child SA in order to install it in its `Table`.

use std::sync::Arc;

use super::replay::WindowState;
use super::{ChildStats, GroupCounters};
use crate::peer_address::Following;
use crate::policy::access::Permit;
use crate::policy::{Mapped, Routing, Sizing};
use crate::record::{ChildRecord, Path};
use crate::types::{EspSeq, Spi};

/// The parameters for installing a Child SA.
#[derive(Clone, Debug)]
pub struct Install {
    /// The IKE SA that it currently belongs to.
    pub ike: Spi,
    pub child: ChildRecord,
    pub routing: Routing,
    pub path: Path,
    pub following: Following,
    /// The bytes in one direction after which a rekey is requested; 0 applies only the suite's own limit.
    pub rekey_octets: u64,
    pub sizing: Sizing,
    /// The access rules for inbound packets. With `None`, only the selectors apply.
    pub permit: Option<Permit>,
    /// The initial replay window. Used only if the Child SA is not installed yet.
    pub replay: Replay,
    /// Counters shared with other threads.
    pub stats: Arc<ChildStats>,
    /// The counters that it shares with the other Child SAs of its connection in this table.
    pub group_counters: Option<Arc<GroupCounters>>,
}

impl Install {
    /// Returns the parameters for a new Child SA with default settings and its own counters.
    pub fn new(ike: Spi, child: ChildRecord, path: Path) -> Install {
        Install {
            ike,
            child,
            routing: Routing::default(),
            path,
            following: if path.peer_behind_nat { Following::Anywhere } else { Following::Never },
            rekey_octets: 0,
            sizing: Sizing::default(),
            permit: None,
            replay: Replay::Fresh,
            stats: Arc::default(),
            group_counters: None,
        }
    }

    /// Returns the destinations that are sent into the Child SA.
    pub fn destinations(&self) -> Mapped<'_> {
        self.routing.destinations(self.child.mapped_remote())
    }

    /// Returns true if both carry the same packets with the same preference.
    pub(super) fn is_routed_like(&self, other: &Install) -> bool {
        let (own, others) = (&self.child, &other.child);
        (&self.routing, &own.local_ts, &own.remote_ts, own.established_at)
            == (&other.routing, &others.local_ts, &others.remote_ts, others.established_at)
    }
}

/// The initial replay window of a Child SA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replay {
    /// Nothing was received: a new SA.
    Fresh,
    /// Everything up to this number counts as seen: a takeover (CL-14).
    After(EspSeq),
    /// The previous owner's exact window: a planned migration (CL-13).
    Exact(WindowState),
}
