//! The local control API between the `pontoon` CLI and the daemon, over a unix socket.
//!
//! ```text
//!   cli ──> client ──(one JSON object per line)──> server ──> Backend (the daemon's actors)
//! ```
//!
//! The top-level `api` module defines the documents, which `-o json` also prints. `wire` frames them, and `server` and
//! `client` are the endpoints. The server does not trust its input: request size, connection count and time are
//! bounded, and a malformed request is answered with a `UserError` rather than dropped.

pub mod accept;
mod backend;
mod client;
pub mod config;
pub mod console;
pub mod http;
pub mod http_connections;
pub mod radius_restrictions;
mod server;
#[cfg(test)]
pub mod tests;
pub mod users;
pub mod wire;

pub use backend::{Backend, ConfigSource, ControlResult, Ready};
pub use client::Client;
pub use http::Http;
pub use server::{Server, ensure_not_running, execute_call};
pub use wire::Call;
