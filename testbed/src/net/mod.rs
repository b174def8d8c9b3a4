//! The test network: namespaces, links, and the programs that run in them.

pub mod charon;
pub(crate) mod client;
pub mod tshark;
pub mod world;
