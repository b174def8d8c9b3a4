//! The loss of the majority, and `pontoon recover` on a survivor. Some runs end with it, after their other faults.
//!
//! ```text
//!   refused ─> survivor cut off, falls behind ─> recover ─> both clusters run ─> notice ─> old nodes join as new ones
//!              the others stop, or keep serving   a power cut may interrupt it
//! ```

use std::sync::{Arc, OnceLock};

use node_api::error::UserError;
use node_daemon::commands::membership::LOSE_QUORUM;
use node_daemon::commands::recover::recover;
use node_io::clock::{Clock, SystemClock};
use raft::store::LogStore;

use super::checker::Invariant;
use super::network::{Host, HostState};
use super::profile::scaled;
use super::world::World;

/// Time limit of each step of the operator.
const STEP_TIMEOUT_MS: u64 = 10_000;

/// The longest time for which the old cluster runs without the survivor, before the recovery and after it.
const APART_MS_MAX: u64 = 2_000;

/// A power cut within this many steps after the command finds the new cluster at any stage of its start.
const START_STEPS: u64 = 30;

/// Filled when a command returns.
pub type Outcome = Arc<OnceLock<Result<(), UserError>>>;

impl World {
    /// Ends a run with a recovery, unless it has already failed.
    pub fn end_with_recovery(&mut self) {
        if self.has_violation() {
            return;
        }
        self.settled = false;
        match self.lose_majority() {
            Ok(()) => self.settle(),
            Err(_) if self.has_violation() => {}
            Err(what) => self.checker.lock().report(Invariant::Liveness, what),
        }
    }

    /// Recovers a settled cluster on one node, and lets the other machines join it. Fails with the step that did not
    /// complete.
    fn lose_majority(&mut self) -> Result<(), String> {
        // The daemon refuses the command on a witness, which is the last machine.
        let survivor = self.rng.index(self.hosts.iter().filter(|host| !host.witness).count());
        let others: Vec<Host> = (0..self.hosts.len()).filter(|host| *host != survivor).collect();
        if self.run_recover(survivor)?.is_ok() {
            return Err("`recover` is accepted while a majority is reachable".into());
        }
        self.log_event("cut off", self.hosts[survivor].name());
        self.sever(|from, to| from == survivor || to == survivor);
        self.run_apart();
        let powered_off = self.draw_hosts();
        for host in powered_off.iter() {
            self.hosts[host].kill(self.now);
            self.network.lock().set_state(host, HostState::Off);
        }
        // A survivor that has restarted knows only a part of its log to be committed.
        self.start(survivor);
        self.run_recover(survivor)?.map_err(|error| format!("`recover` fails: {error}"))?;
        self.log_event("recovered", self.hosts[survivor].name());
        if self.rng.chance(500) {
            (0..self.rng.between(0, START_STEPS)).for_each(|_| self.tick());
            self.cut_power(survivor);
            self.start(survivor);
        }
        let leads = |world: &World| world.hosts[survivor].member().is_some() && !world.is_former(survivor);
        self.wait_for("the start of the new cluster", leads)?;
        self.run_apart();

        self.log_event("the old nodes return", String::new());
        self.network.lock().heal();
        others.iter().for_each(|host| self.start(*host));
        self.wait_for("the stop of the old nodes", |world| {
            others.iter().all(|it| !world.hosts[*it].is_running())
        })?;
        let member = self.hosts[survivor].member().ok_or("the survivor has stopped")?;
        let joins = self.joins.clone();
        self.hosts[survivor].spawn(self.now, async move { joins.create_token(&member.cluster).await });
        others.iter().for_each(|host| self.hosts[*host].lose_disk(self.now));
        Ok(())
    }

    /// Returns whether `host` runs a member of a cluster that a recovery has replaced.
    pub fn is_former(&self, host: Host) -> bool {
        let cluster = self.network.lock().cluster_of(host);
        cluster.is_some_and(|id| self.checker.lock().is_replaced(id))
    }

    /// Runs the command on `host`, and returns its result.
    fn run_recover(&mut self, host: Host) -> Result<Result<(), UserError>, String> {
        self.wait_for("the start of the survivor", |world| {
            world.hosts[host].node().is_some_and(|node| node.cluster().is_some())
        })?;
        let result = self.spawn_recover(host)?;
        let deadline = self.now + scaled(STEP_TIMEOUT_MS);
        while result.get().is_none() && self.now < deadline {
            self.tick();
        }
        result.get().cloned().ok_or_else(|| "`recover` does not return".into())
    }

    /// Starts the command on `host`.
    pub fn spawn_recover(&self, host: Host) -> Result<Outcome, String> {
        let node = self.hosts[host].node().ok_or("the survivor has stopped")?;
        let context = node.leave_context(&node.cluster().ok_or("the survivor is not a member")?);
        let (me, disk) = (node.member_info(), self.hosts[host].disk.clone());
        let (checker, result) = (self.checker.clone(), Arc::new(OnceLock::new()));
        let slot = result.clone();
        self.hosts[host].spawn(self.now, async move {
            let recovered = recover(&context, me, SystemClock.utc(), &[LOSE_QUORUM.to_owned()]).await;
            if let Ok((_, successor)) = &recovered {
                let (purged, log) = (disk.bounds().purged, disk.read(0..u64::MAX).expect("read the log"));
                checker.lock().on_recover(successor, purged, &log);
                context.cluster.request_restart();
            }
            slot.get_or_init(|| recovered.map(drop));
        });
        Ok(result)
    }

    fn run_apart(&mut self) {
        let duration = self.rng.between(0, APART_MS_MAX);
        self.run_until(duration, |_| false);
    }

    pub fn wait_for(&mut self, what: &str, done: impl Fn(&World) -> bool) -> Result<(), String> {
        self.run_until(STEP_TIMEOUT_MS, done).then_some(()).ok_or_else(|| format!("{what} does not complete"))
    }
}
