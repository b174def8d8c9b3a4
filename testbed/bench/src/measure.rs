//! CPU time, read from /proc before and after a workload.
//!
//! There are three measures, because each has its own bias: the process (user and system time, including exited
//! threads), its threads (nanosecond resolution, excluding exited threads), and the machine (all busy time, because the
//! gateway's softirq work may be charged to the interrupted process). Trust a result if all three agree.

use std::fs;
use std::time::Instant;

use testbed_support::outcome::{Context, Result};

/// The unit of times in /proc (USER_HZ), the same on all machines.
const TICKS_PER_SECOND: f64 = 100.0;

/// The CPU cost of a workload.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuUsage {
    pub wall_s: f64,
    /// Payload bytes transferred, as counted by the receiver.
    pub bytes: u64,
    /// User and system time of the process.
    pub process_cpu_s: f64,
    /// CPU time from the threads' scheduler statistics; 0 if the kernel keeps none.
    pub threads_cpu_s: f64,
    /// Busy time of all CPUs of the machine, including the process.
    pub machine_cpu_s: f64,
}

impl CpuUsage {
    /// Returns the CPU seconds of the process per gigabyte (10^9 bytes).
    pub fn cpu_s_per_gb(&self) -> f64 {
        self.process_cpu_s / self.gigabytes()
    }

    /// Returns the CPU seconds of the whole machine per gigabyte: client, gateway, server and kernel.
    pub fn machine_cpu_s_per_gb(&self) -> f64 {
        self.machine_cpu_s / self.gigabytes()
    }

    pub fn gbit_per_s(&self) -> f64 {
        self.gigabytes() * 8.0 / self.wall_s
    }

    fn gigabytes(&self) -> f64 {
        self.bytes as f64 / 1e9
    }
}

/// Measures the CPU time that the processes `pids` use during `run`, which returns the bytes transferred.
pub fn measure_all(pids: &[u32], run: impl FnOnce() -> Result<u64>) -> Result<CpuUsage> {
    let before = Reading::take(pids)?;
    let bytes = run()?;
    let after = Reading::take(pids)?;
    Ok(after.since(&before, bytes))
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    process_ticks: u64,
    threads_ns: u64,
    machine_ticks: u64,
}

impl Reading {
    fn take(pids: &[u32]) -> Result<Reading> {
        let (mut ticks, mut ns) = (0, 0);
        for &pid in pids {
            let stat = read(&format!("/proc/{pid}/stat"))?;
            ticks += process_ticks(&stat).context(format!("process {pid}: no times in its stat"))?;
            ns += threads_ns(pid);
        }
        let machine = machine_ticks(&read("/proc/stat")?).context("no times in /proc/stat")?;
        Ok(Reading { at: Instant::now(), process_ticks: ticks, threads_ns: ns, machine_ticks: machine })
    }

    fn since(&self, before: &Reading, bytes: u64) -> CpuUsage {
        let ticks = |now: u64, then: u64| now.saturating_sub(then) as f64 / TICKS_PER_SECOND;
        CpuUsage {
            wall_s: (self.at - before.at).as_secs_f64(),
            bytes,
            process_cpu_s: ticks(self.process_ticks, before.process_ticks),
            threads_cpu_s: self.threads_ns.saturating_sub(before.threads_ns) as f64 / 1e9,
            machine_cpu_s: ticks(self.machine_ticks, before.machine_ticks),
        }
    }
}

/// Returns the busy time of all CPUs from the first line of /proc/stat.
fn machine_ticks(stat: &str) -> Option<u64> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let times: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    // Guest time is already included in user and nice.
    let [user, nice, system, _idle, _iowait, irq, softirq] = *times.first_chunk()?;
    Some(user + nice + system + irq + softirq)
}

/// Returns the user and system time of a process, including exited threads. The command name may contain any character.
fn process_ticks(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(") ")?;
    let mut fields = fields.split(' ').skip(11);
    let (user, system) = (fields.next()?.parse::<u64>().ok()?, fields.next()?.parse::<u64>().ok()?);
    Some(user + system)
}

/// Returns the total CPU time of the live threads.
fn threads_ns(pid: u32) -> u64 {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    let times = threads.flatten().filter_map(|thread| {
        let schedstat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        schedstat.split_whitespace().next()?.parse::<u64>().ok()
    });
    times.sum()
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(path).context(path)
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};
    use std::time::Duration;

    use super::*;

    struct KillOnDrop(Child);

    impl Drop for KillOnDrop {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    /// Measures a script until it has used 200 ms of CPU time, or for `limit`.
    fn usage_of(script: &str, limit: Duration) -> CpuUsage {
        let child = KillOnDrop(Command::new("sh").args(["-c", script]).spawn().unwrap());
        let run = || {
            let started = Instant::now();
            while threads_ns(child.0.id()) < 200_000_000 && started.elapsed() < limit {
                std::thread::sleep(Duration::from_millis(10));
            }
            Ok(2_000_000_000)
        };
        measure_all(&[child.0.id()], run).unwrap()
    }

    #[test]
    fn measure_distinguishes_busy_from_idle_process() {
        let busy = usage_of("while :; do :; done", Duration::from_secs(120));
        assert!(busy.process_cpu_s > 0.1 && busy.process_cpu_s < busy.wall_s + 0.05, "{busy:?}");
        assert!((busy.threads_cpu_s - busy.process_cpu_s).abs() < 0.05, "{busy:?}");
        assert!(busy.machine_cpu_s > busy.process_cpu_s / 2.0, "{busy:?}");
        assert_eq!(busy.cpu_s_per_gb(), busy.process_cpu_s / 2.0);
        let idle = usage_of("exec sleep 5", Duration::from_millis(300));
        assert!(idle.process_cpu_s < 0.05, "{idle:?}");
    }

    #[test]
    fn measure_fails_for_exited_process() {
        let mut child = Command::new("true").spawn().unwrap();
        let pid = child.id();
        child.wait().unwrap();
        assert!(measure_all(&[pid], || Ok(1)).is_err());
    }

    #[test]
    fn proc_stat_fields_are_parsed() {
        let stat = "42 (a ) b) S 1 42 42 0 -1 4194560 1 2 3 4 150 50 7 8 20 0 1 0 9\n";
        assert_eq!(process_ticks(stat), Some(200));
        assert_eq!(process_ticks("42 (a) S 1 42"), None);
        let machine = "cpu  100 20 30 400 50 6 7 8 90 10\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(machine_ticks(machine), Some(163));
        assert_eq!(machine_ticks("cpu  1 2 3\n"), None);
    }
}
