//! Measures the time to open a log of 50,000 entries in each engine: `cargo run --release -p raft --example log_start`.
//!
//! That many entries are retained after a snapshot. Each is read, verified and replayed before the log is used.

use std::error::Error;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use crypto::Secret;
use raft::metrics::Timings;
use raft::state::{ClusterId, NodeId};
use raft::store::identity::{DataDir, Identity, Phase};
use raft::store::{DiskLog, Engine, Entry, LogId, LogStore, Payload, Peer};

const ENTRIES: u64 = 50_000;
/// The approximate size of an IKE_AUTH entry.
const ENTRY_LEN: usize = 600;
/// Entries that share a flush.
const BATCH_LEN: u64 = 10;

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
    let data_dir = DataDir::acquire(dir, None)?;
    let keyring = Arc::new(data_dir.keyring()?);
    let open = |phase| {
        let identity = Identity {
            cluster: ClusterId([1; 16]),
            cluster_name: "bench".into(),
            node: NodeId(1),
            me: Peer::default(),
            phase,
        };
        DiskLog::open(&data_dir, &identity, keyring.clone(), Arc::new(Timings::default()), engine)
    };
    let log = open(Phase::Founding)?;
    let (done, outcomes) = mpsc::channel();
    for first in (0..ENTRIES).step_by(BATCH_LEN as usize) {
        let entry = |index| Entry {
            id: LogId { term: 1, node: 1, index },
            payload: Payload::Command(Arc::new(Secret::from(vec![index as u8; ENTRY_LEN]))),
        };
        let done = done.clone();
        let on_done = Box::new(move |outcome| drop(done.send(outcome)));
        log.append((first..first + BATCH_LEN).map(entry).collect(), on_done);
    }
    drop(done);
    outcomes.iter().collect::<Result<Vec<()>, _>>()?;
    let size = log.disk_bytes().ok_or("the log size is unavailable")? as f64 / f64::from(1 << 20);
    drop(log);
    for _ in 0..3 {
        let started = Instant::now();
        let log = open(Phase::Member)?;
        println!("{engine:?}: {ENTRIES} entries, {size:.0} MiB: open in {:.0?}", started.elapsed());
        drop(log);
    }
    Ok(())
}
