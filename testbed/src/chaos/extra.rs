//! What a cluster has to do besides the steady load while things break: one kind a run, by its seed or by name.
//!
//! | name | what it is | what it is for |
//! |---|---|---|
//! | steady | nothing more | |
//! | storm | guests that connect, rekey and go without a pause, and lose messages and send them twice | IKE windows, replies that are repeated |
//! | fast | thousands of packets a second for one client | an SA that uses up block after block |
//! | tiny | blocks of 8 to 64 numbers and bursts of more, a snapshot each 200 entries (`ipsec::tiny`) | blocks used up, snapshots taken over |
//! | moves | segments with tunnels move all the time while a fault lasts | planned moves beside takeovers |
//! | idle | tunnels that say nothing | what nobody looks at must still be there |

use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crypto::rng::{Rng as _, SeededRng};

use super::exercised::{block_waits, most_blocks};
use super::storm::{self, Stormed};
use super::work::Work;
use crate::ensure;
use crate::fixtures::cluster::Bridge;
use crate::fixtures::tunnels::Tunnels;
use crate::net::world::cluster::Cluster;
use crate::net::world::pontoon::{Build, Tool};
use crate::net::world::{SERVER, echo_from, eventually};
use crate::support::outcome::{Context, Result};

/// Guests of a storm.
const GUESTS: u64 = 6;

/// A block is used up every two or three seconds.
const FAST: Pace = Pace { per_second: 4_000, pause: Duration::from_millis(2) };
/// 200 at once, more than three tiny blocks hold. The steady load does not outrun them unless a commit happens to be slow.
const BURSTS: Pace = Pace { per_second: 400, pause: Duration::from_millis(500) };
/// The discard service (RFC 863).
const DISCARD: u16 = 9;
/// Steps of one SA's blocks that show that it crossed many.
pub const MANY_BLOCKS: usize = 4;
const CROSSED_WITHIN: Duration = Duration::from_secs(30);

const IDLE: usize = 40;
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

    pub fn word(self) -> &'static str {
        match self {
            Load::Steady => "steady",
            Load::Storm => "storm",
            Load::Fast => "fast",
            Load::Tiny => "tiny",
            Load::Moves => "moves",
            Load::Idle => "idle",
        }
    }

    /// Which program the nodes run.
    pub fn build(self) -> Build {
        if self == Load::Tiny { Build::Tiny } else { Build::Current }
    }
}

/// How packets go to one client: after each pause, all that have become due.
#[derive(Clone, Copy)]
struct Pace {
    per_second: u32,
    pause: Duration,
}

/// The load under way.
pub enum Extra {
    Nothing,
    Storm(Work<Stormed>),
    Fast(Work<u64>),
    Bursts(Work<u64>),
    Moves(Work<u64>, Arc<Mutex<Option<Tool>>>),
    Idle(Tunnels),
}

impl Extra {
    /// `steady`: the inner addresses of tunnels that carry the steady load.
    pub fn begin(load: Load, bridge: &Bridge, steady: &[IpAddr], seed: u64) -> Result<Extra> {
        let Bridge { client, cluster } = bridge;
        Ok(match load {
            Load::Steady => Extra::Nothing,
            Load::Storm => {
                let mut work = Work::new();
                for number in 0..GUESTS {
                    let dice = SeededRng::new(seed ^ number);
                    work = work.and(&cluster.client, move |ending| storm::guest(number, dice, ending))?;
                }
                Extra::Storm(work)
            }
            Load::Fast => Extra::Fast(pouring(cluster, steady, FAST)?),
            Load::Tiny => {
                // A tunnel of their own: what waited behind them would be taken for the silence of a fault.
                let tunnel = Tunnels::named(client, "bursts", 1)?;
                Extra::Bursts(pouring(cluster, tunnel.addresses(), BURSTS)?)
            }
            Load::Moves => {
                let segments: Vec<u8> =
                    client.sas()?.iter().map(|sa| segment_of(&sa.spi_r)).collect::<Result<_>>()?;
                let names: Vec<String> = cluster.edges().map(|edge| edge.to_string()).collect();
                let by = Arc::new(Mutex::new(None));
                let (dice, told) = (SeededRng::new(seed), by.clone());
                let shuffle = move |ending: &AtomicBool| shuffle(&segments, &names, dice, &told, ending);
                Extra::Moves(Work::new().and(&cluster.client, shuffle)?, by)
            }
            Load::Idle => Extra::Idle(Tunnels::named(client, "idle", IDLE)?),
        })
    }

    /// From now on segments are moved by this node, or not at all.
    pub fn moves_by(&self, tool: Option<Tool>) {
        if let Extra::Moves(_, by) = self {
            *by.lock().unwrap_or_else(PoisonError::into_inner) = tool;
        }
    }

    /// Ends it, and says what it came to; an error when that is not what it is for.
    pub fn end(self, bridge: &Bridge) -> Result<String> {
        match self {
            Extra::Nothing => Ok("no other load".into()),
            Extra::Storm(work) => {
                let all = work.end()?.into_iter().fold(Stormed::default(), Stormed::and);
                ensure!(all.is_one(), "rejected: no storm: {all}");
                Ok(format!("storm: {all}"))
            }
            Extra::Fast(work) => {
                // How large the blocks are, and so how soon one is used up, follows the pace that this machine can keep.
                eventually(CROSSED_WITHIN, || {
                    let blocks = most_blocks(&bridge.cluster)?;
                    ensure!(blocks >= MANY_BLOCKS, "no SA has had more than {blocks} blocks");
                    Ok(())
                })?;
                Ok(format!("fast: {} packets for one client", work.end()?.iter().sum::<u64>()))
            }
            Extra::Bursts(work) => {
                let (sent, waits) = (work.end()?.iter().sum::<u64>(), block_waits(&bridge.cluster)?);
                Ok(format!("tiny: {sent} packets in bursts for one client, {waits} waits for a block"))
            }
            Extra::Moves(work, _) => {
                let moves: u64 = work.end()?.iter().sum();
                ensure!(moves >= MOVES_MIN, "rejected: segments moved {moves} times");
                Ok(format!("moves: segments with tunnels were moved {moves} times"))
            }
            Extra::Idle(tunnels) => {
                let begun = Instant::now();
                for &from in tunnels.addresses() {
                    echo_from(&bridge.cluster.client, SERVER.into(), Some(from), 1)
                        .context(format!("an idle tunnel, {from}"))?;
                }
                let (count, took) = (tunnels.addresses().len(), begun.elapsed().as_millis());
                Ok(format!("idle: {count} tunnels that had said nothing carry at once, in {took} ms"))
            }
        }
    }
}

/// The server sends to the discard service of the last of these clients; it comes to the number of packets.
fn pouring(cluster: &Cluster, clients: &[IpAddr], pace: Pace) -> Result<Work<u64>> {
    let to = *clients.last().context("no tunnel")?;
    // Somebody listens, so that nothing comes back; what he has no room for is lost.
    let sink = cluster.client.within(move || UdpSocket::bind((to, DISCARD)))?.context("the load's sink")?;
    Work::new().and(&cluster.server, move |ending| {
        let poured = pour(to, pace, ending);
        drop(sink);
        poured
    })
}

fn pour(to: IpAddr, pace: Pace, ending: &AtomicBool) -> Result<u64> {
    let socket = UdpSocket::bind((SERVER, 0)).context("the server's socket")?;
    let (begun, mut sent) = (Instant::now(), 0);
    while !ending.load(Ordering::Relaxed) {
        let due = (begun.elapsed().as_secs_f64() * f64::from(pace.per_second)) as u64;
        for number in sent..due {
            // Where there is no way for a moment it is lost.
            let _ = socket.send_to(&number.to_be_bytes(), (to, DISCARD));
        }
        sent = due;
        std::thread::sleep(pace.pause);
    }
    Ok(sent)
}

/// Moves one segment after the other to any node; gives how often that was done.
fn shuffle(
    segments: &[u8],
    names: &[String],
    mut dice: SeededRng,
    by: &Mutex<Option<Tool>>,
    ending: &AtomicBool,
) -> Result<u64> {
    let mut moves = 0;
    while !ending.load(Ordering::Relaxed) {
        let tool = by.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(tool) = tool else {
            std::thread::sleep(Duration::from_millis(20));
            continue;
        };
        let segment = segments[dice.u32() as usize % segments.len()].to_string();
        let to = &names[dice.u32() as usize % names.len()];
        // Where the fault has hit either node it is refused, or comes to nothing.
        let told = tool.tell(&["-o", "json", "segments", "move", &segment, to])?;
        moves += u64::from(told.code == Some(0));
    }
    Ok(moves)
}

/// The top octet of the gateway's SPI.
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
    fn the_segment_is_in_the_spi() {
        assert_eq!(segment_of("0a00000000000001").unwrap(), 10);
        assert!(segment_of("edge").is_err());
    }
}
