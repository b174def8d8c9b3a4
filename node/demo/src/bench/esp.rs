//! `pontoon bench esp`: the cost of sealing and opening a packet, by suite and length.
//!
//! The tunnel is negotiated between the built-in client and the gateway's engine. Packets take the gateway's path
//! through `ipsec::esp`: SA selection, sequence numbers, selectors and the anti-replay window. Socket and TUN I/O is
//! excluded.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use crypto::rng::OsRng;
use ipsec::client::Client;
use ipsec::esp::{Arrival, Flow, Install, Origin, Table};
use ipsec::policy::{EspProposal, suites};
use ipsec::record::{Block, ChildRecord, IkeRecord};
use ipsec::types::{EspSeq, Millis};
use node_api::output::Rows;
use node_config::units::grouped;
use node_io::client_driver::udp_packet;
use serde::Serialize;

use super::authentication::AuthMethod;
use super::gateway::Gateway;
use super::results::{CaseResult, Cost, Deadline, Sample, mean_us, measure_cases, timed};

/// Inner packet lengths: voice, medium, and one that fills an Ethernet frame after encapsulation.
const LENGTHS: [usize; 3] = [100, 576, 1_400];

/// Packets per timed batch, as read from a socket or a super-packet.
const BATCH: usize = 45;

/// More sequence numbers than any run uses.
const LAST_SEQ: EspSeq = EspSeq(1 << 30);

const SERVER: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 5);
const NOW: Millis = Millis(1);

#[derive(Debug, Serialize)]
pub struct EspResults {
    rounds: u32,
    esp: Vec<EspResult>,
}

#[derive(Debug, Serialize)]
struct EspResult {
    suite: String,
    /// Length of the inner packet.
    octets: usize,
    seal: Option<Cost>,
    open: Option<Cost>,
    fault: Option<String>,
}

pub fn measure(rounds: u32, limit: Deadline) -> (EspResults, super::RunStatus) {
    let suites = suites::modern_esp();
    let cases = suites.iter().flat_map(|suite| LENGTHS.map(|octets| (*suite, octets)));
    let taken = measure_cases(cases, rounds, limit, |&(suite, octets)| {
        let mut tunnel = Tunnel::new(suite, octets)?;
        Ok([mean_us(|| tunnel.seal())?, mean_us(|| tunnel.open())?])
    });
    let status = super::RunStatus::of(&taken);
    let figure = |CaseResult { case: (suite, octets), costs, .. }: CaseResult<(EspProposal, usize), 2>| {
        let (costs, fault) = (costs.clone().ok(), costs.err());
        let [seal, open] = costs.map_or([None; 2], |costs| costs.map(Some));
        EspResult { suite: suite.protection.to_string(), octets, seal, open, fault }
    };
    (EspResults { rounds, esp: taken.into_iter().map(figure).collect() }, status)
}

impl EspResults {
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
        for EspResult { suite, octets, seal, open, fault } in &self.esp {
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

/// Both ends of one Child SA, and a packet for each direction.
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
        let (source, mut test_client) = AuthMethod::Psk.prepare()?;
        test_client.config.esp = vec![EspProposal { esn: Some(false), ..suite }];
        let mut gateway = Gateway::new(&source)?;
        let client = gateway.connect(&test_client)?.client;
        let record = gateway.records().next().ok_or("the gateway has no IKE SA")?;
        let Some(&IpAddr::V4(inner)) = client.addresses().first() else {
            return Err("the client has no address".to_owned());
        };
        let packet = |from, to| udp_packet(from, SocketAddrV4::new(to, 4_096), octets as u16);
        let down = packet(SERVER, inner);
        let mut tunnel = Tunnel {
            table: install(record)?,
            client,
            flow: Flow::of(&down).map_err(|_| "cannot parse the packet")?,
            down,
            up: packet(inner, SERVER),
            origin: Origin { local: record.path.local, udp: true },
            peer: record.path.peer,
            sealed: Vec::new(),
            arena: Vec::new(),
            arrivals: Vec::new(),
        };
        tunnel.seal()?;
        // The arena still holds the last sealed packet; check that the client can open it.
        let last = tunnel.arena.len() / BATCH * (BATCH - 1);
        match tunnel.client.open(&mut tunnel.arena[last..], NOW) {
            Some(inner) if inner == tunnel.down => Ok(tunnel),
            _ => Err("the client cannot open the gateway's packet".to_owned()),
        }
    }

    fn seal(&mut self) -> Result<Sample, String> {
        let Tunnel { table, flow, down, arena, .. } = self;
        let refused = |reason: ipsec::esp::DropReason| format!("cannot seal: {}", reason.label());
        let child = table.select(flow).map_err(refused)?;
        let len = table.sealer(child, NOW).map_err(refused)?.sealed_len(down.len());
        arena.resize(BATCH * len, 0);
        let (sealed, sample) = timed(BATCH as u64, || {
            let child = table.select(flow)?;
            let mut sealer = table.sealer(child, NOW)?;
            arena.chunks_exact_mut(len).try_for_each(|slot| sealer.seal(down, slot).map(drop))
        });
        table.events().for_each(drop);
        sealed.map_err(refused).map(|()| sample)
    }

    /// Times the opening of one batch. The client's sealing is not timed.
    fn open(&mut self) -> Result<Sample, String> {
        let Tunnel { table, client, up, origin, peer, sealed, arena, arrivals, .. } = self;
        arena.clear();
        arrivals.clear();
        for _ in 0..BATCH {
            if !client.seal(up, sealed) {
                return Err("the client ran out of sequence numbers".to_owned());
            }
            let start = arena.len();
            arena.extend_from_slice(sealed);
            arrivals.push(Arrival { range: start..arena.len(), peer: *peer, tos: 0 });
        }
        let mut opened = 0;
        let ((), sample) = timed(BATCH as u64, || {
            table.open(NOW, *origin, arena, arrivals, &mut |_, inner| {
                opened += usize::from(inner.len() == up.len())
            });
        });
        table.events().for_each(drop);
        if opened == BATCH { Ok(sample) } else { Err(format!("{opened} of {BATCH} packets were opened")) }
    }
}

/// Builds an ESP table with the IKE SA's only Child SA.
fn install(record: &IkeRecord) -> Result<Table, String> {
    let child = record.children.first().ok_or("the gateway has no Child SA")?;
    let epoch = child.block.epoch;
    let block = Block { epoch, first: EspSeq(1), last: LAST_SEQ };
    let mut table = Table::new();
    let refused = |refused: ipsec::esp::TableError| format!("cannot install the Child SA: {refused:?}");
    table.serve(child.spi_in.segment(), epoch).map_err(refused)?;
    let install = Install::new(record.spi, ChildRecord { block, ..child.clone() }, record.path);
    table.install(install, &mut OsRng).map_err(refused)?;
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_every_suite_and_length_pass_both_ways() {
        for suite in suites::modern_esp() {
            for octets in LENGTHS {
                let mut tunnel = Tunnel::new(suite, octets).unwrap_or_else(|why| panic!("{suite:?}: {why}"));
                let samples = [tunnel.seal().unwrap(), tunnel.open().unwrap(), tunnel.open().unwrap()];
                assert!(samples.iter().all(|sample| sample.times == BATCH as u64));
            }
        }
    }

    #[test]
    fn missing_result_shows_its_reason() {
        let cost = Some(Cost { cpu_us: 0.5, per_second: 2e6 });
        let figure = |seal, fault: Option<&str>| EspResult {
            suite: "aes128gcm16".into(),
            octets: 1_000,
            seal,
            open: seal,
            fault: fault.map(str::to_owned),
        };
        let results =
            EspResults { rounds: 5, esp: vec![figure(cost, None), figure(None, Some("it is broken"))] };
        assert_eq!(
            results.text(),
            "\
SUITE        OCTETS   SEALED/S  GBIT/S  CPU NS   OPENED/S  GBIT/S  CPU NS
aes128gcm16    1000  2,000,000    16.0     500  2,000,000    16.0     500
aes128gcm16    1000          -       -       -          -       -       -  it is broken
"
        );
        assert!(
            results.rows().tsv().contains("aes128gcm16\t1000\t2000000\t16.0\t500\t2000000\t16.0\t500\t\n")
        );
    }
}
