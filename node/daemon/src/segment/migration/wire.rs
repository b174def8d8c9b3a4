//! Builds and validates the RPC messages for planned moves, which `proto/migration.proto` defines.

use std::net::SocketAddr;

use crypto::Secret;
use ipsec::esp::MigratedChild;
use ipsec::esp::replay::WindowState;
use ipsec::types::{ChildSpi, Epoch, EspSeq, Incarnation, Segment};
use node_datapath::ClosedSegment;
use node_datapath::held::Forwarded;
use prost::Message as _;
use raft::state::{Cause, NodeId};

use super::state::MigratedSegment;
pub use crate::proto::migrate_request::Kind;
use crate::proto::{Child, Give, SegmentEpoch};
pub use crate::proto::{MigrateRequest, MigrateResponse, Part, Segments, Take};

/// Bytes of migrated state per request, about 3,000 Child SAs. A single larger segment gets its own request.
const TAKE_LEN_MAX: usize = 1 << 20;

impl MigrateResponse {
    pub fn of(result: Result<(), String>) -> MigrateResponse {
        MigrateResponse { refused: result.err(), by: None }
    }

    pub fn result(self) -> Result<Option<Incarnation>, String> {
        self.refused.map_or(Ok(self.by.map(Incarnation)), Err)
    }
}

impl MigrateRequest {
    pub fn give(segments: &[(Segment, Epoch)], to: NodeId, cause: Cause) -> MigrateRequest {
        let give = Give { segments: Some(segments.into()), to: to.0, cause: cause as u32 };
        MigrateRequest { kind: Some(Kind::Give(give)) }
    }

    pub fn open(segments: &[(Segment, Epoch)]) -> MigrateRequest {
        MigrateRequest { kind: Some(Kind::Open(segments.into())) }
    }

    /// Splits `parts` into requests of at most `TAKE_LEN_MAX` bytes.
    pub fn split_takes(parts: Vec<Part>) -> Vec<MigrateRequest> {
        let mut takes: Vec<(usize, Take)> = Vec::new();
        for part in parts {
            let len = part.encoded_len();
            match takes.last_mut() {
                Some((filled, take)) if *filled + len <= TAKE_LEN_MAX => {
                    *filled += len;
                    take.parts.push(part);
                }
                _ => takes.push((len, Take { parts: vec![part] })),
            }
        }
        takes.into_iter().map(|(_, take)| MigrateRequest { kind: Some(Kind::Take(take)) }).collect()
    }

    pub fn abandon(segments: &[(Segment, Epoch)]) -> MigrateRequest {
        MigrateRequest { kind: Some(Kind::Abandon(segments.into())) }
    }
}

impl From<&[(Segment, Epoch)]> for Segments {
    fn from(segments: &[(Segment, Epoch)]) -> Segments {
        let written =
            |&(segment, epoch): &(Segment, Epoch)| SegmentEpoch { segment: segment.0.into(), epoch: epoch.0 };
        Segments { segments: segments.iter().map(written).collect() }
    }
}

impl Segments {
    /// Returns `None` if a segment number is out of range.
    pub fn read(&self) -> Option<Vec<(Segment, Epoch)>> {
        let read = |it: &SegmentEpoch| Some((segment(it.segment)?, Epoch(it.epoch)));
        self.segments.iter().map(read).collect()
    }
}

pub fn segment(number: u32) -> Option<Segment> {
    u8::try_from(number).ok().map(Segment)
}

/// Decodes the cause of a planned move. Other causes yield `None`.
pub fn cause(number: u32) -> Option<Cause> {
    [Cause::Drained, Cause::Rebalanced, Cause::Moved].into_iter().find(|&cause| cause as u32 == number)
}

impl Part {
    pub fn new(segment: Segment, epoch: Epoch, closed: ClosedSegment, ike: &Secret) -> Part {
        Part {
            segment: segment.0.into(),
            epoch: epoch.0,
            children: closed.children.iter().map(Child::from).collect(),
            ike: ike.as_bytes().to_vec(),
            digest_key: closed.forwarded.key.to_vec(),
            digests: closed.forwarded.digests,
            accounts: Vec::new(),
            meters: Vec::new(),
        }
    }

    /// Returns the segment, the closed epoch and the migrated state.
    pub fn read(self) -> Option<(Segment, Epoch, MigratedSegment)> {
        let children: Option<Vec<MigratedChild>> = self.children.into_iter().map(Child::read).collect();
        let children = children?.into_iter().map(|child| (child.spi_in, child)).collect();
        let forwarded = Forwarded { key: self.digest_key.try_into().ok()?, digests: self.digests };
        let migrated = MigratedSegment {
            children,
            ike: vec![(Secret::from(self.ike), 0)],
            forwarded,
            accounts: self.accounts,
            accounts_age_ms: 0,
            meters: self.meters,
        };
        Some((segment(self.segment)?, Epoch(self.epoch), migrated))
    }
}

impl From<&MigratedChild> for Child {
    fn from(it: &MigratedChild) -> Child {
        Child {
            spi_in: it.spi_in.0,
            edge: it.window.edge.0,
            seen: it.window.seen.clone(),
            confirmed: it.confirmed,
            peer: it.peer.to_string(),
            packets_in: it.packets_in,
            octets_in: it.octets_in,
            denied: it.denied,
            packets_out: it.packets_out,
            octets_out: it.octets_out,
            inbound_idle_ms: it.inbound_idle_ms,
        }
    }
}

impl Child {
    fn read(self) -> Option<MigratedChild> {
        Some(MigratedChild {
            spi_in: ChildSpi(self.spi_in),
            window: WindowState { edge: EspSeq(self.edge), seen: self.seen },
            confirmed: self.confirmed,
            peer: self.peer.parse::<SocketAddr>().ok()?,
            packets_in: self.packets_in,
            octets_in: self.octets_in,
            denied: self.denied,
            packets_out: self.packets_out,
            octets_out: self.octets_out,
            inbound_idle_ms: self.inbound_idle_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::assert_golden;

    #[test]
    fn migrated_state_round_trips() {
        let carried = MigratedChild {
            spi_in: ChildSpi(0x0700_0001),
            window: WindowState { edge: EspSeq(0x1_0000_0002), seen: vec![u64::MAX; 33] },
            confirmed: true,
            peer: "[2001:db8::9]:4500".parse().unwrap(),
            packets_in: 1,
            octets_in: 2,
            denied: 6,
            packets_out: 3,
            octets_out: 4,
            inbound_idle_ms: Some(0),
        };
        let forwarded = Forwarded { key: [7; 32], digests: vec![1, u64::MAX] };
        let closed = ClosedSegment { children: vec![carried.clone()], forwarded: forwarded.clone() };
        let part = Part::new(Segment(7), Epoch(3), closed, &Secret::from(vec![9, 9]));
        let request = MigrateRequest::split_takes(vec![part]).remove(0).encode_to_vec();
        let Some(Kind::Take(mut take)) = MigrateRequest::decode(&request[..]).unwrap().kind else { panic!() };
        let (segment, epoch, migrated) = take.parts.remove(0).read().unwrap();
        assert_eq!((segment, epoch, &migrated.children[&carried.spi_in]), (Segment(7), Epoch(3), &carried));
        assert_eq!((migrated.ike, migrated.forwarded), (vec![(Secret::from(vec![9, 9]), 0)], forwarded));
    }

    #[test]
    fn large_state_is_split_across_requests() {
        let part = |octets: usize| Part { ike: vec![0; octets], ..Part::default() };
        let takes = MigrateRequest::split_takes([400_000, 500_000, 300_000, 3_000_000, 1].map(part).to_vec());
        let sizes = takes.iter().map(|take| match &take.kind {
            Some(Kind::Take(take)) => take.parts.iter().map(|part| part.ike.len()).collect(),
            _ => Vec::new(),
        });
        assert_eq!(
            sizes.collect::<Vec<_>>(),
            [vec![400_000, 500_000], vec![300_000], vec![3_000_000], vec![1]]
        );
        assert!(MigrateRequest::split_takes(Vec::new()).is_empty());
    }

    #[test]
    fn malformed_fields_are_rejected() {
        assert_eq!(Segments { segments: vec![SegmentEpoch { segment: 256, epoch: 1 }] }.read(), None);
        assert!(Part { segment: 1, children: vec![Child::default()], ..Part::default() }.read().is_none());
        assert_eq!((cause(Cause::Moved as u32), cause(Cause::NodeSilent as u32)), (Some(Cause::Moved), None));
    }

    #[test]
    fn golden_requests() {
        let segments = [(Segment(7), Epoch(3)), (Segment(255), Epoch(1))];
        let child = Child {
            spi_in: 0x0700_0001,
            edge: 1 << 40,
            seen: vec![u64::MAX; 3],
            confirmed: true,
            peer: "198.51.100.7:4500".into(),
            packets_in: 1,
            octets_in: 2,
            denied: 0,
            packets_out: 3,
            octets_out: 4,
            inbound_idle_ms: Some(5),
        };
        let part = Part {
            segment: 7,
            epoch: 3,
            children: vec![child],
            ike: vec![9; 9],
            digest_key: vec![7; 32],
            digests: vec![1, u64::MAX],
            accounts: Vec::new(),
            meters: Vec::new(),
        };
        for (name, request) in [
            ("give", MigrateRequest::give(&segments, NodeId(5), Cause::Drained)),
            ("open", MigrateRequest::open(&segments)),
            ("take", MigrateRequest::split_takes(vec![part]).remove(0)),
            ("abandon", MigrateRequest::abandon(&segments)),
        ] {
            assert_golden(&format!("rpc/move-{name}.v1.bin"), request);
        }
        assert_golden("rpc/move-response.v1.bin", MigrateResponse::of(Err("why".into())));
    }
}
