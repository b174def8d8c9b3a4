//! Golden files of the RPC messages that are new in cluster version 5, or have new fields in it.

use super::*;
use crate::test_support::assert_golden;

#[test]
fn golden_messages_of_failover() {
    let grant = FenceGrant { by: 0xb1, ago_ms: 12, lease_ms: 90 };
    assert_golden("rpc/fence-response.v5.bin", FenceResponse { grant: Some(grant) });
    assert_golden("rpc/silence-request.v5.bin", SilenceRequest { node: 5, last_log: 301 });
    let lease = LeaseStats {
        lease_ms: 90,
        cause: "distance".into(),
        pause_ms: 7,
        round_trips_ms: [(2, 11), (3, 24)].into(),
        reach_ms: 40,
        flapping_ms: 5_000,
    };
    assert_golden("rpc/stats.v5.bin", NodeStats { lease: Some(lease), ..NodeStats::default() });
}

#[test]
fn golden_messages_about_ike_sas() {
    assert_golden("rpc/activity-request.v5.bin", ActivityRequest { spis: vec![0x71, 0x72] });
    assert_golden("rpc/activity-response.v5.bin", ActivityResponse { silence_ms: [(0x71, 30_000)].into() });
    let packet = NoticePacket {
        source: "10.10.0.200".into(),
        destination: "10.20.1.7".into(),
        protocol: 6,
        source_port: Some(40_000),
        destination_port: Some(443),
    };
    let notice = NoticeRequest {
        connection: "branch".into(),
        spi: 0x71,
        kind: 3,
        children: vec!["net".into()],
        packet: Some(packet),
    };
    assert_golden("rpc/notice-request.v5.bin", notice);
}

#[test]
fn golden_messages_about_radius_sessions() {
    let timeout = SessionTimeoutRequest { ike: 0x71, until: 9_000, coa_at: Some(5_000), coa_id: 6 };
    assert_golden("rpc/session-timeout-request.v5.bin", timeout);
    let ended = Account { id: 0x71, ended_at: Some(9_000), close_reason: Some(2), ..Account::default() };
    let update = AccountingUpdate { segment: 7, accounts: vec![ended], ..AccountingUpdate::default() };
    assert_golden("rpc/accounting.v5.bin", update);
}
