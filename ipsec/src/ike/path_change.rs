//! Applies the verdicts of `peer_address` to an IKE SA: for its requests, and for the packets that a worker reports.

use std::net::SocketAddr;

use crate::datagram::Datagram;
use crate::peer_address::{self, Following, Input, InputKind, Verdict};
use crate::record::{IkeRecord, Purpose, Step};
use crate::types::Spi;

use super::{Action, Context, Endpoint, Event};

/// Our address and the peer's.
pub(super) type Ends = (SocketAddr, SocketAddr);

impl Endpoint {
    /// Handles an ESP packet in UDP that has advanced the replay window, and whose addresses are not those of its path.
    //= CL-33
    pub fn peer_moved(&mut self, spi: Spi, ends: Ends, ctx: &mut Context<'_>) -> Option<Action> {
        let record = ctx.view.record(spi)?;
        let sa = self.sas.get_mut(&spi).filter(|sa| !sa.stale)?;
        if sa.busy || sa.login.room_to_move_at() > ctx.now {
            // A worker that has followed the packet reports it only once.
            sa.moved = Some(ends);
            sa.wake();
            return None;
        }
        sa.moved = None;
        let (step, event) = change(&record, judge(&record, InputKind::Packet, ends, ctx))?;
        sa.busy = true;
        Some(self.commit(&record, vec![step], Vec::new(), Vec::from_iter(event), ctx))
    }
}

pub(super) fn judge(record: &IkeRecord, kind: InputKind, (local, peer): Ends, ctx: &Context<'_>) -> Verdict {
    let Some(connection) = ctx.gateway.connection(&record.connection) else { return Verdict::Stay };
    peer_address::judge(connection, record, Input { kind, local, peer })
}

/// Returns the step that applies a verdict, and the event to report.
pub(super) fn change(record: &IkeRecord, verdict: Verdict) -> Option<(Step, Option<Event>)> {
    match verdict {
        Verdict::Stay | Verdict::Refuse => None,
        Verdict::Check(mobility) => Some((Step::SetMobility(mobility), None)),
        Verdict::Follow(path) => {
            let event = Event::Moved { ike: record.into(), from: record.path.peer, to: path.peer };
            Some((Step::Moved(path), Some(event)))
        }
    }
}

/// Returns a retransmission to the source of the peer's last request, if no path of `record` leads there. The NAT of an
/// idle MOBIKE peer may have given it that address. A return routability check goes only to the path under test.
pub(super) fn retransmission_to((local, peer): Ends, record: &IkeRecord, ctx: &Context<'_>) -> Vec<Datagram> {
    let (Some(outstanding), Some(connection)) =
        (&record.outstanding, ctx.gateway.connection(&record.connection))
    else {
        return Vec::new();
    };
    let is_tried = local == record.ike_path().local
        && ![record.path.peer, record.ike_path().peer].contains(&peer)
        && !matches!(outstanding.purpose, Purpose::Routability { .. })
        && Following::of(connection, record) != Following::Never
        && peer_address::admits(connection, record, peer.ip());
    if is_tried { Datagram::split(local, peer, &outstanding.octets) } else { Vec::new() }
}
