//! The test network: namespaces, links, and the programs that run in them.
#![allow(
    missing_debug_implementations,
    reason = "fixtures hold processes and threads, and are never printed"
)]

pub mod browser;
pub mod ca;
pub mod charon;
pub mod client;
pub mod fixtures;
pub mod keys;
pub mod population;
pub mod streams;
pub mod tshark;
pub mod vm;
pub mod world;
