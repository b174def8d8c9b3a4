//! The control API between the `pontoon` CLI and the daemon, over a unix socket or over `https`.
//!
//! ```text
//!   cli ──> client ──(one JSON object per line)──> server ──> Backend (the daemon's actors)
//! ```
//!
//! `call` lists the requests with their responses, most of which are the documents that `-o json` prints. `wire` frames
//! them, and `server` and `client` are the endpoints. The server does not trust its input: request size, connection
//! count and time are bounded, and a malformed request is answered with a `UserError` rather than dropped.

pub mod accept;
mod backend;
pub mod call;
mod caller;
mod client;
pub mod config;
pub mod console;
pub mod http;
mod http_connections;
pub mod https;
mod limits;
mod outdated;
pub mod radius_restrictions;
mod route;
mod row;
mod server;
#[cfg(test)]
pub mod tests;
pub mod wire;

pub use backend::{Backend, ControlResult, Ready};
pub use call::Call;
pub use caller::Caller;
pub use client::{Client, is_unknown_request, timeout_error};
pub use http::Http;
pub use route::{AnyResponse, BoxFuture, Dispatch, Handle, Request, Response};
pub use row::{Audit, AuditArguments, Privilege, Row};
pub use server::{Server, ensure_not_running};
