//! The end-to-end check of the containerized cluster.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use testbed_support::ensure;
use testbed_support::eventually;
use testbed_support::exec;
use testbed_support::outcome::{Context, Result, Stop};

use super::{Compose, EDGES, PROJECT, TIMEOUT, docker};

/// Time from the start of the download to the kill of the owner.
const KILL_DELAY: Duration = Duration::from_millis(300);

/// Creates, checks and removes the cluster. Skips the check if its containers already exist.
///
/// The gateways run `development`, or else a release build.
pub fn check(development: Option<PathBuf>) -> Result {
    let compose = Compose::find()?;
    if compose.exists() {
        return Err(Stop::Skipped("the containers already exist (cargo compose down)".into()));
    }
    let is_release = development.is_none();
    super::make_images(&development.map_or_else(crate::package::release_program, Ok)?)?;
    let result = steps(&compose, is_release);
    if result.is_err() {
        for service in ["form", "client", "edge-1", "edge-2", "edge-3"] {
            println!("--- the end of {service}'s log\n{}", compose.log(service).unwrap_or_default());
        }
    }
    result.and(compose.down())
}

fn steps(compose: &Compose, is_release: bool) -> Result {
    compose.up()?;
    check_only_process(compose)?;
    let status = docker(&["exec", &compose.container("edge-1")?, "cat", "/proc/1/status"])?;
    ensure!(status.contains("NoNewPrivs:\t1"), "the daemon has not confined itself: {status}");
    let version = compose.json("version")?;
    ensure!(
        !is_release || version["faults"] == json!([]),
        "the image does not have the production binary: {version}"
    );
    let before = spis(compose)?;
    println!("   undisturbed: {}", compose.download()?.trim());
    let (owner, output) = std::thread::scope(|scope| -> Result<(String, String)> {
        let download = scope.spawn(|| compose.download());
        std::thread::sleep(KILL_DELAY);
        let owner = compose.kill_owner()?;
        ensure!(!download.is_finished(), "rejected: the download ended before {owner} was killed");
        Ok((owner, download.join().map_err(|_| "the download panicked")??))
    })?;
    println!("   {owner} killed during the download: {}", output.trim());
    ensure!(spis(compose)? == before, "the client's tunnel was replaced");
    compose.up()?;
    ensure!(spis(compose)? == before, "the client's tunnel was replaced after {owner} restarted");

    // A stop drains the node: it exits cleanly and the tunnel moves.
    let owner = owner_of(compose)?;
    docker(&["stop", &compose.container(&owner)?])?;
    let code = compose.inspect(&owner, "{{.State.ExitCode}}")?;
    ensure!(code == "0", "{owner} exited with {code}");
    ensure!(owner_of(compose)? != owner, "the tunnel is still at {owner}");
    compose.up()?;

    let id = id_of(compose, "edge-3")?;
    docker(&["rm", "--force", "--volumes", &compose.container("edge-3")?])?;
    docker(&["volume", "rm", &format!("{PROJECT}_data-3")])?;
    compose.up()?;
    let new = id_of(compose, "edge-3")?;
    ensure!(new > id, "edge-3 was node {id}, lost its volume, and is node {new}");

    for edge in EDGES {
        docker(&["kill", "--signal", "KILL", &compose.container(edge)?])?;
    }
    compose.up()?;
    ensure!(spis(compose)? == before, "the client's tunnel was replaced after all gateways restarted");
    println!("   after all three were killed: {}", compose.download()?.trim());
    Ok(())
}

fn check_only_process(compose: &Compose) -> Result {
    // Retry, because the engine may just be starting a health check process.
    eventually(TIMEOUT, || {
        for edge in EDGES {
            let processes = docker(&["top", &compose.container(edge)?, "-o", "pid,comm"])?;
            let is_daemon = |line: &str| line.contains("pontoon") || line.ends_with(" exit-helper");
            // The first line is the heading.
            let others: Vec<&str> = processes.lines().skip(1).filter(|line| !is_daemon(line)).collect();
            ensure!(others.is_empty(), "{edge} also runs {others:?}");
        }
        Ok(())
    })
}

/// Returns the SPIs of the tunnel, as the client shows them.
fn spis(compose: &Compose) -> Result<(String, String)> {
    let sas = compose.exec_in("client", &["swanctl", "--list-sas"])?;
    let word = |mark: &str| {
        let found =
            sas.split_whitespace().find(|word| word.ends_with(mark) || word.ends_with(&format!("{mark}*")));
        found.map(str::to_owned).context(format!("no SPI in {}", exec::tail(&sas, 8)))
    };
    Ok((word("_i")?, word("_r")?))
}

fn owner_of(compose: &Compose) -> Result<String> {
    eventually(TIMEOUT, || Ok(compose.sa()?["owner"].as_str().context("the tunnel has no owner")?.to_owned()))
}

fn id_of(compose: &Compose, edge: &str) -> Result<u64> {
    let document = compose.json("members")?;
    let members = document["members"].as_array().context("no list of members")?;
    let member = members.iter().find(|member| member["name"] == edge).context(format!("no member {edge}"))?;
    member["id"].as_u64().context("id")
}
