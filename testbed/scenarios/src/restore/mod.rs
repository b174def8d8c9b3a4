//! Nodes and clusters that start on older data.

pub(crate) mod cluster;
pub(crate) mod cold_start;
pub(crate) mod node;
