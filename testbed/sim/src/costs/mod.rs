//! `cargo sim --costs`: counts what a set-up, a rekey and a liveness check cost three nodes together.
//!
//! ```text
//!   form ─> idle ─> set-ups, the last ones counted ─> rekeys ─> liveness checks and a digest
//! ```
//!
//! Each operation runs 1,000 times per simulated second, which for checks equals 30,000 tunnels with the default `dpd`.
//! The cost of an idle cluster is subtracted. The counts include the actors, the workers, Raft and the state machine,
//! and exclude the clients. The simulation has no kernel, TLS, log encryption or session history.

mod callgrind;
mod load;

use std::fmt;
use std::path::{Path, PathBuf};

use ipsec::client::ClientCommand;

use self::callgrind::Callgrind;
use self::load::Load;
use super::libc;

const IDLE_MS: u64 = 1_000;
/// The time in which the last exchange of a phase ends.
const FINISH_MS: u64 = 100;
/// The first checks are not counted, because no earlier ones end meanwhile.
const WARM_UP_MS: u64 = 500;
/// The number of counted operations of each kind. In milliseconds, it is a multiple of `LIVENESS_TICK_MS`.
const COUNTED: u64 = 500;

/// Totals of all nodes.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    instructions: f64,
    allocations: f64,
    /// The bytes of the commands, on each node's disk.
    log_bytes: f64,
    log_entries: f64,
}

/// The cost of one operation of each kind.
#[derive(Debug)]
struct Costs {
    setup: Counts,
    rekey: Counts,
    check: Counts,
}

/// Prints the costs with `tunnels` IKE SAs. With `profiles`, also counts instructions, and leaves callgrind's files there.
pub fn print(tunnels: u64, profiles: Option<PathBuf>) -> bool {
    if let Some(dir) = profiles.as_deref().filter(|_| !callgrind::is_active()) {
        return callgrind::rerun(dir);
    }
    print!(
        "{tunnels} IKE SAs; the sum of three nodes for one operation\n{}",
        measure(tunnels, profiles.as_deref())
    );
    true
}

fn measure(tunnels: u64, profiles: Option<&Path>) -> Costs {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    libc::enter_simulation(1);
    // No check is due before the rekeys have ended.
    let dpd_ms = (tunnels + COUNTED + 2 * FINISH_MS).next_multiple_of(1_000);
    let mut load = Load::start(dir.path(), dpd_ms);
    let mut meter = Meter { callgrind: profiles.map(Callgrind::new), idle: Counts::default() };
    meter.idle = meter.per_operation(&mut load, |load| {
        load.run(IDLE_MS);
        IDLE_MS
    });

    let first_check = load.now() + dpd_ms;
    (COUNTED..tunnels).for_each(|_| load.connect());
    let setup = meter.per_operation(&mut load, |load| {
        (0..COUNTED).for_each(|_| load.connect());
        load.run(FINISH_MS);
        COUNTED
    });
    assert_eq!(load.established(), tunnels, "every set-up succeeds");

    let rekey = meter.per_operation(&mut load, |load| {
        for client in tunnels - COUNTED..tunnels {
            load.command(client, |client| ClientCommand::RekeyChild(client.children()[0].spi_in));
        }
        load.run(FINISH_MS);
        COUNTED
    });
    assert_eq!(load.rekeyed, COUNTED, "every rekey succeeds");

    load.run(first_check + WARM_UP_MS - load.now());
    load.digest();
    let check = meter.per_operation(&mut load, |load| {
        let before = load.received;
        load.run(COUNTED);
        load.digest();
        load.received - before
    });
    Costs { setup, rekey, check }
}

struct Meter {
    callgrind: Option<Callgrind>,
    /// For each millisecond.
    idle: Counts,
}

impl Meter {
    /// Runs `phase`, which returns its number of operations.
    fn per_operation(&mut self, load: &mut Load, phase: impl FnOnce(&mut Load) -> u64) -> Counts {
        let (before, began) = (load.counts(), load.now());
        self.callgrind.iter().for_each(Callgrind::start);
        let operations = phase(load) as f64;
        let instructions = self.callgrind.as_mut().map_or(f64::NAN, Callgrind::stop);
        let (after, ms) = (Counts { instructions, ..load.counts() }, (load.now() - began) as f64);
        let net = |of: fn(&Counts) -> f64| (of(&after) - of(&before) - ms * of(&self.idle)) / operations;
        Counts {
            instructions: net(|it| it.instructions),
            allocations: net(|it| it.allocations),
            log_bytes: net(|it| it.log_bytes),
            log_entries: net(|it| it.log_entries),
        }
    }
}

impl fmt::Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "operation       instructions  allocations  log bytes  log entries")?;
        for (name, it) in
            [("set-up", self.setup), ("child rekey", self.rekey), ("liveness check", self.check)]
        {
            let Counts { instructions, allocations, log_bytes, log_entries } = it;
            let instructions = if instructions.is_nan() { "-".into() } else { format!("{instructions:.0}") };
            writeln!(
                f,
                "{name:<14}  {instructions:>12}  {allocations:>11.1}  {log_bytes:>9.1}  {log_entries:>11.3}"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::Profile;

    /// The budgets are about 10 % above the counts.
    #[test]
    fn liveness_check_stays_within_its_budget() {
        Profile::Lan.choose();
        let check = measure(1_500, None).check;
        assert!((1.0..200.0).contains(&check.allocations), "{check:?}");
        assert!((1.0..440.0).contains(&check.log_bytes), "{check:?}");
        assert!(check.log_entries < 0.032, "{check:?}");
    }
}
