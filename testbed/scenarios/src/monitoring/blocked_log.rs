//! A node whose stderr is a pipe that is not read, or a file whose writes stall.

use std::fs::File;
use std::io::{Read as _, Write as _};

use rustix::fs::{Mode, OFlags};
use testbed_net::world::cluster::hang::Threads;

use crate::prelude::*;

scenarios! {
    /// a node starts, serves and stops while its stderr is full; it counts and reports the dropped lines
    "monitoring::blocked_log" => blocked_log,
    /// a node serves while the writes to its log file stall, and loses no line
    "monitoring::stalled_log_file" => stalled_file,
}

const TIMEOUT: Duration = Duration::from_secs(60);

fn blocked_log(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let edge = fixture.cluster.follower()?;
    fixture.cluster.kill(edge)?;
    let pipe = restart_with_full_pipe(&mut fixture.cluster, edge)?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_rebalanced()?;

    let node = fixture.cluster.node(edge);
    node.cli_ok(&["log", "openraft=debug"])?;
    wait_until!(TIMEOUT, node.metric("pontoon_stderr_dropped_lines_total", "")? > 0.0, "no line is dropped")?;
    node.cli_ok(&["log", "reset"])?;
    fixture.reconnect_until(|owner| Ok(owner == edge))?;
    fixture.client.rekey_child(ALICE)?;
    fixture.ping()?;
    read_until(&pipe, "log lines dropped")?;

    fill(&pipe);
    fixture.cluster.stop(edge)?;
    fixture.ping()?;

    // An error exit does not wait for the reader either.
    std::fs::write(fixture.cluster.path(&format!("{edge}/node.toml")), "name = 1\n")?;
    let _pipe = restart_with_full_pipe(&mut fixture.cluster, edge)?;
    fixture.cluster.wait_failure_exit(edge)?;

    // With a reader, the last line arrives.
    let config = fixture.cluster.path(&format!("{edge}/node.toml")).display().to_string();
    expect_exit(fixture.cluster.node(edge), &["run", "--config", &config], USAGE, "Nothing was started")
}

fn stalled_file(env: &TestEnv) -> Result {
    let mut fixture =
        ClusterFixture::connected(env, ClusterSpec { members: Some(1), ..ClusterSpec::relaxed() })?;
    let edge = fixture.owner()?;
    fixture.cluster.stop(edge)?;
    fixture.cluster.supervise(edge, vec![("PONTOON_LOG_DIRECT", "0".into())]);
    fixture.cluster.restart_and_wait(edge)?;
    eventually(TIMEOUT, || fixture.ping())?;

    let hang = fixture.cluster.hang(edge, Threads::Stderr)?;
    let mark = fixture.cluster.node(edge).log().len();
    fixture.client.rekey_child(ALICE)?;
    fixture.ping()?;
    ensure!(fixture.cluster.node(edge).log().len() == mark, "another thread has written to the file");
    fixture.cluster.end_hang(hang)?;
    eventually(TIMEOUT, || expect_text(&fixture.cluster.node(edge).log()[mark..], &["block granted"]))
}

/// Starts a stopped node with a full pipe in place of its log file. Returns a non-blocking handle for both ends.
fn restart_with_full_pipe(cluster: &mut Cluster, edge: Edge) -> Result<File> {
    let [log, saved] = ["log", "log.saved"].map(|name| cluster.path(&format!("{edge}/{name}")));
    std::fs::rename(&log, &saved)?;
    exec::run(Command::new("mkfifo").arg(&log))?;
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let pipe = File::from(rustix::fs::open(log.as_path(), flags, Mode::empty()).context("open the pipe")?);
    fill(&pipe);
    cluster.restart(edge)?;
    // Failure messages read this path, and would block on the pipe.
    std::fs::rename(&saved, &log)?;
    Ok(pipe)
}

fn fill(mut pipe: &File) {
    while pipe.write_all(&[b'\n'; 16]).is_ok() {}
}

fn read_until(mut pipe: &File, wanted: &str) -> Result {
    let mut bytes = Vec::new();
    eventually(TIMEOUT, || {
        // The read ends with `WouldBlock`, and keeps what it has read.
        let _ = pipe.read_to_end(&mut bytes);
        expect_text(&String::from_utf8_lossy(&bytes), &[wanted])
    })
}
