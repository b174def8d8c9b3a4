//! Tests power loss and disk failures under real processes, on a test file system (`crate::common::mount`).
//!
//! A power loss drops all or part of the unsynced data, or tears a write. A failed sync discards its pending writes. A
//! disk can also become full. The write-ahead log loses nothing acknowledged and stops its node at the first error.
//! sled's behaviour is only reported, under a time limit.

use std::fs::File;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crypto::rng::{Rng, SeededRng};
use raft::store::Engine;
use raft::store::identity::Phase;

use crate::common::child::{ChildHistory, open, run_child, work_if_child};
use crate::common::commits::{assert_clean_exit, check, configure_child, run_if_child};
use crate::common::model::{LogContents, Model, bind};
use crate::common::mount::{DiskFault, Mounted};
use crate::common::{init_cluster, runtime, serial};

/// Mounts a disk, or returns `None` if this host cannot.
fn mounted(test: &str) -> Option<Mounted> {
    Mounted::new().map_err(|why| println!("skipped: {test}: {why}")).ok()
}

/// Makes the names in the disk's root directory durable.
fn sync_names(disk: &Mounted) {
    File::open(disk.path().parent().unwrap()).unwrap().sync_all().unwrap();
}

#[test]
fn acknowledged_writes_survive_power_cut() {
    work_if_child();
    let _alone = serial();
    let Some(disk) = mounted("acknowledged_writes_survive_power_cut") else { return };
    let mut rng = SeededRng::new(1);
    let mut model = create_log(&disk, Engine::Wal);
    let (mut acknowledged, mut operations) = (0, 0);
    for round in 0..40 {
        let history = run_until_power_cut(&disk, &mut rng);
        acknowledged += history.acknowledged;
        operations += history.operations.len();
        let opened = open(&disk.path(), Engine::Wal).unwrap_or_else(|error| panic!("round {round}: {error}"));
        let found = LogContents::read(&opened.log);
        let known = model.advance(&history.operations, history.acknowledged, &found);
        assert!(known.is_some(), "round {round}: {} acknowledged, {:?}", history.acknowledged, found.bounds);
    }
    println!("40 power cuts, {operations} operations, {acknowledged} acknowledged");
    assert!(acknowledged > 100, "the children acknowledged too few operations");
}

#[test]
fn replaced_file_survives_power_cut() {
    let _alone = serial();
    let Some(disk) = mounted("replaced_file_survives_power_cut") else { return };
    let (mut rng, dir) = (SeededRng::new(3), disk.path().join("ca"));
    let write = |content: &[u8]| raft::file::replace(&dir.join("crl"), content, raft::file::PUBLIC);
    let mut old = vec![0; 10_000];
    raft::file::create_dir(&dir).and_then(|()| write(&old)).unwrap();
    for round in 1..=60 {
        let fault = [DiskFault::Cut(1), DiskFault::Cut(2), DiskFault::None][usize::from(round % 3)];
        disk.inject(fault);
        let new = vec![round; 10_000];
        let is_written = write(&new).is_ok();
        disk.restore(&mut rng);
        let found = std::fs::read(dir.join("crl")).unwrap();
        assert!(found == new || !is_written && found == old, "round {round}");
        assert_eq!(is_written, fault == DiskFault::None, "round {round}");
        old = found;
    }
}

/// Creates a member's empty log on `disk`.
fn create_log(disk: &Mounted, engine: Engine) -> Model {
    bind(&disk.path(), Phase::Founding);
    drop(open(&disk.path(), engine).unwrap());
    bind(&disk.path(), Phase::Member);
    sync_names(disk);
    Model::default()
}

/// Runs a child on the log until the power is cut, then restores the power.
fn run_until_power_cut(disk: &Mounted, rng: &mut SeededRng) -> ChildHistory {
    disk.inject(DiskFault::Cut(1 + rng.u32() as usize % 40));
    let test = "power_cut::acknowledged_writes_survive_power_cut";
    let history = run_child(&disk.path(), test, rng.u64(), |child, _| {
        disk.wait_for_cut(|| child.try_wait().unwrap().is_some());
    });
    disk.restore(rng);
    history
}

#[test]
fn failing_disk_stops_node_without_data_loss() {
    run_if_child();
    let _alone = serial();
    let Some(disk) = mounted("failing_disk_stops_node_without_data_loss") else { return };
    let mut rng = SeededRng::new(2);
    runtime().block_on(async { init_cluster(&disk.path(), Engine::Wal).await.shutdown().await });
    sync_names(&disk);
    for (fault, reason) in [
        (DiskFault::FailSync(20), "Input/output error"),
        (DiskFault::FailSync(21), "Input/output error"),
        (DiskFault::Full(20), "No space left on device"),
        (DiskFault::Broken(30), "Input/output error"),
        (DiskFault::FailSync(50), "Input/output error"),
        (DiskFault::Full(50), "No space left on device"),
    ] {
        disk.inject(fault);
        let output = commit_until_exit(&disk, Engine::Wal, Duration::from_secs(120));
        let acknowledged = assert_clean_exit(&output.expect("the node exits"), reason);
        disk.restore(&mut rng);
        check(&disk.path(), acknowledged);
    }
}

/// Returns the output of a node that exits within `limit`. Otherwise kills it and returns `None`.
fn commit_until_exit(disk: &Mounted, engine: Engine, limit: Duration) -> Option<Output> {
    let output_file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    configure_child(
        &mut command,
        "power_cut::failing_disk_stops_node_without_data_loss",
        &disk.path(),
        engine,
    );
    let mut child = command.stdout(output_file.reopen().unwrap()).stderr(Stdio::null()).spawn().unwrap();
    let started = Instant::now();
    let status = loop {
        match child.try_wait().unwrap() {
            None if started.elapsed() < limit => std::thread::sleep(Duration::from_millis(10)),
            status => break status,
        }
    };
    if status.is_none() {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let stdout = std::fs::read(output_file.path()).unwrap();
    status.map(|status| Output { status, stdout, stderr: Vec::new() })
}

/// Reports sled's behaviour without asserting anything. The results show why sled is not the default.
#[test]
fn sled_behaviour_on_failing_disks_is_reported() {
    let _alone = serial();
    let test = "power_cut::sled_behaviour_on_failing_disks_is_reported";
    let Some(disk) = mounted(test) else { return };
    runtime().block_on(async { init_cluster(&disk.path(), Engine::Sled).await.shutdown().await });
    sync_names(&disk);
    check(&disk.path(), 0);
    for fault in [DiskFault::FailSync(30), DiskFault::Full(30), DiskFault::Broken(30)] {
        disk.inject(fault);
        let ended = commit_until_exit(&disk, Engine::Sled, Duration::from_secs(5)).is_some();
        println!("{fault:?}: {}", if ended { "the node exited" } else { "the node still hung after 5 s" });
        disk.restore(&mut SeededRng::new(3));
    }

    let mut rng = SeededRng::new(3);
    let (mut intact, mut lost, mut refused) = (0, 0, 0);
    for _ in 0..4 {
        let Some(disk) = mounted(test) else { return };
        let mut model = create_log(&disk, Engine::Sled);
        for _ in 0..5 {
            let history = run_until_power_cut(&disk, &mut rng);
            let Ok(opened) = open(&disk.path(), Engine::Sled) else {
                refused += 1;
                break;
            };
            if model
                .advance(&history.operations, history.acknowledged, &LogContents::read(&opened.log))
                .is_none()
            {
                lost += 1;
                break;
            }
            intact += 1;
        }
    }
    println!("after a power cut: {intact} intact, {refused} refused, {lost} with acknowledged data lost");
}
