//! `pontoon bench handover`: `pontoon demo` some times over, each time as a process of its own with its own cluster, whose
//! tunnel's owner is killed in the middle of a download.

use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;

use super::Course;
use super::results::{Limit, quantile, sorted};
use crate::demo::{Gap, Summary};
use crate::error::{Exit, Fault};
use crate::output::Rows;

/// Enough that the failure is in the middle of it.
const SIZE: &str = "64MiB";
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long a demonstration may take to clear its namespaces and processes away.
const END_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize)]
pub struct Figures {
    /// That there is a handover of.
    rounds: usize,
    handover: Vec<Phase>,
    /// Demonstrations that have not shown what they should, in words.
    faults: Vec<String>,
}

/// `gap`: without a packet at the client. What the nodes tell of it are detect, commit and resume.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Phase {
    phase: &'static str,
    p50_ms: f64,
    p95_ms: f64,
    max_ms: f64,
}

/// A `Fault` where not even one of them works.
pub fn measure(rounds: u32, limit: Limit) -> Result<(Figures, Course), Fault> {
    let (mut gaps, mut faults, mut cut_off) = (Vec::new(), Vec::new(), false);
    for _ in 0..rounds {
        match demonstrate(limit) {
            Ok(Some(Summary { gap, faults: told, .. })) => {
                gaps.extend(gap);
                faults.extend(told);
            }
            Ok(None) => {
                cut_off = true;
                break;
            }
            Err(fault) if gaps.is_empty() || fault.exit == Exit::Interrupted => return Err(fault),
            Err(fault) => faults.push(fault.to_string()),
        }
    }
    let course = Course { broken: faults.len(), cut_off };
    Ok((Figures { rounds: gaps.len(), handover: phases(&gaps), faults }, course))
}

/// What is told of a handover, and where it stands.
type Told = (&'static str, fn(&Gap) -> f64);

fn phases(gaps: &[Gap]) -> Vec<Phase> {
    const PHASES: [Told; 4] = [
        ("gap", |gap| gap.gap_ms),
        ("detect", |gap| gap.detect_ms),
        ("commit", |gap| gap.commit_ms),
        ("resume", |gap| gap.resume_ms),
    ];
    let phase = |(phase, of): Told| {
        let all_ms = sorted(&gaps.iter().map(of).collect::<Vec<f64>>());
        let [p50_ms, p95_ms, max_ms] = [0.5, 0.95, 1.0].map(|q| quantile(&all_ms, q));
        Some(Phase { phase, p50_ms: p50_ms?, p95_ms: p95_ms?, max_ms: max_ms? })
    };
    PHASES.into_iter().filter_map(phase).collect()
}

/// One demonstration; `None` when the deadline came first.
fn demonstrate(limit: Limit) -> Result<Option<Summary>, Fault> {
    let failed = |why: String| Fault::failed("the demo does not work here").why(why);
    let broken = |error: std::io::Error| failed(error.to_string());
    if limit.is_over() {
        return Ok(None);
    }
    let mut command = Command::new("/proc/self/exe");
    command.args(["demo", "--output", "json", "--size", SIZE]).stdin(Stdio::null());
    let mut demo = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(broken)?;
    // It says less than a pipe holds, so nobody has to listen before its end.
    while demo.try_wait().map_err(broken)?.is_none() {
        if limit.is_over() {
            end(&mut demo).map_err(broken)?;
            return Ok(None);
        }
        std::thread::sleep(LOOK_EVERY);
    }
    let Output { status, stdout, stderr } = demo.wait_with_output().map_err(broken)?;
    if status.code() == Some(i32::from(Exit::Interrupted.code())) {
        return Err(Fault::new(Exit::Interrupted, "interrupted; everything is taken down"));
    }
    let told = |_| failed(String::from_utf8_lossy(&stderr).trim().to_owned());
    serde_json::from_slice(&stdout).map(Some).map_err(told)
}

/// Lets it take everything down.
fn end(demo: &mut Child) -> std::io::Result<()> {
    kill(Pid::from_raw(demo.id().cast_signed()), Signal::SIGTERM)?;
    let begun = Instant::now();
    while demo.try_wait()?.is_none() {
        if begun.elapsed() > END_WITHIN {
            demo.kill()?;
            demo.wait()?;
            break;
        }
        std::thread::sleep(LOOK_EVERY);
    }
    Ok(())
}

impl Figures {
    pub fn text(&self) -> String {
        let mut text = format!("{} handovers of three nodes, the owner of a tunnel killed\n\n", self.rounds);
        text += &self.table(&["phase", "p50 ms>", "p95 ms>", "max ms>"]).table();
        text += "\ngap: without a packet at the client; detect, commit and resume as the nodes tell it\n";
        self.faults.iter().for_each(|fault| text += &format!("FAULT  {fault}\n"));
        text
    }

    pub fn rows(&self) -> Rows {
        self.table(&["phase", "p50_ms", "p95_ms", "max_ms"])
    }

    fn table(&self, heads: &[&'static str]) -> Rows {
        let mut rows = Rows::new(heads);
        for Phase { phase, p50_ms, p95_ms, max_ms } in &self.handover {
            let figures = [p50_ms, p95_ms, max_ms].map(|ms| format!("{ms:.1}"));
            rows.push([(*phase).to_owned()].into_iter().chain(figures).collect());
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_phases_of_some_handovers() {
        let gap = |detect_ms| Gap {
            gap_ms: detect_ms + 5.0,
            detect_ms,
            commit_ms: 3.0,
            resume_ms: 1.0,
            rest_ms: 1.0,
        };
        let handover = phases(&[gap(60.0), gap(20.0), gap(64.0)]);
        assert_eq!(handover[1], Phase { phase: "detect", p50_ms: 60.0, p95_ms: 64.0, max_ms: 64.0 });
        let figures = Figures { rounds: 3, handover, faults: vec!["the file is damaged".into()] };
        assert_eq!(
            figures.text(),
            "\
3 handovers of three nodes, the owner of a tunnel killed

PHASE   P50 MS  P95 MS  MAX MS
gap       65.0    69.0    69.0
detect    60.0    64.0    64.0
commit     3.0     3.0     3.0
resume     1.0     1.0     1.0

gap: without a packet at the client; detect, commit and resume as the nodes tell it
FAULT  the file is damaged
"
        );
        assert!(phases(&[]).is_empty());
    }
}
