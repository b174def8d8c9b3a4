//! Tests kill -9 at random moments: acknowledged operations survive, nothing spurious appears, and the vote never
//! regresses.
//!
//! The parent opens the store after each kill. The log must be the result of the child's first n operations, where n
//! covers all acknowledged ones (`crate::common::child`, `crate::common::model`).
//!
//! Runs 200 rounds on the write-ahead log and a tenth of that on sled. `PONTOON_KILL_ROUNDS` and `PONTOON_KILL_SEED`
//! override the count and the seed.

use std::sync::mpsc::Receiver;
use std::time::Duration;

use crypto::rng::{Rng, SeededRng};
use raft::store::Engine;
use raft::store::identity::Phase;

use crate::common::child::{ChildHistory, open, run_child, work_if_child};
use crate::common::model::{LogContents, Model, bind};
use crate::common::serial;

#[test]
#[ignore = "slow"]
fn acknowledged_writes_survive_sigkill() {
    work_if_child();
    kill(Engine::Wal, number("PONTOON_KILL_ROUNDS", 200));
}

#[test]
fn nothing_acknowledged_is_lost_by_kill_9_on_sled() {
    kill(Engine::Sled, number("PONTOON_KILL_ROUNDS", 200) / 10);
}

fn kill(engine: Engine, rounds: u64) {
    let _alone = serial();
    let seed = number("PONTOON_KILL_SEED", 1);
    let dir = tempfile::tempdir().unwrap();
    let mut rng = SeededRng::new(seed);
    let mut model = Model::default();
    let mut total = Counts::default();
    bind(dir.path(), Phase::Founding);
    // The log keeps this engine from now on, regardless of the one requested.
    drop(open(dir.path(), engine).unwrap());
    bind(dir.path(), Phase::Member);
    for round in 0..rounds {
        let after = Duration::from_micros(u64::from(rng.u32() % 250_000));
        let moment = |_: &mut _, opened: &Receiver<()>| {
            opened.recv_timeout(Duration::from_secs(60)).expect("the child opens the store");
            std::thread::sleep(after);
        };
        let test = "kill::acknowledged_writes_survive_sigkill";
        let ChildHistory { operations, acknowledged } =
            run_child(dir.path(), test, seed * 1_000_003 + round, moment);
        total.operations += operations.len();
        total.acknowledged += acknowledged;
        let found = LogContents::read(&open(dir.path(), Engine::default()).unwrap().log);
        let matched = model.advance(&operations, acknowledged, &found);
        match matched {
            Some(applied) => total.unacknowledged_kept += applied - acknowledged,
            None => panic!(
                "round {round}, seed {seed}: {} operations, {acknowledged} acknowledged, but the log \
                 matches no valid prefix of them: {:?}, {} entries",
                operations.len(),
                found.bounds,
                found.entries.len()
            ),
        }
    }
    assert_eq!(dir.path().join("log/db").exists(), engine == Engine::Sled);
    println!("{engine:?}: {rounds} kills: {total:?}, {} entries at the end", model.entries.len());
    assert!(total.acknowledged as u64 > rounds, "the child acknowledged too few operations");
}

#[derive(Debug, Default)]
struct Counts {
    operations: usize,
    acknowledged: usize,
    unacknowledged_kept: usize,
}

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect(variable))
}
