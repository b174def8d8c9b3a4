//! Parsing and validation of the node and gateway configurations. All errors are reported in one pass.
//!
//! ```text
//!   node.toml ─────────────────────────> NodeConfig       local to this node
//!   gateway.toml ──────────────┬─> model with spans ──> gateway_toml ──> ipsec::policy::Gateway, diagnostics
//!   swanctl.conf, ipsec.conf ──┴─> GatewaySource        replicated; each node compiles its gateway.toml
//! ```
//!
//! A `Diagnostic` has a location, a message and a hint. One error never hides another, and a file with an error changes
//! nothing.

pub mod active;
mod advertise;
mod api_listener;
mod containers;
pub mod crl_cache;
pub mod crl_files;
pub mod crl_points;
pub mod diagnostic;
mod diff;
pub mod expiry;
mod files;
mod gateway_toml;
pub mod history;
pub mod ipsec_conf;
mod limits;
mod model;
pub mod networks;
pub mod node_toml;
mod notes;
mod own_addresses;
mod parallel;
pub mod path_rules;
pub mod portable;
pub mod proto;
mod provenance;
mod reader;
mod redaction;
mod renewal;
pub mod signatures;
pub mod source;
pub mod suite_names;
pub mod suites;
pub mod swanctl;
pub mod system_cas;
#[cfg(test)]
mod testing;
mod timing;
pub mod units;
pub mod url;

pub use advertise::Advertise;
pub use containers::first_line;
pub use diagnostic::{Diagnostic, Report};
pub use files::decode as decode_text;
pub use gateway_toml::{compile, compile_committed, examine, rejection_error};
pub use node_toml::{Interfaces, Link, LinkAddress, NodeConfig, Steering, Timing};
pub use reader::nearest;
pub use source::{GatewaySource, Loaded, read_bounded, read_text};
