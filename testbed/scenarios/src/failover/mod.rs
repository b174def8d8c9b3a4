//! One tunnel continues when a node fails.

pub(crate) mod download;
pub(crate) mod hung_threads;
