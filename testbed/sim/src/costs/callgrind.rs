//! Counts instructions by running this program under valgrind's callgrind, which `vgdb` switches on for each phase.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Set in the process that callgrind runs.
const ACTIVE: &str = "PONTOON_SIM_CALLGRIND";
/// The profile of each phase has this name, followed by its number.
const FILE: &str = "callgrind.out";

pub fn is_active() -> bool {
    std::env::var_os(ACTIVE).is_some()
}

/// Runs this program again with the same arguments under callgrind, which writes to `dir`. Returns whether it succeeded.
pub fn rerun(dir: &Path) -> bool {
    let run = || {
        std::fs::create_dir_all(dir)?;
        Command::new("valgrind")
            .args(["--quiet", "--tool=callgrind", "--instr-atstart=no"])
            .arg("--toggle-collect=sim::costs::load::counted")
            .arg(format!("--callgrind-out-file={}", dir.join(FILE).display()))
            .arg(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .env(ACTIVE, "1")
            .status()
    };
    run().inspect_err(|error| eprintln!("cannot run valgrind: {error}")).is_ok_and(|status| status.success())
}

/// Controls the callgrind that runs this process.
pub struct Callgrind {
    dir: PathBuf,
    dumps: u32,
}

impl Callgrind {
    pub fn new(dir: &Path) -> Callgrind {
        Callgrind { dir: dir.to_owned(), dumps: 0 }
    }

    pub fn start(&self) {
        control(&["instrumentation", "on"]);
    }

    /// Writes the profile since `start`, and returns its number of instructions.
    pub fn stop(&mut self) -> f64 {
        control(&["dump"]);
        control(&["instrumentation", "off"]);
        self.dumps += 1;
        let profile = std::fs::read_to_string(self.dir.join(format!("{FILE}.{}", self.dumps)));
        let profile = profile.expect("callgrind has written the profile");
        let total = profile.lines().find_map(|line| line.strip_prefix("totals: ")?.parse().ok());
        total.expect("a profile has a total")
    }
}

fn control(command: &[&str]) {
    let output = Command::new("vgdb").arg(format!("--pid={}", std::process::id())).args(command).output();
    let output = output.expect("valgrind comes with vgdb");
    assert!(output.status.success(), "vgdb {command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
