//! How long a log of 50,000 entries takes to open, in either engine: `cargo run --release -p raft --example log_start`.
//!
//! So many stay behind a snapshot. Each is read, verified and followed before anything counts on it.

use std::error::Error;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use crypto::Secret;
use raft::metrics::Timings;
use raft::state::{ClusterId, NodeId};
use raft::store::identity::{DataDir, Identity, Phase};
use raft::store::{DiskLog, Engine, Entry, LogId, LogStore, Payload, Peer};

const ENTRIES: u64 = 50_000;
/// About what an IKE_AUTH is in the log.
const ENTRY_LEN: usize = 600;
/// Entries that share a flush.
const TOGETHER: u64 = 10;

fn main() -> Result<(), Box<dyn Error>> {
    for engine in [Engine::Wal, Engine::Sled] {
        let dir = std::env::temp_dir().join(format!("pontoon-log-start-{}", std::process::id()));
        let measured = measure(&dir, engine);
        std::fs::remove_dir_all(&dir)?;
        measured?;
    }
    Ok(())
}

fn measure(dir: &std::path::Path, engine: Engine) -> Result<(), Box<dyn Error>> {
    let held = DataDir::take(dir, None)?;
    let vault = Arc::new(held.vault()?);
    let open = |phase| {
        let identity = Identity {
            cluster: ClusterId([1; 16]),
            cluster_name: "bench".into(),
            node: NodeId(1),
            me: Peer::default(),
            phase,
        };
        DiskLog::open(&held, &identity, vault.clone(), Arc::new(Timings::default()), engine)
    };
    let log = open(Phase::Founding)?;
    let (done, outcomes) = mpsc::channel();
    for first in (0..ENTRIES).step_by(TOGETHER as usize) {
        let entry = |index| Entry {
            id: LogId { term: 1, node: 1, index },
            payload: Payload::Command(Arc::new(Secret::from(vec![index as u8; ENTRY_LEN]))),
        };
        let done = done.clone();
        let told = Box::new(move |outcome| drop(done.send(outcome)));
        log.append((first..first + TOGETHER).map(entry).collect(), told);
    }
    drop(done);
    outcomes.iter().collect::<Result<Vec<()>, _>>()?;
    let size = log.disk_octets().ok_or("the log does not tell its size")? as f64 / f64::from(1 << 20);
    drop(log);
    for _ in 0..3 {
        let begun = Instant::now();
        let log = open(Phase::Member)?;
        println!("{engine:?}: {ENTRIES} entries, {size:.0} MiB: open in {:.0?}", begun.elapsed());
        drop(log);
    }
    Ok(())
}
