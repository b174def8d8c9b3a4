//! Starts programs on a subset of the CPUs. They inherit the affinity, so they size their thread pools by it.

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use testbed_support::outcome::{Context, Result};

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
    for thread in std::fs::read_dir("/proc/self/task")? {
        let id: i32 = thread?.file_name().to_string_lossy().parse().context("thread ID")?;
        match sched_setaffinity(Pid::from_raw(id), &all) {
            // The thread has ended meanwhile.
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error).context("CPU affinity"),
        }
    }
    started
}
