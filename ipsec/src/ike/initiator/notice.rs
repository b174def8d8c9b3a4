//! Messages between the segment of an IKE SA and another: that of its connection, or of another login of its peer.
//!
//! An IKE SA that the peer opens can be in any segment, and so on any node. A lost notice only delays a repair: the
//! sender repeats it, or the connection's next check reads the same from the records. Only a `Check` is lost for good;
//! `obsolete::limit` allows for that.

use crate::ike::{Action, Context, Endpoint};
use crate::limits::START_POLL_INTERVAL_MS;
use crate::policy::Connection;
use crate::record::{IkeRecord, Side};
use crate::types::{Segment, Spi};

use super::Starts;
use super::packet::TriggerPacket;

/// A message about one IKE SA, for the engine of [`Notice::segment`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub connection: String,
    pub spi: Spi,
    pub kind: NoticeKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoticeKind {
    /// The peer has opened the IKE SA. Also sent when that SA is due for a new authentication.
    Opened,
    /// The peer does not answer our request on it.
    Unresponsive,
    /// Its owner is to request what these children lack. For an administrator, it also reports repeated refusals.
    RequestChildren { names: Vec<String>, by_administrator: bool, packet: Option<TriggerPacket> },
    /// Its owner is to send a liveness check.
    Check,
    /// Its owner is to remove it soon if the peer is silent, because another login may have made it obsolete.
    Reclaim,
}

impl Notice {
    pub(super) fn about(record: &IkeRecord, kind: NoticeKind) -> Notice {
        Notice { connection: record.connection.clone(), spi: record.spi, kind }
    }

    /// Returns the segment to which the notice is addressed.
    pub fn segment(&self) -> Segment {
        match self.kind {
            NoticeKind::Opened | NoticeKind::Unresponsive => Segment::of_connection(&self.connection),
            NoticeKind::RequestChildren { .. } | NoticeKind::Check | NoticeKind::Reclaim => {
                self.spi.segment()
            }
        }
    }
}

impl Endpoint {
    /// Processes a notice for this segment. The resulting actions come from `timeout`.
    pub fn notice(&mut self, Notice { connection, spi, kind }: Notice, ctx: &Context<'_>) {
        match (kind, self.starts.connections.get_mut(&connection)) {
            (NoticeKind::RequestChildren { names, by_administrator, packet }, _) => {
                self.begin_round(spi, names, by_administrator, packet);
            }
            (NoticeKind::Check, _) => self.check_now(spi, ctx.now),
            (NoticeKind::Reclaim, _) => self.begin_short_check(spi, ctx.now),
            // Ends a long backoff. This node may not have applied the record yet.
            (NoticeKind::Opened, Some(start)) => {
                start.at = start.at.min(ctx.now.after(START_POLL_INTERVAL_MS))
            }
            (NoticeKind::Unresponsive, Some(start)) => {
                if let Some(from) = start.unresponsive.add(spi, ctx) {
                    start.at = start.at.min(from);
                }
            }
            (_, None) => {}
        }
    }

    /// Processes the queued notices up to the first that is for another segment, and returns that one.
    pub(super) fn poll_notices(&mut self, ctx: &Context<'_>) -> Option<Action> {
        while let Some(notice) = self.starts.notices.pop() {
            if notice.segment() != self.guard.segment {
                return Some(Action::Notice(Box::new(notice)));
            }
            self.notice(notice, ctx);
        }
        None
    }
}

impl Starts {
    /// Announces a new IKE SA of the peer, if we keep children up on it.
    pub fn opened(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        let connection = ctx.gateway.connection(&record.connection);
        if record.initiator == Side::Peer && connection.is_some_and(Connection::starts_always) {
            self.notify(record, NoticeKind::Opened);
        }
    }

    pub fn notify(&mut self, record: &IkeRecord, kind: NoticeKind) {
        self.notices.push(Notice::about(record, kind));
    }
}
