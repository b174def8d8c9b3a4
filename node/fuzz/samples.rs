//! Valid messages that seed the corpus, because a fuzzer rarely discovers a format from scratch.
//!
//! `PONTOON_WRITE_CORPUS=1 cargo test -p node entry` writes the missing samples.

use std::path::Path;

use crypto::Secret;
use ipsec::esp::MigratedChild;
use ipsec::esp::replay::Window;
use ipsec::types::{ChildSpi, Epoch, EspSeq, Incarnation, Segment, Spi};
use node_control::Call;
use node_datapath::held::Forwarded;
use node_datapath::relay::frame::{self, HOPS_MAX, Header, RelayPayload};
use node_datapath::{ClosedSegment, PortKind};
use prost::Message;
use raft::state::{Cause, NodeId, VotersAt};

use crate::failover::fencing::{FenceTarget, ProbeClaim};
use crate::failover::probe::Probe;
use crate::failover::replay_checkpoint::wire::Format;
use crate::proto::FenceRequest;
use crate::segment::half_open_sync;
use crate::segment::migration::wire::{MigrateRequest, Part};

pub fn write(fuzz: &Path) {
    let calls = [Call::Status, Call::Members, Call::Sas { peer: Some("alice".into()) }];
    let calls = calls.iter().map(|call| serde_json::to_vec(call).expect("a call can be written"));
    let marks = b"0a000001 5\n0a000002 100000002\n".to_vec();
    for (target, samples) in [
        ("mesh", mesh()),
        ("rpc_request", rpc_requests()),
        ("control", calls.collect()),
        ("marks", vec![marks]),
    ] {
        for (number, octets) in samples.into_iter().enumerate() {
            let path = fuzz.join("corpus").join(target).join(format!("sample-{number}"));
            if !path.exists() {
                std::fs::write(&path, octets).expect("the corpus can be written");
            }
        }
    }
}

fn mesh() -> Vec<Vec<u8>> {
    let voters_at = VotersAt { term: 3, node: 2, index: 40 };
    let claim = ProbeClaim { incarnation: Incarnation(7), applied: 50, voters_at, lease_ms: None };
    let probe = Probe {
        claim,
        sequence: 9,
        fenced: true,
        isolated: false,
        restarts: false,
        slow: false,
        flapping: false,
        takes_reports: false,
        has_large: false,
        report: None,
    }
    .encode();
    let marks = [(0x0700_0001, 9), (0x0700_0002, 1)]
        .map(|(spi, edge)| ipsec::esp::Checkpoint::of_any_generation(ChildSpi(spi), EspSeq(edge)));
    let marks = Format::Bare.encode(&marks);
    let header = |payload: RelayPayload, content: &[u8]| {
        let header = Header { payload, hops: HOPS_MAX, tos: 0, segment: Segment(7), epoch: Epoch(3) };
        let mut octets = vec![0; header.emitted_len()];
        header.emit(&mut octets);
        [&octets, content].concat()
    };
    let outer = |peer: &str, local: &str| RelayPayload::Outer {
        carries: PortKind::NatT,
        peer: peer.parse().expect("an address"),
        local: local.parse().expect("an address"),
    };
    [
        (0, probe),
        (1, marks),
        (2, header(RelayPayload::Inner, &[0x45; 20])),
        (2, header(RelayPayload::PathMtu, &frame::emit_path_mtu(Spi(7), 1_400))),
        (2, header(outer("192.0.2.1:4500", "192.0.2.10"), &[7; 40])),
        (2, header(outer("[2001:db8::1]:4500", "2001:db8::10"), &[7; 40])),
    ]
    .map(|(kind, text)| [&[kind], &text[..]].concat())
    .into()
}

fn rpc_requests() -> Vec<Vec<u8>> {
    let segments = [(Segment(7), Epoch(3)), (Segment(8), Epoch(1))];
    let carried = MigratedChild {
        spi_in: ChildSpi(0x0700_0001),
        window: Window::after(EspSeq(5_000), false).export(),
        confirmed: true,
        peer: "192.0.2.1:4500".parse().expect("an address"),
        packets_in: 1,
        octets_in: 2,
        denied: 0,
        packets_out: 3,
        octets_out: 4,
        inbound_idle_ms: Some(5),
    };
    let closed =
        ClosedSegment { children: vec![carried], forwarded: Forwarded { key: [7; 32], digests: vec![1, 2] } };
    let part = Part::new(Segment(7), Epoch(3), closed, &Secret::from([9; 8]));
    let grant = FenceTarget { node: NodeId(2), incarnation: Incarnation(7), generation: 1 };
    let moves = [
        MigrateRequest::give(&segments, NodeId(2), Cause::Drained),
        MigrateRequest::open(&segments),
        MigrateRequest::abandon(&segments),
        MigrateRequest::split_takes(vec![part]).remove(0),
    ];
    let half_open = half_open_sync::HalfOpen::new(Segment(7), &Secret::from([9; 8]));
    [(0, FenceRequest::from(grant).encode_to_vec()), (1, half_open.encode_to_vec())]
        .into_iter()
        .chain(moves.iter().map(|request| (3, request.encode_to_vec())))
        .map(|(method, request)| [&[method], &request[..]].concat())
        .collect()
}
