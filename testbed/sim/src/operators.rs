//! A seeded walk over operators' commands that run two at a time, and may be interrupted.
//!
//! ```text
//!   round   a machine dies, or a link breaks ─> two commands ─> the cluster must still commit ─> repair, settle
//!   end     all but two machines die ─> `recover` on both ─> exactly one succeeds
//! ```

use std::time::Duration;

use node_api::error::UserError;
use node_daemon::cluster::drain::drain;
use raft::state::Draining;

use super::checker::Invariant;
use super::network::Host;
use super::process::LEAVE_TIMEOUT_MS;
use super::profile::scaled;
use super::recover::Outcome;
use super::world::World;

/// The longest delay of the second command, and the longest time before an interruption.
const OFFSET_MS_MAX: u64 = 30;
const INTERRUPTION_MS_MAX: u64 = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Leave,
    Drain,
    Undrain,
    /// Writes an entry, as every change does.
    Commit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    DeadMachine,
    /// Between the machine of the first command and a follower.
    BrokenLink,
}

impl World {
    /// Executes a run with four or five gateways.
    pub fn walk_operations(&mut self) {
        if let Err(what) = self.all_rounds()
            && !self.has_violation()
        {
            self.checker.lock().report(Invariant::Liveness, what);
        }
    }

    fn all_rounds(&mut self) -> Result<(), String> {
        use Operation::{Commit, Drain, Leave, Undrain};
        if !self.form() {
            return Err("the cluster does not form".into());
        }
        self.settle();
        self.round(Obstacle::DeadMachine, [Leave, Leave], false)?;
        self.round(Obstacle::BrokenLink, [Drain, Commit], false)?;
        for obstacle in [Obstacle::DeadMachine, Obstacle::BrokenLink] {
            let operations = [(); 2].map(|()| [Leave, Leave, Drain, Undrain][self.rng.index(4)]);
            self.round(obstacle, operations, true)?;
        }
        self.recover_twice()
    }

    fn round(
        &mut self,
        obstacle: Obstacle,
        operations: [Operation; 2],
        interrupts: bool,
    ) -> Result<(), String> {
        let [first, second, victim, bystander] = self.draw_roles(obstacle)?;
        let name = format!("{operations:?} on machines {first} and {second}, with {obstacle:?} at {victim}");
        self.log_event("operators", name.clone());
        self.settled = false;
        match obstacle {
            Obstacle::DeadMachine => self.hosts[victim].kill(self.now),
            Obstacle::BrokenLink => {
                self.sever(|from, to| [(from, to), (to, from)].contains(&(first, victim)))
            }
        }
        self.run_until(1_000, |_| false);

        let nodes = self.network.lock().nodes.clone();
        let mut outcomes = Vec::new();
        for (host, operation) in [first, second].into_iter().zip(operations) {
            let is_interrupted = interrupts && self.rng.chance(500);
            let limit_ms =
                if is_interrupted { self.rng.between(0, INTERRUPTION_MS_MAX) } else { 2 * LEAVE_TIMEOUT_MS };
            outcomes.push(self.spawn_operation(host, operation, first, limit_ms)?);
            let offset_ms = self.rng.between(0, OFFSET_MS_MAX);
            self.run_until(offset_ms, |_| false);
        }
        // A machine that has left would join again at once, and so restore the majority.
        let token = self.joins.replace_token(None);
        self.run_until(3 * LEAVE_TIMEOUT_MS, |_| outcomes.iter().all(|it| it.get().is_some()));
        self.log_event("results", format!("{outcomes:?}"));
        let has_succeeded = |outcome: &Outcome| matches!(outcome.get(), Some(Ok(())));
        let needed = if obstacle == Obstacle::DeadMachine { 1 } else { 2 };
        if !interrupts && outcomes.iter().filter(|it| has_succeeded(it)).count() < needed {
            return Err(format!("{name}: {outcomes:?}"));
        }
        self.run_until(1_000, |_| false);
        let commit = self.spawn_operation(bystander, Operation::Commit, bystander, LEAVE_TIMEOUT_MS)?;
        self.wait_for(&format!("a commit after {name}"), |_| has_succeeded(&commit))?;

        self.joins.replace_token(token);
        // The operator repeats each `leave` until the node has left.
        for (host, _) in [first, second].into_iter().zip(operations).filter(|(_, it)| *it == Operation::Leave)
        {
            self.hosts[host].retired_node = nodes[host];
        }
        self.settle();
        Ok(())
    }

    /// Returns four different machines. With a broken link, the last one is the leader.
    fn draw_roles(&mut self, obstacle: Obstacle) -> Result<[Host; 4], String> {
        let leader = self.members().find(|(_, it)| it.cluster.status().role == raft::Role::Leader);
        let (leader, _) = leader.ok_or("no node leads")?;
        let count = self.hosts.len();
        let last = if obstacle == Obstacle::BrokenLink { leader } else { self.rng.index(count) };
        let mut others: Vec<Host> = (0..count).filter(|host| *host != last).collect();
        let mut draw = || others.swap_remove(self.rng.index(others.len()));
        Ok([draw(), draw(), draw(), last])
    }

    /// Starts a command on `host`, and interrupts it after `limit_ms`. `Undrain` applies to the machine `undrained`.
    fn spawn_operation(
        &mut self,
        host: Host,
        operation: Operation,
        undrained: Host,
        limit_ms: u64,
    ) -> Result<Outcome, String> {
        let member = self.hosts[host].member().ok_or_else(|| format!("machine {host} has stopped"))?;
        if operation == Operation::Undrain {
            self.drain(undrained, Draining::No);
        }
        let timeout = Duration::from_millis(scaled(LEAVE_TIMEOUT_MS));
        let command = async move {
            let (node, cluster) = (&member.node, &member.cluster);
            match operation {
                Operation::Leave => {
                    node.leave_context(cluster).leave(timeout, &[]).await.map(|_| node.reset_after_leave())
                }
                Operation::Drain => {
                    drain(cluster, &node.rpc, cluster.node(), Draining::UntilUndrain, timeout).await.map(drop)
                }
                Operation::Undrain | Operation::Commit => {
                    cluster.barrier().await.map_err(|error| UserError::failed(error.to_string()))
                }
            }
        };
        let outcome = Outcome::default();
        let slot = outcome.clone();
        self.hosts[host].spawn(self.now, async move {
            let result = tokio::time::timeout(Duration::from_millis(scaled(limit_ms)), command).await;
            slot.get_or_init(|| result.unwrap_or_else(|_| Err(UserError::failed("interrupted"))));
        });
        Ok(outcome)
    }

    fn recover_twice(&mut self) -> Result<(), String> {
        let [first, second, ..] = self.draw_roles(Obstacle::DeadMachine)?;
        self.settled = false;
        for host in (0..self.hosts.len()).filter(|host| ![first, second].contains(host)) {
            self.hosts[host].kill(self.now);
        }
        self.run_until(1_000, |_| false);
        let outcomes = [self.spawn_recover(first)?, self.spawn_recover(second)?];
        let runs = |world: &World, host: Host| world.hosts[host].is_running();
        let leads =
            |world: &World, host: Host| world.hosts[host].member().is_some() && !world.is_former(host);
        self.wait_for("the stop of the second survivor", |world| {
            [(first, second), (second, first)]
                .into_iter()
                .any(|(won, lost)| leads(world, won) && !runs(world, lost))
        })?;
        let successes = outcomes.iter().filter(|it| matches!(it.get(), Some(Ok(())))).count();
        if successes == 1 { Ok(()) } else { Err(format!("two recoveries at once: {outcomes:?}")) }
    }
}
