//! The node's disk fills up. The node exits with a clear message before it acknowledges a write that it cannot persist,
//! and resumes the same SAs once space is free.

use std::io::{ErrorKind, Write};

use crate::prelude::*;

scenarios! {
    /// no space for the log: the node exits with a clear error, and the same SAs resume
    "restart::disk_full" => disk_full,
}

/// Large enough for a log, small enough to fill.
const DISK: &str = "size=8m";

/// Upper bound on the changes that fit in the log's preallocated space.
const CHANGES_MAX: u32 = 2_000;

fn disk_full(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let data = world.mount_small_disk(DISK)?;
    let mut connected = Connected::in_world(world, &Gateway::default(), &Connection::client(ALICE))?;
    connected.ping()?;
    let before = connected.client.only_sa(ALICE)?;

    let filler = data.join("filler");
    let mut file = std::fs::File::create(&filler).context("filler")?;
    let full = (0..).find_map(|_| file.write_all(&[0; 4096]).err()).context("no write error")?;
    ensure!(full.kind() == ErrorKind::StorageFull, "filling the disk ended with {full}");
    let mut changes = 0;
    loop {
        let text = connected.node.cli(&["config", "rollback", "1"])?;
        match text.code {
            Some(0) if changes < CHANGES_MAX => changes += 1,
            Some(0) => return Err("the node still accepts changes on a full disk".into()),
            _ => break,
        }
    }
    env.note(format_args!("the log's reserve held {changes} more changes"));
    expect_exit_with_remedy(&mut connected.node)?;
    connected.node.restart()?;
    expect_exit_with_remedy(&mut connected.node).context("at a start")?;

    // The space is freed only when the file is closed.
    drop(file);
    std::fs::remove_file(&filler).context("filler")?;
    connected.node.restart_and_wait()?;
    connected.ping()?;
    expect_same_sas(&connected.client, &before)?;
    connected.client.rekey_child(ALICE)?;
    connected.ping()?;
    let revision = connected.node.json(&["status"])?["config_revision"].as_u64().unwrap_or(0);
    ensure!(revision > u64::from(changes), "{changes} acknowledged changes, and the revision is {revision}");
    connected.node.stop()?;
    exec::run(Command::new("umount").arg(&data)).map(drop)
}

fn expect_exit_with_remedy(node: &mut Pontoon) -> Result {
    let ended = node.wait_exit(Duration::from_secs(10))?;
    ensure!(ended.code() == Some(1), "the node exited with {ended}");
    expect_text(&exec::tail(&node.log(), 4), &["no space left on the disk of", "free space and restart"])
}
