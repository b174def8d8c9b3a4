//! The arguments of `pontoon bench`. The benchmarks are implemented in `bench`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use node_config::units::duration;

#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// The benchmark to run
    #[arg(value_enum)]
    pub what: BenchKind,
    /// Number of measurements per result; the median is shown [default: 5; handover: 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rounds: Option<u32>,
    /// Overall time limit; partial results are shown when it expires
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    pub deadline: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BenchKind {
    /// ESP seal and open rates by suite and packet length, on one core
    Esp,
    /// Key exchanges, signatures and full handshakes, on one core
    Ike,
    /// Tunnel outage when its owner is killed, over repeated runs of `pontoon demo`
    Handover,
}
