//! Tests a full disk: the node exits with a clear error, loses nothing that it acknowledged, and starts normally once
//! there is space again.
//!
//! The child is this test binary, run either under a file size limit or on a small private tmpfs.

use std::path::Path;
use std::process::{Command, Output};

use raft::store::Engine;

use crate::common::commits::{assert_clean_exit, check, configure_child, run_if_child};
use crate::common::{init_cluster, runtime, serial};

#[test]
fn file_limit_stops_node_without_data_loss() {
    run_if_child();
    [Engine::Wal, Engine::Sled].into_iter().for_each(limit_files);
}

fn limit_files(engine: Engine) {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async { init_cluster(dir.path(), engine).await.shutdown().await });
    // The limit is in blocks of 1,024 bytes. SIGXFSZ is ignored, so that the write fails instead.
    let output =
        run("trap '' XFSZ; ulimit -f 3000; \"$0\" \"$@\"; exec \"$0\" \"$@\"", dir.path(), engine, &[]);
    let acknowledged = assert_clean_exit(&output, "File too large");
    check(dir.path(), acknowledged);
}

#[test]
fn full_disk_stops_node_without_data_loss() {
    [Engine::Wal, Engine::Sled].into_iter().for_each(fill_disk);
}

fn fill_disk(engine: Engine) {
    let _alone = serial();
    let dir = tempfile::tempdir().unwrap();
    let (mount, small, kept) = (dir.path().join("m"), dir.path().join("m/d"), dir.path().join("kept"));
    std::fs::create_dir(&mount).unwrap();
    let namespace = ["unshare", "--user", "--map-root-user", "--mount"];
    let probe = Command::new("sh")
        .args(["-c", "exec unshare --user --map-root-user --mount mount -t tmpfs none \"$0\""])
        .arg(&mount)
        .output();
    if !probe.as_ref().is_ok_and(|output| output.status.success()) {
        println!("skipped full_disk_stops_node_without_data_loss: no user namespace with a tmpfs: {probe:?}");
        return;
    }
    // The tmpfs disappears with its namespace, so its contents are copied out at the end.
    let script = format!(
        "mount -t tmpfs -o size=4m none '{}' || exit 2; \"$0\" \"$@\"; \"$0\" \"$@\"; status=$?; cp -a '{}' '{}'; exit $status",
        mount.display(),
        small.display(),
        kept.display()
    );
    let output = run(&script, &small, engine, &namespace);
    let acknowledged = assert_clean_exit(&output, "No space left on device");
    check(&kept, acknowledged);
}

/// Runs the child twice through a shell script. The second run starts with the disk already full.
fn run(script: &str, dir: &Path, engine: Engine, wrapper: &[&str]) -> Output {
    let mut words: Vec<&str> = wrapper.to_vec();
    words.extend(["sh", "-c", script]);
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).arg(std::env::current_exe().unwrap());
    let test = "full_disk::file_limit_stops_node_without_data_loss";
    configure_child(&mut command, test, dir, engine).output().unwrap()
}
