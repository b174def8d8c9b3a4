//! Captures a device's traffic to a file with tcpdump. Tests that need it are skipped if it is missing.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use testbed_support::ensure;
use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::wait_output;

/// The part of each packet to capture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapLen {
    Whole,
    /// Only enough to distinguish two packets with the same sequence number; for large transfers.
    Headers,
}

/// The headers from Ethernet to the explicit IV take about 70 octets. The ciphertext after them identifies the packet.
const HEAD_LEN: usize = 192;

impl SnapLen {
    /// Returns the octets captured per packet, or `None` for the whole packet.
    pub fn octets(self) -> Option<usize> {
        (self == SnapLen::Headers).then_some(HEAD_LEN)
    }
}

/// A running capture.
#[derive(Debug)]
pub struct Capture {
    recorder: Daemon,
    file: PathBuf,
}

impl Capture {
    /// Starts a capture, and returns once tcpdump is listening.
    pub fn start(namespace: &Netns, device: &str, file: &Path) -> Result<Capture> {
        Capture::record(namespace, file, SnapLen::Whole, &["-i", device])
    }

    /// Captures incoming traffic on all devices of a namespace. Each record names its device.
    pub fn start_on_all(namespace: &Netns, file: &Path, snap_len: SnapLen) -> Result<Capture> {
        Capture::record(namespace, file, snap_len, &["-i", "any", "-Q", "in", "-y", "LINUX_SLL2"])
    }

    fn record(namespace: &Netns, file: &Path, snap_len: SnapLen, which: &[&str]) -> Result<Capture> {
        exec::require("tcpdump")?;
        // For tcpdump, 0 means the whole packet.
        let octets = snap_len.octets().unwrap_or(0).to_string();
        let mut command = namespace.command("tcpdump");
        // -U writes each packet immediately; the large buffer absorbs bursts.
        command.args(which).args(["-n", "-U", "-s", &octets, "-B", "65536", "-Z", "root", "-w"]).arg(file);
        // Discard the log of an earlier capture to the same file.
        let log = file.with_extension("tcpdump.log");
        std::fs::write(&log, "")?;
        let mut recorder = Daemon::start(&mut command, &log)?;
        wait_output(&mut recorder, 0, "listening on", Duration::from_secs(30))?;
        Ok(Capture { recorder, file: file.to_owned() })
    }

    /// Stops the capture. Fails if tcpdump missed packets, since an incomplete capture proves nothing.
    pub fn stop(mut self) -> Result<PathBuf> {
        // The kernel delivers packets in blocks; the last one arrives within a second.
        std::thread::sleep(Duration::from_millis(1200));
        exec::signal(self.recorder.pid(), Signal::INT)?;
        self.recorder.wait_exit(Duration::from_secs(30)).context("tcpdump")?;
        let log = self.recorder.log();
        ensure!(
            log.lines().any(|line| line == "0 packets dropped by kernel"),
            "the capture is incomplete: {}",
            exec::tail(&log, 4)
        );
        Ok(self.file.clone())
    }
}
