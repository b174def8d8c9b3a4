//! Steering of several nodes on one bridge, in real network namespaces.
#![allow(clippy::unwrap_used)] // test helpers may panic

mod announce;
mod external;
mod firewall;
mod forward;
mod nodes;
mod rulesets;
mod shared_mac;
mod single;
