//! `pontoon bench handover`: runs `pontoon demo` repeatedly. Each run is a separate process with its own cluster, and
//! kills the tunnel's owner during a download.

use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, agreeing};
use serde::Serialize;

use super::RunStatus;
use super::results::{Deadline, quantile, sorted};
use crate::{Gap, Summary};

/// Download size: large enough for the failure to interrupt it.
const SIZE: &str = "64MiB";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed for a demo to remove its namespaces and processes.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize)]
pub struct HandoverResults {
    /// Number of rounds that produced a handover.
    rounds: usize,
    handover: Vec<Phase>,
    /// Descriptions of the demo runs' failures.
    faults: Vec<String>,
}

/// Statistics of one phase. `gap` is the time without a packet at the client; the nodes report `detect`, `commit` and
/// `resume`.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Phase {
    phase: &'static str,
    p50_ms: f64,
    p95_ms: f64,
    max_ms: f64,
}

/// Runs the demo `rounds` times. Fails if interrupted, or if a run fails before any handover was measured.
pub fn measure(rounds: u32, deadline: Deadline) -> Result<(HandoverResults, RunStatus), UserError> {
    let (mut gaps, mut faults, mut timed_out) = (Vec::new(), Vec::new(), false);
    for _ in 0..rounds {
        match run_demo(deadline) {
            Ok(Some(Summary { gap, faults: reported, .. })) => {
                gaps.extend(gap);
                faults.extend(reported);
            }
            Ok(None) => {
                timed_out = true;
                break;
            }
            Err(fault) if gaps.is_empty() || fault.exit == Exit::Interrupted => return Err(fault),
            Err(fault) => faults.push(fault.to_string()),
        }
    }
    let status = RunStatus { failed: faults.len(), timed_out };
    Ok((HandoverResults { rounds: gaps.len(), handover: phases(&gaps), faults }, status))
}

/// A phase's name and its accessor.
type PhaseField = (&'static str, fn(&Gap) -> f64);

fn phases(gaps: &[Gap]) -> Vec<Phase> {
    const PHASES: [PhaseField; 4] = [
        ("gap", |gap| gap.gap_ms),
        ("detect", |gap| gap.detect_ms),
        ("commit", |gap| gap.commit_ms),
        ("resume", |gap| gap.resume_ms),
    ];
    let phase = |(phase, of): PhaseField| {
        let all_ms = sorted(&gaps.iter().map(of).collect::<Vec<f64>>());
        let [p50_ms, p95_ms, max_ms] = [0.5, 0.95, 1.0].map(|q| quantile(&all_ms, q));
        Some(Phase { phase, p50_ms: p50_ms?, p95_ms: p95_ms?, max_ms: max_ms? })
    };
    PHASES.into_iter().filter_map(phase).collect()
}

/// Runs one demo. Returns `None` if the deadline passes first.
fn run_demo(deadline: Deadline) -> Result<Option<Summary>, UserError> {
    let failed = |why: String| UserError::failed("cannot run the demo").why(why);
    let io_error = |error: std::io::Error| failed(error.to_string());
    if deadline.has_passed() {
        return Ok(None);
    }
    let mut command = Command::new("/proc/self/exe");
    command.args(["demo", "--output", "json", "--size", SIZE]).stdin(Stdio::null());
    let mut demo = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(io_error)?;
    // The output fits in a pipe buffer, so it need not be read before the process exits.
    while demo.try_wait().map_err(io_error)?.is_none() {
        if deadline.has_passed() {
            stop_demo(&mut demo).map_err(io_error)?;
            return Ok(None);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let Output { status, stdout, stderr } = demo.wait_with_output().map_err(io_error)?;
    if status.code() == Some(i32::from(Exit::Interrupted.code())) {
        return Err(UserError::new(Exit::Interrupted, "interrupted; the demo has been cleaned up"));
    }
    let reported = |_| failed(String::from_utf8_lossy(&stderr).trim().to_owned());
    serde_json::from_slice(&stdout).map(Some).map_err(reported)
}

/// Stops the demo with SIGTERM so that it cleans up, and kills it after `STOP_TIMEOUT`.
fn stop_demo(demo: &mut Child) -> std::io::Result<()> {
    kill(Pid::from_raw(demo.id().cast_signed()), Signal::SIGTERM)?;
    let started = Instant::now();
    while demo.try_wait()?.is_none() {
        if started.elapsed() > STOP_TIMEOUT {
            demo.kill()?;
            demo.wait()?;
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

impl HandoverResults {
    pub fn text(&self) -> String {
        let mut text = format!(
            "{} in a three-node cluster after killing the tunnel's owner\n\n",
            agreeing(self.rounds, "handover", "handovers")
        );
        text += &self.table(&["phase", "p50 ms>", "p95 ms>", "max ms>"]).table();
        text += "\ngap: time without a packet at the client; detect, commit, resume: reported by the nodes\n";
        self.faults.iter().for_each(|fault| text += &format!("FAULT  {fault}\n"));
        text
    }

    pub fn rows(&self) -> Rows {
        self.table(&["phase", "p50_ms", "p95_ms", "max_ms"])
    }

    fn table(&self, heads: &[&'static str]) -> Rows {
        let mut rows = Rows::new(heads);
        for Phase { phase, p50_ms, p95_ms, max_ms } in &self.handover {
            let results = [p50_ms, p95_ms, max_ms].map(|ms| format!("{ms:.1}"));
            rows.push([(*phase).to_owned()].into_iter().chain(results).collect());
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phase_quantiles_are_tabulated() {
        let gap = |detect_ms| Gap {
            gap_ms: detect_ms + 5.0,
            detect_ms,
            commit_ms: 3.0,
            resume_ms: 1.0,
            rest_ms: 1.0,
        };
        let handover = phases(&[gap(60.0), gap(20.0), gap(64.0)]);
        assert_eq!(handover[1], Phase { phase: "detect", p50_ms: 60.0, p95_ms: 64.0, max_ms: 64.0 });
        let results = HandoverResults { rounds: 3, handover, faults: vec!["the file is damaged".into()] };
        assert_eq!(
            results.text(),
            "\
3 handovers in a three-node cluster after killing the tunnel's owner

PHASE   P50 MS  P95 MS  MAX MS
gap       65.0    69.0    69.0
detect    60.0    64.0    64.0
commit     3.0     3.0     3.0
resume     1.0     1.0     1.0

gap: time without a packet at the client; detect, commit, resume: reported by the nodes
FAULT  the file is damaged
"
        );
        assert!(phases(&[]).is_empty());
    }
}
