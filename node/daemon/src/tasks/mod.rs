//! The daemon's background tasks. Each receives the handles that it uses.

pub mod balance;
pub mod carrier;
pub mod check_network;
pub mod config_monitor;
pub mod dynamic_routes;
pub mod filter_sync;
pub mod forwarding;
pub mod health;
pub mod hook;
pub mod hook_runner;
pub mod host;
pub mod metering;
pub mod misdialled;
pub mod owner_sync;
pub mod peer_routes;
pub mod pmtu;
pub mod proxy;
pub mod resolver;
pub mod routes;
pub mod stats;
pub mod steering;
pub mod time_sync;
pub mod tunnel_routes;
pub mod watchdog;
