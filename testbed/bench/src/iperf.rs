//! Runs iperf3 from one namespace to another and reads the receiver's counters.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use testbed_net::world::eventually;
use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result, Stop};

pub const PORT: &str = "5201";

/// Time allowed for the server to start listening.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of one test. The default is one unthrottled TCP stream from client to server for five seconds.
#[derive(Clone, Copy, Debug)]
pub struct Iperf {
    pub seconds: u32,
    pub streams: u32,
    /// From server to client.
    pub download: bool,
    /// The client's address, which selects one of its tunnels. Otherwise its routes do.
    pub client_address: Option<IpAddr>,
}

impl Default for Iperf {
    fn default() -> Self {
        Iperf { seconds: 5, streams: 1, download: false, client_address: None }
    }
}

/// The result of one test.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Traffic {
    /// Payload bytes received.
    pub bytes: u64,
    pub seconds: f64,
    pub retransmits: u64,
}

impl Iperf {
    /// Runs the test. The server's log is written to `dir`.
    pub fn run(&self, client: &Netns, server: &Netns, to: IpAddr, dir: &Path) -> Result<Traffic> {
        exec::require("iperf3")?;
        // The server exits after one test.
        let log = dir.join("iperf3.log");
        let _server = Daemon::start(server.command("iperf3").args(["-s", "-1", "-p", PORT]), &log)?;
        eventually(STARTUP_TIMEOUT, || {
            let output = client.command("iperf3").args(self.arguments(to)).output().context("iperf3")?;
            Traffic::parse(&String::from_utf8_lossy(&output.stdout))
        })
    }

    fn arguments(&self, to: IpAddr) -> Vec<String> {
        let mut line = format!("-c {to} -p {PORT} -t {} -P {} -J", self.seconds, self.streams);
        if self.download {
            line.push_str(" -R");
        }
        if let Some(address) = self.client_address {
            line.push_str(&format!(" -B {address}"));
        }
        line.split(' ').map(str::to_owned).collect()
    }
}

impl Traffic {
    /// Parses the output of `iperf3 -J`.
    pub fn parse(json: &str) -> Result<Traffic> {
        let report: Value = serde_json::from_str(json).context("iperf3 output")?;
        if let Some(error) = report["error"].as_str() {
            return Err(Stop::Failed(format!("iperf3: {error}")));
        }
        let (end, number) = (&report["end"], |value: &Value| value.as_u64().unwrap_or(0));
        let received = &end["sum_received"];
        Ok(Traffic {
            bytes: received["bytes"].as_u64().context("iperf3 reported no bytes")?,
            seconds: received["seconds"].as_f64().context("iperf3 reported no seconds")?,
            retransmits: number(&end["sum_sent"]["retransmits"]),
        })
    }

    pub fn gbit_per_s(&self) -> f64 {
        self.bytes as f64 * 8.0 / self.seconds / 1e9
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_reads_results() {
        let tcp = r#"{"end": {"sum_sent": {"seconds": 1.0, "bytes": 706347008, "retransmits": 6},
            "sum_received": {"seconds": 1.25, "bytes": 700000000}}}"#;
        let traffic = Traffic { bytes: 700_000_000, seconds: 1.25, retransmits: 6 };
        assert_eq!(Traffic::parse(tcp).unwrap(), traffic);
        assert_eq!(traffic.gbit_per_s(), 4.48);
    }

    #[test]
    fn parse_reports_errors() {
        let error = Traffic::parse(r#"{"end": {}, "error": "unable to connect to server"}"#).unwrap_err();
        assert_eq!(error.to_string(), "iperf3: unable to connect to server");
        assert!(Traffic::parse("").is_err());
        assert!(Traffic::parse(r#"{"end": {"sum_received": {"bytes": -1}}}"#).is_err());
    }
}
