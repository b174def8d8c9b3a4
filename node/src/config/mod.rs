//! The two configurations, read with every mistake at once.
//!
//! ```text
//!   node.toml ────────────────────────> NodeConfig       this machine's
//!   gateway.toml + the files it names ─> GatewaySource ── replicated ──> compile ──> ipsec::policy::Gateway
//!   swanctl.conf + the folders beside it ────^
//! ```
//!
//! A `Diagnostic` has a place, a text and a help; a mistake never hides another one, and nothing is changed by a file
//! that has one.

pub mod active;
pub mod crl_cache;
pub mod diagnostic;
mod gateway_toml;
pub mod networks;
pub mod node_toml;
mod reader;
pub(crate) mod source;
pub mod suites;
pub mod swanctl;
pub mod units;
pub mod url;

pub use diagnostic::{Diagnostic, Report};
#[cfg(test)]
pub(crate) use gateway_toml::tests::certificates::authority;
pub use gateway_toml::{compile, compile_committed, examine, refusal};
pub use node_toml::{Link, LinkAddress, NodeConfig, Steering, Timing};
pub use source::{GatewaySource, Loaded, read_bounded, read_text};

/// How long before its expiry a certificate is reported, here and by `pontoon check`.
pub const EXPIRY_WARNING_S: i64 = 14 * 86_400;
