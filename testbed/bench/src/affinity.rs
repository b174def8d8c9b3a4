//! Starts programs on a subset of the CPUs. They inherit the affinity, so they size their thread pools by it.

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use testbed_support::outcome::{Context, Result, Stop};

/// Returns the numbers of CPUs to measure: one to four as in the paper, then powers of two, and all.
pub fn counts() -> Result<Vec<usize>> {
    let all = sched_getaffinity(None).context("CPU affinity")?.count() as usize;
    Ok((1..=all).filter(|&count| count <= 4 || count.is_power_of_two() || count == all).collect())
}

/// Runs `start`, and restricts the programs that it starts to `count` CPUs. Threads that it starts are not restricted.
pub fn start_on<T>(count: usize, start: impl FnOnce() -> Result<T>) -> Result<T> {
    let all = sched_getaffinity(None).context("CPU affinity")?;
    let mut some = CpuSet::new();
    (0..CpuSet::MAX_CPU).filter(|&cpu| all.is_set(cpu)).take(count).for_each(|cpu| some.set(cpu));
    sched_setaffinity(None, &some).context("CPU affinity")?;
    let started = start();
    restrict(std::process::id(), &all)?;
    started
}

/// Keeps a running gateway on half of the CPUs, and its peer and this program on the others, until it is dropped.
pub struct Split {
    all: CpuSet,
    others: Vec<usize>,
}

impl Split {
    pub fn new(gateway: &[u32], peer: &[u32]) -> Result<Split> {
        let all = sched_getaffinity(None).context("CPU affinity")?;
        let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|&cpu| all.is_set(cpu)).collect();
        let (own, others) = cpus.split_at(cpus.len() / 2);
        if own.is_empty() {
            return Err(Stop::Skipped("this benchmark needs two CPUs".into()));
        }
        let split = Split { all, others: others.to_vec() };
        for (pids, cpus) in [(gateway, own), (peer, others), (&[std::process::id()][..], others)] {
            let mut set = CpuSet::new();
            cpus.iter().for_each(|&cpu| set.set(cpu));
            pids.iter().try_for_each(|&pid| restrict(pid, &set))?;
        }
        Ok(split)
    }

    /// Returns the CPUs that the gateway does not use, in the mask format of cpuset(7).
    pub fn others_mask(&self) -> String {
        let mut words = vec![0_u32; self.others.last().map_or(0, |cpu| cpu / 32 + 1)];
        self.others.iter().for_each(|cpu| words[cpu / 32] |= 1 << (cpu % 32));
        words.iter().rev().map(|word| format!("{word:x}")).collect::<Vec<_>>().join(",")
    }
}

impl Drop for Split {
    fn drop(&mut self) {
        // This program had these CPUs before.
        let _ = restrict(std::process::id(), &self.all);
    }
}

/// Sets the CPUs of all threads of a process.
fn restrict(pid: u32, cpus: &CpuSet) -> Result {
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let id: i32 = thread?.file_name().to_string_lossy().parse().context("thread ID")?;
        match sched_setaffinity(Pid::from_raw(id), cpus) {
            // The thread has ended meanwhile.
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error).context("CPU affinity"),
        }
    }
    Ok(())
}
