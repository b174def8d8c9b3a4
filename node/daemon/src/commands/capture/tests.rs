//! Tests a session with its tap: which packets and keys it returns, and what it does when its buffers are full.

use std::net::SocketAddr;
use std::sync::Arc;

use ipsec::esp::checksum;
use ipsec::policy::Identity;
use ipsec::record::{IkeRecord, Side};
use ipsec::types::{ChildSpi, Millis, Spi};
use ipsec::wire::Class;
use node_api::capture::{Batch, Capture};
use node_datapath::PortKind;
use node_datapath::tap::{BUFFER_LEN, Envelope, Records, Tap, UNDECIDED_LEN};
use node_observe::Observe;
use parking_lot::Mutex;

use super::ip;
use super::session::Session;
use crate::segment::mailboxes::Mailboxes;
use crate::segment::tests::established;

const NAT: &str = "198.51.100.9";
const ALICE: u8 = 1;
const BOB: u8 = 2;

#[derive(Debug, Default)]
struct Table(Mutex<Vec<Arc<IkeRecord>>>);

impl Records for Table {
    fn ike(&self, spi: Spi) -> Option<Arc<IkeRecord>> {
        self.0.lock().iter().find(|record| record.spi == spi).cloned()
    }

    fn of_child(&self, spi_in: ChildSpi) -> Option<Arc<IkeRecord>> {
        self.0.lock().iter().find(|record| record.child(spi_in).is_some()).cloned()
    }
}

/// A peer's number is its SPIs, its port and the last octet of its packets. All peers choose the same SPIs.
struct Fixture {
    table: Arc<Table>,
    session: Session,
    tap: Tap,
    observe: Observe,
    received: Option<u64>,
}

impl Fixture {
    fn new(peer: &str, keys: bool) -> Fixture {
        let (table, observe) = (Arc::new(Table::default()), Observe::new());
        let capture = Capture { id: 1, peer: peer.into(), keys };
        let session =
            Session::new(capture, "n1".into(), table.clone(), Mailboxes::default(), observe.clone());
        Fixture { table, tap: session.tap(), session, observe, received: None }
    }

    fn establish(&self, peer: u8, name: &str, address: &str) {
        let mut record = IkeRecord { spi: Spi(peer.into()), peer_id: Identity::parse(name), ..established() };
        record.children[0].spi_in = ChildSpi(peer.into());
        record.path.peer = SocketAddr::new(address.parse().unwrap(), peer.into());
        self.table.0.lock().push(Arc::new(record));
    }

    fn ike(&mut self, peer: u8, sender: Side, our_spi: u8) {
        let mut message = [1_u64.to_be_bytes(), u64::from(our_spi).to_be_bytes()].concat();
        message.extend([0, 0x20, 34, if sender == Side::Peer { 0x08 } else { 0x20 }]);
        message.extend([peer; 12]);
        self.tap.offer(Millis(0), Class::Ike { at: 0 }, &message, envelope(peer, sender));
    }

    fn esp(&mut self, peer: u8, len: usize) {
        let class = Class::Esp { spi: ChildSpi(peer.into()) };
        self.tap.offer(Millis(0), class, &vec![peer; len], envelope(peer, Side::Peer));
    }

    async fn batch(&mut self) -> Batch {
        let batch = self.session.batch(self.received).await;
        self.received = Some(batch.number);
        batch
    }
}

fn envelope(peer: u8, sender: Side) -> Envelope {
    let peer = SocketAddr::new(NAT.parse().unwrap(), peer.into());
    Envelope { sender, carries: PortKind::NatT, local: "192.0.2.1:4500".parse().unwrap(), peer, tos: 0 }
}

fn peers(batch: &Batch) -> Vec<u8> {
    batch.packets.iter().map(|packet| *packet.octets.last().unwrap()).collect()
}

#[tokio::test]
async fn handshake_is_released_only_for_the_peer() {
    let mut fixture = Fixture::new("alice", false);
    for peer in [ALICE, BOB] {
        fixture.ike(peer, Side::Peer, 0);
        fixture.ike(peer, Side::Us, peer);
        fixture.ike(peer, Side::Peer, peer);
    }
    assert!(fixture.batch().await.packets.is_empty(), "no peer is authenticated yet");
    fixture.establish(ALICE, "alice", NAT);
    fixture.establish(BOB, "bob", NAT);
    for peer in [ALICE, BOB] {
        fixture.ike(peer, Side::Us, peer);
        fixture.esp(peer, 100);
    }
    // The response to a Delete leaves after the record is gone.
    fixture.table.0.lock().clear();
    for peer in [ALICE, BOB] {
        fixture.ike(peer, Side::Us, peer);
    }
    let batch = fixture.batch().await;
    assert_eq!(peers(&batch), [ALICE; 6]);
    assert_eq!(batch.identities, ["alice"]);
    assert!(batch.keys.is_empty() && fixture.observe.events().past().is_empty());
}

#[tokio::test]
async fn keys_are_exported_once_and_only_for_sas_at_the_address() {
    let mut fixture = Fixture::new(NAT, true);
    fixture.establish(ALICE, "alice", NAT);
    fixture.establish(BOB, "bob", "203.0.113.5");
    for expected_rows in [3, 0] {
        for peer in [ALICE, BOB] {
            fixture.ike(peer, Side::Peer, peer);
            fixture.esp(peer, 100);
        }
        let batch = fixture.batch().await;
        assert_eq!((batch.packets.len(), batch.keys.len()), (4, expected_rows));
        assert_eq!(batch.identities, ["alice"], "packets from the address with bob's SPIs yield no SA");
    }
    let events: Vec<_> = fixture.observe.events().past().iter().map(|it| it.event.what()).collect();
    assert_eq!(events, ["keys-exported"]);
}

#[tokio::test]
async fn full_buffer_counts_drops_and_lost_batch_is_repeated() {
    let mut fixture = Fixture::new("alice", false);
    fixture.establish(ALICE, "alice", NAT);
    let offered = BUFFER_LEN / 60_000 + 10;
    (0..offered).for_each(|_| fixture.esp(ALICE, 60_000));
    let lost = fixture.session.batch(None).await;
    let mut batch = fixture.batch().await;
    assert!(batch == lost && batch.dropped >= 10);
    let mut accounted = batch.packets.len() + batch.dropped as usize;
    while batch.more {
        batch = fixture.batch().await;
        accounted += batch.packets.len() + batch.dropped as usize;
    }
    assert_eq!(accounted, offered);
    fixture.esp(ALICE, 60_000);
    assert_eq!(peers(&fixture.batch().await), [ALICE], "the buffer is free again");
}

#[tokio::test]
async fn flood_of_handshakes_displaces_no_packet_of_the_peer() {
    let mut fixture = Fixture::new("alice", false);
    fixture.establish(ALICE, "alice", NAT);
    (0..UNDECIDED_LEN / 200).for_each(|_| fixture.ike(BOB, Side::Peer, 0));
    fixture.esp(ALICE, 100);
    let batch = fixture.batch().await;
    assert_eq!((peers(&batch), batch.dropped), (vec![ALICE], 0));
    assert!(batch.unattributed > 0);
}

#[test]
fn headers_have_lengths_and_checksums() {
    let packet = ip::wrap(&Envelope { carries: PortKind::Esp, ..envelope(ALICE, Side::Us) }, b"odd");
    assert_eq!((packet.len(), packet[3], packet[9], checksum::of(&packet[..20])), (23, 23, 50, 0));
    assert_eq!(packet[12..16], [192, 0, 2, 1]);

    let (local, peer) = ("[2001:db8::1]:4500".parse().unwrap(), "[2001:db8::2]:7".parse().unwrap());
    let packet = ip::wrap(&Envelope { local, peer, tos: 0xb8, ..envelope(ALICE, Side::Peer) }, b"odd");
    assert_eq!(packet[..8], [0x6b, 0x80, 0, 0, 0, 11, 17, 64]);
    assert_eq!(checksum::fold(checksum::sum(&packet[8..]) + 17 + 11), u16::MAX);
}
