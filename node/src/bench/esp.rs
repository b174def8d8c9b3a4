//! `pontoon bench esp`: what a packet costs that is sealed or opened, by suite and length.
//!
//! The tunnel is a real one, of our client to the gateway's engine, and the packets take the gateway's own way through
//! `ipsec::esp`: the choice of the SA, numbers, selectors, window. Sockets and the device are not on it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use crypto::rng::OsRng;
use ipsec::client::Client;
use ipsec::esp::{Arrival, Flow, Install, Origin, Replay, Table, checksum};
use ipsec::policy::{EspProposal, suites};
use ipsec::record::{Block, ChildRecord, IkeRecord};
use ipsec::types::{EspSeq, Millis};
use serde::Serialize;

use super::authentication::Method;
use super::gateway::Gateway;
use super::results::{Cost, Lap, Limit, Taken, each_us, in_turn, lap};
use crate::config::units::grouped;
use crate::output::Rows;

/// Inner packets: a voice packet, a middling one, and what fits into an Ethernet frame with all headers around it.
const LENGTHS: [usize; 3] = [100, 576, 1_400];

/// Packets within one look at the clock, as they come out of a socket or a super-packet.
const BATCH: usize = 45;

/// More numbers than any run uses.
const NUMBERS: EspSeq = EspSeq(1 << 30);

const SERVER: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 5);
const PATH_MTU: usize = 1_500;
const NOW: Millis = Millis(1);

#[derive(Debug, Serialize)]
pub struct Figures {
    rounds: u32,
    esp: Vec<Figure>,
}

#[derive(Debug, Serialize)]
struct Figure {
    suite: String,
    /// Of the inner packet.
    octets: usize,
    seal: Option<Cost>,
    open: Option<Cost>,
    fault: Option<String>,
}

pub fn measure(rounds: u32, limit: Limit) -> (Figures, super::Course) {
    let suites = suites::modern_esp();
    let cases = suites.iter().flat_map(|suite| LENGTHS.map(|octets| (*suite, octets)));
    let taken = in_turn(cases, rounds, limit, |&(suite, octets)| {
        let mut tunnel = Tunnel::new(suite, octets)?;
        Ok([each_us(|| tunnel.seal())?, each_us(|| tunnel.open())?])
    });
    let course = super::Course::of(&taken);
    let figure = |Taken { case: (suite, octets), costs, .. }: Taken<(EspProposal, usize), 2>| {
        let (costs, fault) = super::apart(costs);
        let [seal, open] = costs.map_or([None; 2], |costs| costs.map(Some));
        Figure { suite: suite.protection.to_string(), octets, seal, open, fault }
    };
    (Figures { rounds, esp: taken.into_iter().map(figure).collect() }, course)
}

impl Figures {
    pub fn text(&self) -> String {
        let heads =
            ["suite", "octets>", "sealed/s>", "Gbit/s>", "cpu ns>", "opened/s>", "Gbit/s>", "cpu ns>", ""];
        self.table(&heads, grouped).table()
    }

    pub fn rows(&self) -> Rows {
        let heads = [
            "suite",
            "octets",
            "seal_per_second",
            "seal_gbit_per_s",
            "seal_cpu_ns",
            "open_per_second",
            "open_gbit_per_s",
            "open_cpu_ns",
            "fault",
        ];
        self.table(&heads, |number| number.to_string())
    }

    fn table(&self, heads: &[&'static str], whole: fn(u64) -> String) -> Rows {
        let mut rows = Rows::new(heads);
        for Figure { suite, octets, seal, open, fault } in &self.esp {
            let mut row = vec![suite.clone(), octets.to_string()];
            for cost in [seal, open] {
                row.extend(match cost {
                    Some(Cost { cpu_us, per_second }) => [
                        whole(per_second.round() as u64),
                        format!("{:.1}", per_second * *octets as f64 * 8.0 / 1e9),
                        format!("{:.0}", cpu_us * 1e3),
                    ],
                    None => ["-"; 3].map(str::to_owned),
                });
            }
            row.push(fault.clone().unwrap_or_default());
            rows.push(row);
        }
        rows
    }
}

/// Both ends of one child SA, and a packet for each way.
struct Tunnel {
    table: Table,
    client: Client,
    flow: Flow,
    down: Vec<u8>,
    up: Vec<u8>,
    origin: Origin,
    peer: SocketAddr,
    sealed: Vec<u8>,
    arena: Vec<u8>,
    arrivals: Vec<Arrival>,
}

impl Tunnel {
    fn new(suite: EspProposal, octets: usize) -> Result<Tunnel, String> {
        let (source, mut guest) = Method::Psk.prepare()?;
        guest.config.esp = vec![EspProposal { esn: Some(false), ..suite }];
        let mut gateway = Gateway::new(&source)?;
        let client = gateway.connect(&guest)?.client;
        let record = gateway.records().next().ok_or("the gateway has no IKE SA")?;
        let Some(&IpAddr::V4(inner)) = client.addresses().first() else {
            return Err("the client has no address".to_owned());
        };
        let down = packet(SERVER, inner, octets);
        let mut tunnel = Tunnel {
            table: install(record)?,
            client,
            flow: Flow::of(&down).map_err(|_| "the packet cannot be read")?,
            down,
            up: packet(inner, SERVER, octets),
            origin: Origin { local: record.path.local, udp: true },
            peer: record.path.peer,
            sealed: Vec::new(),
            arena: Vec::new(),
            arrivals: Vec::new(),
        };
        tunnel.seal()?;
        // What the gateway has sealed last is still there, and the client must be able to read it.
        let last = tunnel.arena.len() / BATCH * (BATCH - 1);
        match tunnel.client.open(&mut tunnel.arena[last..], NOW) {
            Some(inner) if inner == tunnel.down => Ok(tunnel),
            _ => Err("the client does not read what the gateway has sealed".to_owned()),
        }
    }

    fn seal(&mut self) -> Result<Lap, String> {
        let Tunnel { table, flow, down, arena, .. } = self;
        let refused = |reason: ipsec::esp::DropReason| format!("not sealed: {}", reason.label());
        let child = table.select(flow).map_err(refused)?;
        let len = table.sealer(child, NOW).map_err(refused)?.sealed_len(down.len());
        arena.resize(BATCH * len, 0);
        let (sealed, lap) = lap(BATCH as u64, || {
            let child = table.select(flow)?;
            let mut sealer = table.sealer(child, NOW)?;
            arena.chunks_exact_mut(len).try_for_each(|slot| sealer.seal(down, slot).map(drop))
        });
        table.events().for_each(drop);
        sealed.map_err(refused).map(|()| lap)
    }

    /// The client seals them, which is not counted.
    fn open(&mut self) -> Result<Lap, String> {
        let Tunnel { table, client, up, origin, peer, sealed, arena, arrivals, .. } = self;
        arena.clear();
        arrivals.clear();
        for _ in 0..BATCH {
            if !client.seal(up, sealed) {
                return Err("the client has no number left".to_owned());
            }
            let start = arena.len();
            arena.extend_from_slice(sealed);
            arrivals.push(Arrival { range: start..arena.len(), peer: *peer, tos: 0 });
        }
        let mut opened = 0;
        let ((), lap) = lap(BATCH as u64, || {
            table.open(NOW, *origin, arena, arrivals, &mut |_, inner| {
                opened += usize::from(inner.len() == up.len())
            });
        });
        table.events().for_each(drop);
        if opened == BATCH { Ok(lap) } else { Err(format!("{opened} of {BATCH} packets were opened")) }
    }
}

/// The packet side of the only child of an IKE SA.
fn install(record: &IkeRecord) -> Result<Table, String> {
    let child = record.children.first().ok_or("the gateway has no child SA")?;
    let epoch = child.block.epoch;
    let block = Block { epoch, first: EspSeq(1), last: NUMBERS };
    let mut table = Table::new();
    let refused = |refused: ipsec::esp::Refused| format!("the child SA is not taken: {refused:?}");
    table.serve(child.spi_in.segment(), epoch).map_err(refused)?;
    let install = Install {
        ike: record.spi,
        child: ChildRecord { block, ..child.clone() },
        path: record.path,
        rekey_octets: 0,
        path_mtu: PATH_MTU,
        replay: Replay::Fresh,
        stats: Arc::default(),
    };
    table.install(install, &mut OsRng).map_err(refused)?;
    Ok(table)
}

/// A UDP datagram in an IPv4 packet of `octets`, as far as anybody looks at it here.
fn packet(source: Ipv4Addr, destination: Ipv4Addr, octets: usize) -> Vec<u8> {
    const HEADER: usize = 20;
    let mut packet = vec![0x45, 0, (octets >> 8) as u8, octets as u8, 0, 0, 0x40, 0, 64, 17, 0, 0];
    packet.extend(source.octets());
    packet.extend(destination.octets());
    let sum = checksum::of(&packet);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
    packet.extend([0x10, 0, 0x10, 0]);
    packet.extend(((octets - HEADER) as u16).to_be_bytes());
    packet.resize(octets, 0);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_every_suite_and_length_pass_both_ways() {
        for suite in suites::modern_esp() {
            for octets in LENGTHS {
                let mut tunnel = Tunnel::new(suite, octets).unwrap_or_else(|why| panic!("{suite:?}: {why}"));
                let laps = [tunnel.seal().unwrap(), tunnel.open().unwrap(), tunnel.open().unwrap()];
                assert!(laps.iter().all(|lap| lap.times == BATCH as u64));
            }
        }
    }

    #[test]
    fn a_figure_that_there_is_not_has_its_reason() {
        let cost = Some(Cost { cpu_us: 0.5, per_second: 2e6 });
        let figure = |seal, fault: Option<&str>| Figure {
            suite: "aes128gcm16".into(),
            octets: 1_000,
            seal,
            open: seal,
            fault: fault.map(str::to_owned),
        };
        let figures =
            Figures { rounds: 5, esp: vec![figure(cost, None), figure(None, Some("it is broken"))] };
        assert_eq!(
            figures.text(),
            "\
SUITE        OCTETS   SEALED/S  GBIT/S  CPU NS   OPENED/S  GBIT/S  CPU NS
aes128gcm16    1000  2,000,000    16.0     500  2,000,000    16.0     500
aes128gcm16    1000          -       -       -          -       -       -  it is broken
"
        );
        assert!(
            figures.rows().tsv().contains("aes128gcm16\t1000\t2000000\t16.0\t500\t2000000\t16.0\t500\t\n")
        );
    }
}
