//! The continuous workload during faults: clients that connect, rekey and disconnect, an administrator per node, and
//! observers that record each node's member list.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, ScopedJoinHandle};

use parking_lot::Mutex;
use testbed_checkers::history::{Member, MembersReport};
use testbed_checkers::i5_stays_deleted::Deleted;
use testbed_checkers::rekeys::Rekey;
use testbed_checkers::revisions::{Attempt, Outcome, Read};
use testbed_net::fixtures::cluster::{of_client, rekey};
use testbed_net::world::pontoon::CliHandle;
use testbed_support::now_us;

use super::{GRACE_US, REKEYER, TRANSIENT_PREFIX};
use crate::prelude::*;

/// Time that a client waits for a tunnel before it starts over.
const CONNECT_WITHIN: Duration = Duration::from_secs(8);
/// One in this many configuration attempts uses an outdated revision.
const OUTDATED_EVERY: u64 = 5;
/// Name of the last exchange in a client's complete cycle.
pub const DELETE: &str = "delete";

/// Number of clients that connect and disconnect repeatedly.
const CLIENTS: usize = 2;
const APPLY_INTERVAL: Duration = Duration::from_millis(400);
const REKEY_INTERVAL: Duration = Duration::from_millis(400);
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);

/// Exit codes of `pontoon` for success and for a refusal (docs/reference/commands.md).
const DONE: Option<i32> = Some(0);
const REFUSED: Option<i32> = Some(1);
/// The refusals of `--if-revision`: the last two come only from earlier releases.
const CONFLICTS: [&str; 3] =
    ["the current revision is ", "the active revision is ", "the configuration has changed to revision"];

/// An exchange that a client initiated.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub what: &'static str,
    pub from_us: u64,
    pub to_us: u64,
    pub done: bool,
}

/// The recorded operations of the workload.
#[derive(Debug, Default)]
pub struct History {
    exchanges: Mutex<Vec<Exchange>>,
    rekeys: Mutex<Vec<Rekey>>,
    deleted: Mutex<Vec<Deleted>>,
    attempts: Mutex<Vec<Attempt>>,
    reads: Mutex<Vec<Read>>,
    pages: Mutex<Vec<MembersReport>>,
}

impl History {
    pub fn exchanges(&self) -> Vec<Exchange> {
        self.exchanges.lock().clone()
    }

    /// Returns the rekeys of the client that stays connected.
    pub fn rekeys(&self) -> Vec<Rekey> {
        self.rekeys.lock().clone()
    }

    /// Returns the SAs of the clients that disconnected.
    pub fn deleted(&self) -> Vec<Deleted> {
        self.deleted.lock().clone()
    }

    pub fn attempts(&self) -> Vec<Attempt> {
        self.attempts.lock().clone()
    }

    pub fn reads(&self) -> Vec<Read> {
        self.reads.lock().clone()
    }

    /// Returns the observed member lists in time order.
    pub fn pages(&self) -> Vec<MembersReport> {
        self.pages.lock().clone()
    }

    fn exchange(&self, what: &'static str, work: impl FnOnce() -> Result) -> bool {
        let from_us = now_us();
        let done = work().is_ok();
        let exchange = Exchange { what, from_us, to_us: now_us(), done };
        self.exchanges.lock().push(exchange);
        done
    }
}

/// Runs `work` while the clients, the rekeying client, the administrators and the observers are active.
pub fn run_with_workload<T>(
    fixture: &mut ClusterFixture,
    toml: &str,
    tools: &[CliHandle],
    history: &History,
    work: impl FnOnce(&mut Cluster, &Charon) -> Result<T>,
) -> Result<T> {
    let stop = AtomicBool::new(false);
    let ClusterFixture { client: charon, cluster } = fixture;
    let charon = &*charon;
    let rekeyer_name = format!("{REKEYER}0");
    let (done, threads) = std::thread::scope(|scope| {
        // Stops the threads even if `work` panics.
        let _end = StopGuard(&stop);
        let clients = (0..CLIENTS)
            .map(|number| client(scope, charon, format!("{TRANSIENT_PREFIX}{number}"), history, &stop));
        let rekeyer = std::iter::once(rekeyer(scope, charon, &rekeyer_name, history, &stop));
        let administrators = cluster.edges().zip(tools).map(|(edge, tool)| {
            let file = cluster.path(&edge.to_string()).join("chaos.toml");
            administrator(scope, tool.clone(), toml, file, history, &stop)
        });
        let observers = tools.iter().map(|tool| observer(scope, tool.clone(), history, &stop));
        let threads: Vec<_> = clients.chain(rekeyer).chain(administrators).chain(observers).collect();
        let done = work(cluster, charon);
        stop.store(true, Ordering::Relaxed);
        let join = |thread: ScopedJoinHandle<'_, Result>| {
            thread.join().unwrap_or_else(|_| Err("a thread of the load panicked".into()))
        };
        (done, threads.into_iter().map(join).collect::<Result<Vec<()>>>())
    });
    let done = done?;
    threads?;
    Ok(done)
}

/// Stops the workload when dropped.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Spawns a client that connects, rekeys both SAs and disconnects until stopped. It starts over after a failure.
fn client<'scope>(
    scope: &'scope Scope<'scope, '_>,
    charon: &'scope Charon,
    name: String,
    history: &'scope History,
    stop: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        charon.load(&Connection::ipv4_client(&name))?;
        while !stop.load(Ordering::Relaxed) {
            let up = history.exchange("IKE_AUTH", || charon.initiate_within(&name, CONNECT_WITHIN))
                && history.exchange("child rekey", || charon.rekey_child(&name))
                && history.exchange("IKE rekey", || charon.rekey_ike(&name));
            if up {
                let had = of_client(charon)?.into_iter().find(|sa| sa.peer == name);
                if history.exchange(DELETE, || charon.terminate(&name)) {
                    let at_us = now_us() + GRACE_US;
                    history.deleted.lock().extend(had.map(|sa| Deleted { sa, at_us }));
                }
            } else {
                charon.force_terminate(&name)?;
            }
        }
        charon.force_terminate(&name)
    })
}

/// Spawns a client that stays connected and repeatedly rekeys its Child SA under traffic.
fn rekeyer<'scope>(
    scope: &'scope Scope<'scope, '_>,
    charon: &'scope Charon,
    name: &'scope str,
    history: &'scope History,
    stop: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(REKEY_INTERVAL);
            charon.only_sa(name).context("the rekeying client lost its IKE SA")?;
            // A rekey that times out continues in the background, and the next one starts from its result.
            if let Ok(rekey) = rekey(charon, name) {
                history.rekeys.lock().push(rekey);
            }
        }
        Ok(())
    })
}

/// Spawns an administrator of one node that applies configurations conditional on the revision that it last read.
fn administrator<'scope>(
    scope: &'scope Scope<'scope, '_>,
    tool: CliHandle,
    gateway_toml: &'scope str,
    file: PathBuf,
    history: &'scope History,
    stop: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        let mut number = 0;
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(APPLY_INTERVAL);
            // A node that is down returns nothing, and a partitioned node marks its result as unconfirmed.
            let from_us = now_us();
            if let Some((seen, confirmed)) = read_revision(&tool) {
                let read = Read { by: tool.name.clone(), from_us, to_us: now_us(), revision: seen };
                history.reads.lock().extend(confirmed.then_some(read));
                number += 1;
                // Occasionally use an outdated revision as the condition.
                let after = if number % OUTDATED_EVERY == 0 { seen.saturating_sub(1) } else { seen };
                let text = format!("{gateway_toml}\n# attempt {number} on {}\n", tool.name);
                std::fs::write(&file, text).context(file.display())?;
                let attempt = attempt(&tool, &file, after)?;
                history.attempts.lock().push(attempt);
            }
        }
        Ok(())
    })
}

/// Spawns an observer that polls one node's member list.
fn observer<'scope>(
    scope: &'scope Scope<'scope, '_>,
    tool: CliHandle,
    history: &'scope History,
    stop: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(OBSERVE_INTERVAL);
            if let Some(members) = members(&tool) {
                let page = MembersReport { node: tool.name.clone(), at_us: now_us(), members };
                history.pages.lock().push(page);
            }
        }
        Ok(())
    })
}

fn members(tool: &CliHandle) -> Option<Vec<Member>> {
    let output = tool.run(&["-o", "json", "members"]).ok()?;
    let document: Value = serde_json::from_str(&output.stdout).ok()?;
    let member = |row: &Value| {
        Some(Member {
            name: row["name"].as_str()?.to_owned(),
            id: row["id"].as_u64()?,
            term: row["term"].as_u64(),
            committed: row["committed"].as_u64(),
            applied: row["applied"].as_u64(),
        })
    };
    document["members"].as_array()?.iter().map(member).collect()
}

/// Returns the active revision according to one node, which may lag.
pub fn active_revision(tool: &CliHandle) -> Option<u64> {
    read_revision(tool).map(|(revision, _)| revision)
}

/// Returns the active revision and whether a majority has confirmed it.
fn read_revision(tool: &CliHandle) -> Option<(u64, bool)> {
    let output = tool.run(&["-o", "json", "config", "show"]).ok()?;
    let document: Value = serde_json::from_str(&output.stdout).ok()?;
    document["current"]["revision"].as_u64().zip(document["confirmed"].as_bool())
}

fn attempt(tool: &CliHandle, file: &Path, after: u64) -> Result<Attempt> {
    let from_us = now_us();
    let condition = after.to_string();
    let file = file.to_string_lossy();
    let arguments = ["-o", "json", "config", "apply", &file, "--if-revision", &condition];
    let output = tool.run(&arguments)?;
    let outcome = match output.code {
        code if code == DONE => {
            let document: Value = serde_json::from_str(&output.stdout).context(&output.stdout)?;
            Outcome::Done(document["revision"].as_u64().context("revision")?)
        }
        // Refused either by this node, which saw another active revision, or by the state machine.
        code if code == REFUSED && CONFLICTS.iter().any(|text| output.stderr.contains(text)) => {
            Outcome::Refused
        }
        _ => Outcome::Unknown,
    };
    Ok(Attempt { by: tool.name.clone(), from_us, to_us: now_us(), after, outcome })
}
