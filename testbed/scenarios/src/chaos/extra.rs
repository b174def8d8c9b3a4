//! An additional load that runs beside the steady load during faults: one kind per run, chosen by seed or by name.
//!
//! | name | load | exercises |
//! |---|---|---|
//! | steady | none | |
//! | storm | clients that connect, rekey and disconnect continuously, losing and duplicating messages | IKE windows, retransmitted responses |
//! | fast | thousands of packets per second for one client | an SA that exhausts many blocks |
//! | tiny | blocks of 8 to 64 numbers, larger bursts, a snapshot every 200 entries (`ipsec::tiny`) | block exhaustion, snapshot installation |
//! | moves | segments with tunnels move continuously during each fault | planned moves concurrent with takeovers |
//! | idle | tunnels without traffic | survival of unused SAs |

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crypto::rng::{Rng as _, SeededRng};
use parking_lot::Mutex;
use testbed_net::fixtures::tunnels::Tunnels;
use testbed_net::world::pontoon::CliHandle;

use super::exercised::{block_waits, most_blocks};
use super::storm::{self, StormStats};
use super::work::Workers;
use crate::prelude::*;

/// Number of test clients in a storm.
const STORM_CLIENTS: u64 = 6;

/// Needs its second block after 75 s. The `tiny` load covers frequent renewals.
const FAST: Pace = Pace { per_second: 4_000, pause: Duration::from_millis(2) };
/// Bursts of 200 packets, more than three tiny blocks. The steady load exhausts a block only if a commit is slow.
const BURSTS: Pace = Pace { per_second: 400, pause: Duration::from_millis(500) };
/// The discard service (RFC 863).
const DISCARD: u16 = 9;
/// Number of blocks that one SA must use under the `fast` load.
pub const MANY_BLOCKS: usize = 2;
const MANY_BLOCKS_TIMEOUT: Duration = Duration::from_secs(120);

const IDLE_TUNNELS: usize = 40;
const MOVES_MIN: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    Steady,
    Storm,
    Fast,
    Tiny,
    Moves,
    Idle,
}

impl Load {
    pub const ALL: [Load; 6] = [Load::Steady, Load::Storm, Load::Fast, Load::Tiny, Load::Moves, Load::Idle];

    pub fn of_seed(seed: u64) -> Load {
        Load::ALL[SeededRng::new(!seed).u32() as usize % Load::ALL.len()]
    }

    pub fn name(self) -> &'static str {
        match self {
            Load::Steady => "steady",
            Load::Storm => "storm",
            Load::Fast => "fast",
            Load::Tiny => "tiny",
            Load::Moves => "moves",
            Load::Idle => "idle",
        }
    }

    /// Returns the build that the nodes run.
    pub fn build(self) -> Build {
        if self == Load::Tiny { Build::Tiny } else { Build::Current }
    }
}

/// A send rate to one client. After each pause, all packets that are due are sent.
#[derive(Clone, Copy)]
struct Pace {
    per_second: u32,
    pause: Duration,
}

/// A running additional load.
pub enum ExtraLoad {
    Nothing,
    Storm(Workers<StormStats>),
    Fast(Workers<u64>),
    Bursts(Workers<u64>),
    Moves(Workers<u64>, Arc<Mutex<Option<CliHandle>>>),
    Idle(Tunnels),
}

impl ExtraLoad {
    /// Starts `load`. `steady` holds the inner addresses of the tunnels that carry the steady load.
    pub fn start(load: Load, fixture: &ClusterFixture, steady: &[IpAddr], seed: u64) -> Result<ExtraLoad> {
        let ClusterFixture { client, cluster } = fixture;
        Ok(match load {
            Load::Steady => ExtraLoad::Nothing,
            Load::Storm => {
                let mut work = Workers::new();
                for number in 0..STORM_CLIENTS {
                    let rng = SeededRng::new(seed ^ number);
                    work = work.spawn(&cluster.client, move |stop| storm::run_client(number, rng, stop))?;
                }
                ExtraLoad::Storm(work)
            }
            Load::Fast => ExtraLoad::Fast(start_sender(cluster, steady, FAST)?),
            Load::Tiny => {
                // Use a separate tunnel: probes queued behind a burst would look like an outage.
                let tunnel = Tunnels::named(client, "bursts", 1)?;
                ExtraLoad::Bursts(start_sender(cluster, tunnel.addresses(), BURSTS)?)
            }
            Load::Moves => {
                let segments: Vec<u8> =
                    client.sas()?.iter().map(|sa| segment_of(&sa.spi_r)).collect::<Result<_>>()?;
                let names: Vec<String> = cluster.gateways().map(|edge| edge.to_string()).collect();
                let by = Arc::new(Mutex::new(None));
                let (rng, shared) = (SeededRng::new(seed), by.clone());
                let shuffle = move |stop: &AtomicBool| shuffle(&segments, &names, rng, &shared, stop);
                ExtraLoad::Moves(Workers::new().spawn(&cluster.client, shuffle)?, by)
            }
            Load::Idle => ExtraLoad::Idle(Tunnels::named(client, "idle", IDLE_TUNNELS)?),
        })
    }

    /// Sets the node that receives the move commands. `None` pauses the moves.
    pub fn set_move_node(&self, tool: Option<CliHandle>) {
        if let ExtraLoad::Moves(_, by) = self {
            *by.lock() = tool;
        }
    }

    /// Stops the load and returns a summary. Fails if the load did not reach its goal.
    pub fn end(self, fixture: &ClusterFixture) -> Result<String> {
        match self {
            ExtraLoad::Nothing => Ok("no other load".into()),
            ExtraLoad::Storm(work) => {
                let all = work.end()?.into_iter().fold(StormStats::default(), StormStats::merge);
                ensure!(all.is_sufficient(), "rejected: no storm: {all}");
                Ok(format!("storm: {all}"))
            }
            ExtraLoad::Fast(work) => {
                // The block size, and therefore the time to exhaust a block, depends on the rate that this machine
                // sustains.
                eventually(MANY_BLOCKS_TIMEOUT, || {
                    let blocks = most_blocks(&fixture.cluster)?;
                    ensure!(blocks >= MANY_BLOCKS, "no SA has had more than {blocks} blocks");
                    Ok(())
                })?;
                Ok(format!("fast: {} packets for one client", work.end()?.iter().sum::<u64>()))
            }
            ExtraLoad::Bursts(work) => {
                let (sent, waits) = (work.end()?.iter().sum::<u64>(), block_waits(&fixture.cluster)?);
                Ok(format!("tiny: {sent} packets in bursts for one client, {waits} waits for a block"))
            }
            ExtraLoad::Moves(work, _) => {
                let moves: u64 = work.end()?.iter().sum();
                ensure!(moves >= MOVES_MIN, "rejected: segments moved {moves} times");
                Ok(format!("moves: segments with tunnels were moved {moves} times"))
            }
            ExtraLoad::Idle(tunnels) => {
                let started = Instant::now();
                for &from in tunnels.addresses() {
                    echo_from(&fixture.cluster.client, SERVER.into(), Some(from), 1)
                        .context(format!("an idle tunnel, {from}"))?;
                }
                let (count, took) = (tunnels.addresses().len(), started.elapsed().as_millis());
                Ok(format!("idle: {count} idle tunnels carried traffic on the first attempt, in {took} ms"))
            }
        }
    }
}

/// Starts sending from the server to the discard port of the last client. The worker returns the packet count.
fn start_sender(cluster: &Cluster, clients: &[IpAddr], pace: Pace) -> Result<Workers<u64>> {
    let to = *clients.last().context("no tunnel")?;
    // Bind the port so that no ICMP errors return. The socket is never read and drops the excess.
    let sink = cluster.client.within(move || UdpSocket::bind((to, DISCARD)))?.context("the load's sink")?;
    Workers::new().spawn(&cluster.server, move |stop| {
        let sent = send_paced(to, pace, stop);
        drop(sink);
        sent
    })
}

fn send_paced(to: IpAddr, pace: Pace, stop: &AtomicBool) -> Result<u64> {
    let socket = UdpSocket::bind((SERVER, 0)).context("the server's socket")?;
    let (started, mut sent) = (Instant::now(), 0);
    while !stop.load(Ordering::Relaxed) {
        let due = (started.elapsed().as_secs_f64() * f64::from(pace.per_second)) as u64;
        for number in sent..due {
            // Packets are lost while there is no route.
            let _ = socket.send_to(&number.to_be_bytes(), (to, DISCARD));
        }
        sent = due;
        std::thread::sleep(pace.pause);
    }
    Ok(sent)
}

/// Keeps moving random segments to random nodes. Returns the number of successful moves.
fn shuffle(
    segments: &[u8],
    names: &[String],
    mut rng: SeededRng,
    by: &Mutex<Option<CliHandle>>,
    stop: &AtomicBool,
) -> Result<u64> {
    let mut moves = 0;
    while !stop.load(Ordering::Relaxed) {
        let tool = by.lock().clone();
        let Some(tool) = tool else {
            std::thread::sleep(Duration::from_millis(20));
            continue;
        };
        let segment = segments[rng.u32() as usize % segments.len()].to_string();
        let to = &names[rng.u32() as usize % names.len()];
        // The move is refused or has no effect if the fault has hit either node.
        let shared = tool.run(&["-o", "json", "segments", "move", &segment, to])?;
        moves += u64::from(shared.code == Some(0));
    }
    Ok(moves)
}

/// Returns the segment, which is the top octet of the gateway's SPI.
fn segment_of(spi: &str) -> Result<u8> {
    Ok((u64::from_str_radix(spi, 16).context(spi)? >> 56) as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_choose_every_load() {
        let drawn: Vec<Load> = (0..64).map(Load::of_seed).collect();
        assert!(Load::ALL.iter().all(|load| drawn.contains(load)));
        assert_eq!(Load::of_seed(7), Load::of_seed(7));
    }

    #[test]
    fn segment_is_top_octet_of_spi() {
        assert_eq!(segment_of("0a00000000000001").unwrap(), 10);
        assert!(segment_of("edge").is_err());
    }
}
