//! The arguments of `pontoon bench`; what it does is not this module's matter.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::config::units::duration;

#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// What to measure
    #[arg(value_enum)]
    pub what: Measured,
    /// How often each figure is taken; the median is shown [default: 5; handover: 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rounds: Option<u32>,
    /// How long all of it may take; then what there is by then is shown
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    pub deadline: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Measured {
    /// Packets sealed and opened, by suite and length, on one core
    Esp,
    /// Key exchanges, signatures, and whole connects, on one core
    Ike,
    /// `pontoon demo`, some times over: how long a tunnel stands still when its owner is killed
    Handover,
}
