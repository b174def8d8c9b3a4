//! Fuzz targets for code behind the cryptography, which a fuzzer cannot get past. The test client establishes the keys,
//! and the input is the plaintext sent under them.
//!
//! ```text
//!   input   | action (1) | length (2) | octets |  repeated
//! ```

use crypto::Secret;
use crypto::cipher::SealKey;
use ipsec::datagram::Datagram;
use ipsec::esp::{Arrival, Install, Origin, Table};
use ipsec::ike::{Endpoint, SaCommand};
use ipsec::record::Guard;
use ipsec::types::{Epoch, Incarnation, MessageId, Segment};
use ipsec::wire::{ExchangeType, Header, Message, PayloadType, Payloads};

use crate::common::gateway::policy;
use crate::common::lab::Lab;
use crate::common::world::{World, config};

/// The maximum steps per input. More steps take longer and find nothing new.
const STEPS_MAX: usize = 12;

fn steps(mut data: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let next = move || {
        let (&[action, high, low], rest) = data.split_first_chunk()?;
        let octets;
        (octets, data) = rest.split_at(rest.len().min(u16::from_be_bytes([high, low]).into()));
        Some((action, octets))
    };
    std::iter::from_fn(next).take(STEPS_MAX)
}

/// Sends arbitrary payloads in arbitrary exchanges after IKE_SA_INIT, as requests and as responses. Every decision must
/// apply to its record, and no record may exist before the client has authenticated (I11).
pub fn exchanges(data: &[u8]) {
    let mut world = World::new(config(), policy(), 1);
    assert!(world.deliver_to_gateway() && world.deliver_to_client());
    let (spi_i, spi_r, suite, keys) = world.client.ike_keys().last().expect("IKE_SA_INIT is complete");
    let (encr, integ) = keys.sent_by_initiator();
    let key = SealKey::reference(suite.protection, encr.as_bytes(), integ.as_bytes(), 7, &mut world.rng);
    let mut key = key.expect("the key lengths match the suite");
    let (local, gateway) = world.client.path();
    let mut is_unauthenticated = true;
    for (action, octets) in steps(data) {
        let record = world.gateway.records.get(&spi_r).cloned();
        let message_id = record.as_ref().map_or(MessageId(1), |record| record.expected);
        let request =
            |exchange| Header { spi_i, spi_r, exchange, initiator: true, response: false, message_id };
        let header = match action {
            0 if std::mem::take(&mut is_unauthenticated) => {
                world.settle();
                continue;
            }
            1..=3 => {
                let child = record.and_then(|record| Some(record.children.first()?.spi_in));
                let commands = [
                    None,
                    Some(SaCommand::RekeyIke(spi_r)),
                    child.map(|child| SaCommand::RekeyChild(spi_r, child)),
                ];
                if let Some(command) = commands[usize::from(action) - 1] {
                    world.gateway.engine(|endpoint, ctx| endpoint.command(command, ctx));
                }
                world.pass(1_000 * octets.len() as u64);
                continue;
            }
            4 => match world.to_client.pop_back().and_then(|sent| Header::peek(&sent.octets)) {
                Some(sent) => Header { initiator: true, response: true, ..sent },
                None => continue,
            },
            exchange => request(ExchangeType(exchange)),
        };
        let Some((&first, chain)) = octets.split_first() else { continue };
        let Ok(payloads) = Payloads::parse(PayloadType(first), chain) else { continue };
        let Ok(octets) = Message { header, payloads, encrypted: None }.seal(&mut key) else { continue };
        let responses = world.gateway.deliver(&Datagram::new(local, gateway, octets));
        world.to_client.extend(responses);
        assert!(!is_unauthenticated || world.gateway.records.is_empty());
    }
}

/// Imports arbitrary half-open IKE SA state from another node. Imported state must survive another export and import.
pub fn handover(data: &[u8]) {
    let guard = Guard { segment: Segment(0), epoch: Epoch(2), incarnation: Incarnation(9) };
    let mut lab = Lab::with(policy());
    lab.now = 60_000;
    lab.engine(|_, ctx| {
        let (mut one, mut next) = (Endpoint::new(guard, ctx), Endpoint::new(guard, ctx));
        let _ = one.import(&Secret::from_slice(data), 0, ctx);
        next.import(&one.export(ctx), 0, ctx).expect("exported state can be imported");
        assert_eq!(one.half_open(), next.half_open());
    });
}

/// Sends arbitrary inner packets from a client. None may be accepted with a foreign source address (I8) or twice (I7),
/// and a preceding forgery with a higher sequence number must not move the window.
pub fn inbound(data: &[u8]) {
    let mut world = World::up(config(), policy());
    let record = world.established().remove(0);
    let (ike, child, path) = (record.spi, record.children[0].clone(), record.path);
    let mut table = Table::new();
    table.serve(ike.segment(), Epoch(1)).expect("the first epoch");
    table.install(Install::new(ike, child, path), &mut world.rng).expect("the Child SA is in this segment");
    let mut sources = |mut packet: Vec<u8>, tos: u8| {
        let arrivals = [Arrival { range: 0..packet.len(), peer: path.peer, tos }];
        let (origin, mut sources) = (Origin { local: path.local, udp: true }, Vec::new());
        table.open(world.now, origin, &mut packet, &arrivals, &mut |arena, inner| {
            sources.push(source(&arena[inner]))
        });
        sources
    };
    let mut packet = Vec::new();
    for (tos, inner) in steps(data) {
        if world.client.seal(inner, &mut packet) {
            let mut forged = packet.clone();
            forged[5] ^= 1;
            assert!(sources(forged, tos).is_empty());
            assert!(sources(packet.clone(), tos).iter().all(|from| record.inner_addresses.contains(from)));
            assert!(sources(packet.clone(), tos).is_empty());
        }
    }
    assert!(world.client.seal(&crate::common::world::inner_packet(), &mut packet));
    assert_eq!(sources(packet, 0).len(), 1);
}

fn source(packet: &[u8]) -> std::net::IpAddr {
    match packet[0] >> 4 {
        4 => std::array::from_fn::<u8, 4, _>(|at| packet[12 + at]).into(),
        _ => std::array::from_fn::<u8, 16, _>(|at| packet[8 + at]).into(),
    }
}
