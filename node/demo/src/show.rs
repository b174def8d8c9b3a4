//! Prints the demo's progress: one line per event and, on a terminal, a progress bar.
//!
//! ```text
//!     0.4 s  ███████░░░░░░░░░░░░░   91 MiB  killing edge-1, the owner of this tunnel
//! ```
//!
//! Lines go to stdout and the progress bar to stderr. Both are suppressed for scripts (`-o json`, `-q`).

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use node_api::error::{Exit, UserError};
use node_api::output::{Format, Output};

use super::gateway::NodeInfo;

const BAR_LEN: u64 = 20;

#[derive(Debug)]
pub struct ProgressPrinter {
    out: Output,
    silent: bool,
    started: Option<Instant>,
    size: u64,
    arrived: u64,
    bar: Option<ProgressBar>,
}

impl ProgressPrinter {
    pub fn new(out: &Output) -> ProgressPrinter {
        let silent = out.quiet || out.format != Format::Table;
        ProgressPrinter { out: *out, silent, started: None, size: 0, arrived: 0, bar: None }
    }

    /// Prints a plain line.
    pub fn print_line(&self, text: &str) -> Result<(), UserError> {
        if self.silent {
            return Ok(());
        }
        match &self.bar {
            Some(bar) => bar.suspend(|| print(&self.out, text)),
            None => print(&self.out, text),
        }
    }

    /// Prints instructions that the user needs in any output format: on stderr if stdout is for a script.
    pub fn print_notice(&self, text: &str) -> Result<(), UserError> {
        if self.silent {
            self.out.warn(text);
        }
        self.print_line(text)
    }

    /// Starts the download timer and the progress bar.
    pub fn start_download(&mut self, size: u64) -> Result<(), UserError> {
        (self.started, self.size, self.arrived) = (Some(Instant::now()), size, 0);
        self.print_line("\n")?;
        self.print_event(&format!("download of {} through the tunnel", format_size(size)))?;
        if !self.silent && self.out.colour && std::io::stderr().is_terminal() {
            let style =
                ProgressStyle::with_template("{msg}").unwrap_or_else(|_| ProgressStyle::default_bar());
            self.bar = Some(ProgressBar::new(size).with_style(style));
        }
        Ok(())
    }

    pub fn progress(&mut self, arrived: u64) {
        self.arrived = arrived;
        if let Some(bar) = &self.bar {
            bar.set_message(self.line(""));
        }
    }

    /// Prints a line with the elapsed time, the download progress and an event.
    pub fn print_event(&self, text: &str) -> Result<(), UserError> {
        self.print_line(&self.line(text))
    }

    /// Removes the progress bar.
    pub fn finish_download(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }

    fn line(&self, text: &str) -> String {
        let elapsed = self.started.map_or(Duration::ZERO, |started| started.elapsed());
        line(elapsed, self.arrived, self.size, text)
    }
}

/// Prints `text`. A closed stdout yields `Exit::Done`, which shuts the demo down cleanly.
pub fn print(out: &Output, text: &str) -> Result<(), UserError> {
    out.write(text).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => UserError::new(Exit::Done, "stdout was closed"),
        _ => UserError::failed("cannot write to stdout").why(error),
    })
}

/// Formats a node count, such as `Three gateways`.
pub fn gateways(count: u8) -> String {
    match count {
        1 => "One gateway".into(),
        3 => "Three gateways".into(),
        5 => "Five gateways".into(),
        7 => "Seven gateways".into(),
        _ => format!("{count} gateways"),
    }
}

/// Formats one line of the node list.
pub fn node_line(node: &NodeInfo) -> String {
    let NodeInfo { name, addresses, is_leader, segments } = node;
    let role = if *is_leader { "leader" } else { "" };
    format!("  {name}  {}  owns {segments} of 256 segments  {role}", addresses.outside).trim_end().to_owned()
}

fn line(elapsed: Duration, arrived: u64, size: u64, text: &str) -> String {
    let full = (u128::from(arrived.min(size)) * u128::from(BAR_LEN) / u128::from(size.max(1))) as usize;
    let bar = "█".repeat(full) + &"░".repeat(BAR_LEN as usize - full);
    let line = format!("{:5.1} s  {bar} {:>9}  {text}", elapsed.as_secs_f64(), format_size(arrived));
    line.trim_end().to_owned()
}

/// Formats a size with a binary unit, such as `91 MiB`.
pub fn format_size(bytes: u64) -> String {
    for (unit, name) in [(1u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")] {
        if bytes >= unit {
            let whole = bytes as f64 / unit as f64;
            let digits = usize::from(whole < 10.0 && !bytes.is_multiple_of(unit));
            return format!("{whole:.digits$} {name}");
        }
    }
    format!("{bytes} B")
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn progress_line_shows_time_bar_and_bytes() {
        let at = Duration::from_millis(440);
        assert_eq!(
            line(at, 91 << 20, 256 << 20, "killing edge-1"),
            "  0.4 s  ███████░░░░░░░░░░░░░    91 MiB  killing edge-1"
        );
        assert_eq!(line(at, 0, 0, ""), "  0.4 s  ░░░░░░░░░░░░░░░░░░░░       0 B");
        assert!(line(at, u64::MAX, u64::MAX, "").contains(&"█".repeat(20)));
    }

    #[test]
    fn sizes_are_human_readable() {
        for (number, text) in [(0, "0 B"), (1023, "1023 B"), (1 << 20, "1 MiB"), (1_600_000, "1.5 MiB")] {
            assert_eq!(format_size(number), text);
        }
    }
}
