//! What goes on all the time while things break: clients that come, rekey and go, administrators of every node, and witnesses who
//! write down what each node says of itself.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use serde_json::Value;

use super::{GRACE_US, REKEYER, VISITOR};
use crate::checkers::history::{Member, Page};
use crate::checkers::i5_stays_deleted::Deleted;
use crate::checkers::revisions::{Attempt, Outcome, Read};
use crate::checkers::s23_rekeys::Rekey;
use crate::fixtures::cluster::{Bridge, of_client, rekey};
use crate::net::charon::{Charon, Connection};
use crate::net::world::cluster::Cluster;
use crate::net::world::pontoon::Tool;
use crate::support::now_us;
use crate::support::outcome::{Context, Result};

/// How long a client waits for a tunnel before it gives up and begins anew.
const CONNECT_WITHIN: Duration = Duration::from_secs(8);
/// An administrator's attempts of which one is outdated.
const OUTDATED_EVERY: u64 = 5;
/// The last exchange of a client that has done all that it wanted.
pub const DELETE: &str = "delete";

/// Clients that come and go.
const CLIENTS: usize = 2;
const ADMINISTER_EVERY: Duration = Duration::from_millis(400);
const REKEY_EVERY: Duration = Duration::from_millis(400);
const WITNESS_EVERY: Duration = Duration::from_secs(1);

/// How `pontoon` ends when what was asked for was done, and when it was refused (CONTRACT).
const DONE: Option<i32> = Some(0);
const REFUSED: Option<i32> = Some(1);
const CONFLICTS: [&str; 2] = ["in force, not", "the configuration is at revision"];

/// An exchange that a client began.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub what: &'static str,
    pub from_us: u64,
    pub to_us: u64,
    pub done: bool,
}

/// What the load came to.
#[derive(Debug, Default)]
pub struct History {
    exchanges: Mutex<Vec<Exchange>>,
    rekeys: Mutex<Vec<Rekey>>,
    deleted: Mutex<Vec<Deleted>>,
    attempts: Mutex<Vec<Attempt>>,
    reads: Mutex<Vec<Read>>,
    pages: Mutex<Vec<Page>>,
}

impl History {
    pub fn exchanges(&self) -> Vec<Exchange> {
        lock(&self.exchanges).clone()
    }

    /// Of the client that stays.
    pub fn rekeys(&self) -> Vec<Rekey> {
        lock(&self.rekeys).clone()
    }

    /// Of the clients that went.
    pub fn deleted(&self) -> Vec<Deleted> {
        lock(&self.deleted).clone()
    }

    pub fn attempts(&self) -> Vec<Attempt> {
        lock(&self.attempts).clone()
    }

    pub fn reads(&self) -> Vec<Read> {
        lock(&self.reads).clone()
    }

    /// In the order of time.
    pub fn pages(&self) -> Vec<Page> {
        lock(&self.pages).clone()
    }

    fn exchange(&self, what: &'static str, work: impl FnOnce() -> Result) -> bool {
        let from_us = now_us();
        let done = work().is_ok();
        let exchange = Exchange { what, from_us, to_us: now_us(), done };
        lock(&self.exchanges).push(exchange);
        done
    }
}

fn lock<T>(list: &Mutex<T>) -> MutexGuard<'_, T> {
    list.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Does it while clients come and go, one rekeys, and administrators and witnesses talk to all nodes.
pub fn during<T>(
    bridge: &mut Bridge,
    toml: &str,
    tools: &[Tool],
    history: &History,
    work: impl FnOnce(&mut Cluster, &Charon) -> Result<T>,
) -> Result<T> {
    let ending = AtomicBool::new(false);
    let Bridge { client: charon, cluster } = bridge;
    let charon = &*charon;
    let stays = format!("{REKEYER}0");
    let (done, threads) = std::thread::scope(|scope| {
        // Also when the work panics.
        let _end = Ending(&ending);
        let clients =
            (0..CLIENTS).map(|number| client(scope, charon, format!("{VISITOR}{number}"), history, &ending));
        let rekeyer = std::iter::once(rekeyer(scope, charon, &stays, history, &ending));
        let administrators = cluster.edges().zip(tools).map(|(edge, tool)| {
            let file = cluster.path(&edge.to_string()).join("chaos.toml");
            administrator(scope, tool.clone(), toml, file, history, &ending)
        });
        let witnesses = tools.iter().map(|tool| witness(scope, tool.clone(), history, &ending));
        let threads: Vec<_> = clients.chain(rekeyer).chain(administrators).chain(witnesses).collect();
        let done = work(cluster, charon);
        ending.store(true, Ordering::Relaxed);
        let join = |thread: ScopedJoinHandle<'_, Result>| {
            thread.join().unwrap_or_else(|_| Err("a thread of the load panicked".into()))
        };
        (done, threads.into_iter().map(join).collect::<Result<Vec<()>>>())
    });
    let done = done?;
    threads?;
    Ok(done)
}

/// Tells the load to end, whatever became of the rounds.
struct Ending<'a>(&'a AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A client that connects, rekeys both SAs and leaves, until it is told to end. What fails is begun anew.
fn client<'scope>(
    scope: &'scope Scope<'scope, '_>,
    charon: &'scope Charon,
    name: String,
    history: &'scope History,
    ending: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        charon.load(&Connection { vips: vec!["0.0.0.0"], ..Connection::client(&name) })?;
        while !ending.load(Ordering::Relaxed) {
            let up = history.exchange("IKE_AUTH", || charon.initiate_within(&name, CONNECT_WITHIN))
                && history.exchange("child rekey", || charon.rekey_child(&name))
                && history.exchange("IKE rekey", || charon.rekey_ike(&name));
            if up {
                let had = of_client(charon)?.into_iter().find(|sa| sa.peer == name);
                if history.exchange(DELETE, || charon.terminate(&name)) {
                    let at_us = now_us() + GRACE_US;
                    lock(&history.deleted).extend(had.map(|sa| Deleted { sa, at_us }));
                }
            } else {
                charon.forget(&name)?;
            }
        }
        charon.forget(&name)
    })
}

/// A client that stays, and rekeys its child again and again under traffic.
fn rekeyer<'scope>(
    scope: &'scope Scope<'scope, '_>,
    charon: &'scope Charon,
    name: &'scope str,
    history: &'scope History,
    ending: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        while !ending.load(Ordering::Relaxed) {
            std::thread::sleep(REKEY_EVERY);
            charon.only(name).context("a client that stays has lost its IKE SA")?;
            // One that is not through in time goes on by itself, and the next one finds what it has led to.
            if let Ok(rekey) = rekey(charon, name) {
                lock(&history.rekeys).push(rekey);
            }
        }
        Ok(())
    })
}

/// An administrator of one node, who changes the configuration on condition of what he has seen last.
fn administrator<'scope>(
    scope: &'scope Scope<'scope, '_>,
    tool: Tool,
    gateway_toml: &'scope str,
    file: PathBuf,
    history: &'scope History,
    ending: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        let mut number = 0;
        while !ending.load(Ordering::Relaxed) {
            std::thread::sleep(ADMINISTER_EVERY);
            // A node that is down says nothing, and one that is cut off does not claim to know.
            let from_us = now_us();
            if let Some((seen, confirmed)) = shown(&tool) {
                let read = Read { by: tool.name.clone(), from_us, to_us: now_us(), revision: seen };
                lock(&history.reads).extend(confirmed.then_some(read));
                number += 1;
                // Now and then on a condition that cannot be true any more.
                let after = if number % OUTDATED_EVERY == 0 { seen.saturating_sub(1) } else { seen };
                let text = format!("{gateway_toml}\n# attempt {number} on {}\n", tool.name);
                std::fs::write(&file, text).context(file.display())?;
                let attempt = attempt(&tool, &file, after)?;
                lock(&history.attempts).push(attempt);
            }
        }
        Ok(())
    })
}

/// Who asks one node again and again for the members.
fn witness<'scope>(
    scope: &'scope Scope<'scope, '_>,
    tool: Tool,
    history: &'scope History,
    ending: &'scope AtomicBool,
) -> ScopedJoinHandle<'scope, Result> {
    scope.spawn(move || {
        while !ending.load(Ordering::Relaxed) {
            std::thread::sleep(WITNESS_EVERY);
            if let Some(members) = members(&tool) {
                let page = Page { by: tool.name.clone(), at_us: now_us(), members };
                lock(&history.pages).push(page);
            }
        }
        Ok(())
    })
}

fn members(tool: &Tool) -> Option<Vec<Member>> {
    let told = tool.tell(&["-o", "json", "members"]).ok()?;
    let document: Value = serde_json::from_str(&told.stdout).ok()?;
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

/// The revision in force by the word of a node, which may be behind.
pub fn in_force(tool: &Tool) -> Option<u64> {
    shown(tool).map(|(revision, _)| revision)
}

/// The same, and whether a majority has confirmed it.
fn shown(tool: &Tool) -> Option<(u64, bool)> {
    let told = tool.tell(&["-o", "json", "config", "show"]).ok()?;
    let document: Value = serde_json::from_str(&told.stdout).ok()?;
    document["current"]["revision"].as_u64().zip(document["confirmed"].as_bool())
}

fn attempt(tool: &Tool, file: &Path, after: u64) -> Result<Attempt> {
    let from_us = now_us();
    let condition = after.to_string();
    let file = file.to_string_lossy();
    let arguments = ["-o", "json", "config", "apply", &file, "--if-revision", &condition];
    let told = tool.tell(&arguments)?;
    let outcome = match told.code {
        code if code == DONE => {
            let document: Value = serde_json::from_str(&told.stdout).context(&told.stdout)?;
            Outcome::Done(document["revision"].as_u64().context("revision")?)
        }
        // By this node, which saw another one in force, or by the log.
        code if code == REFUSED && CONFLICTS.iter().any(|text| told.stderr.contains(text)) => {
            Outcome::Refused
        }
        _ => Outcome::Unknown,
    };
    Ok(Attempt { by: tool.name.clone(), from_us, to_us: now_us(), after, outcome })
}
