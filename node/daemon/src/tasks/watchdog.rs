//! Notifies the systemd watchdog while all parts of the process are responsive (sd_watchdog_enabled(3)).
//!
//! ```text
//!   control runtime (here) ─> raft runtime ─> every packet worker's loop ─> probes are sent ─> WATCHDOG=1
//! ```
//!
//! A partly hung process is worse than a dead one: other nodes take over from both, but only the dead one is restarted.
//! If any part does not respond, no notification is sent and systemd kills the process (`WatchdogSec=`).

use std::ffi::OsString;
use std::time::Duration;

use node_datapath::{DatapathHandle, Stopped, WorkerCommand};
use node_observe::systemd;

use crate::failover::hang::HangState;
use crate::failover::monitor::PeerMonitor;
use crate::runtime::RaftRuntime;

/// As `TimeoutStartSec=` of the unit.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the watchdog timeout, if systemd has enabled it for this process.
pub fn configured_timeout() -> Option<Duration> {
    let variable = |name| std::env::var_os(name);
    read(variable("WATCHDOG_USEC"), variable("WATCHDOG_PID"), std::process::id())
}

fn read(usec: Option<OsString>, pid: Option<OsString>, own: u32) -> Option<Duration> {
    let number = |text: OsString| text.to_str()?.parse::<u64>().ok();
    // The variables were inherited from another process.
    if pid.is_some_and(|pid| number(pid) != Some(own.into())) {
        return None;
    }
    usec.and_then(number).filter(|usec| *usec > 0).map(Duration::from_micros)
}

/// Allows the time of a start before the process is executed again, because systemd's watchdog keeps running.
pub fn allow_restart() {
    if configured_timeout().is_some() {
        set_timeout(START_TIMEOUT);
    }
}

fn set_timeout(timeout: Duration) {
    systemd::notify(&format!("WATCHDOG_USEC={}", timeout.as_micros()));
}

/// Runs until the workers stop, which ends the process.
pub async fn run(
    timeout: Duration,
    worker: DatapathHandle,
    raft: RaftRuntime,
    monitor: PeerMonitor,
    hangs: HangState,
) {
    set_timeout(timeout);
    let mut ticker = crate::runtime::ticker(timeout / 2);
    let mut rounds = 0;
    loop {
        ticker.tick().await;
        // No probes are sent before this node is a member.
        let before = std::mem::replace(&mut rounds, monitor.rounds());
        if before > 0 && before == rounds {
            continue;
        }
        if ping_all(&worker, &raft).await.is_err() {
            return;
        }
        hangs.actors_work().await;
        systemd::notify("WATCHDOG=1");
    }
}

/// Returns once the Raft runtime and every worker have responded, which may be never.
async fn ping_all(worker: &DatapathHandle, raft: &RaftRuntime) -> Result<(), Stopped> {
    raft.run(async {}).await;
    worker.call_each(WorkerCommand::Ping).await
}

#[cfg(test)]
mod tests {
    use node_datapath::{self as datapath, SharedMacSides, Worker};
    use node_io::Offload;
    use node_io::fake::FakeInside;

    use super::*;

    #[test]
    fn watchdog_is_enabled_only_for_this_process() {
        let read = |usec: Option<&str>, pid: Option<&str>| read(usec.map(Into::into), pid.map(Into::into), 7);
        assert_eq!(read(Some("5000000"), Some("7")), Some(Duration::from_secs(5)));
        assert_eq!(read(Some("5000000"), None), Some(Duration::from_secs(5)));
        for (usec, pid) in
            [(None, Some("7")), (Some("5000000"), Some("8")), (Some("0"), None), (Some("x"), None)]
        {
            assert_eq!(read(usec, pid), None, "{usec:?} {pid:?}");
        }
        assert_eq!(read(Some("5"), Some("not a number")), None);
    }

    #[tokio::test]
    async fn ping_blocks_while_raft_runtime_hangs() {
        let (inside, _hand) = FakeInside::new(Offload::default());
        let worker =
            Worker { ports: Vec::new(), inside: Box::new(inside), shared_mac: SharedMacSides::default() };
        let (handle, reports, _threads) = datapath::start(vec![worker]).unwrap();
        let runtime = crate::runtime::build("raft", Some(1)).unwrap();
        let raft = RaftRuntime::of(&runtime);
        assert_eq!(ping_all(&handle, &raft).await, Ok(()));
        assert_eq!(ping_all(&handle, &raft).await, Ok(()));
        // A runtime whose only thread hangs.
        let (release, hangs) = std::sync::mpsc::channel::<()>();
        runtime.spawn(async move { hangs.recv() });
        let hung = tokio::time::timeout(Duration::from_millis(50), ping_all(&handle, &raft));
        assert!(hung.await.is_err(), "the ping must not complete while the runtime hangs");
        drop((release, reports));
        runtime.shutdown_background();
    }
}
