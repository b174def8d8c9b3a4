//! The protocol by which a node joins a cluster.
//!
//! ```text
//!   joining node                                    any member
//!     token: CA hash, id, secret
//!     TLS 1.3, ALPN pontoon-join/1  ────────────────>
//!     <──────────── the chain ends with the CA certificate, whose hash must match the token
//!     Request: id, secret, name, address, release, key ─>  token valid? name free? ── AddMember ──> log
//!     <──────────── Admitted: node id (the log index), certificate, CA certificate
//!     binds its directory, starts as a learner  <──── the leader replicates, compares digests, promotes it
//! ```
//!
//! The secret is sent unhashed inside TLS. Only the holder of a key signed by the pinned CA can read it, and such a
//! holder is a member, which already has the secret's hash and the CA key.
//!
//! Every step can be interrupted and repeated. The joining node stores its key before the request. The cluster
//! recognizes that key, returns the same id, and does not use the token again.

mod client;
pub(crate) mod message;
mod pin;
mod server;
mod token;

pub use client::{Applicant, JoinError, request_admission, request_admission_over};
pub use message::RefusalKind;
pub use server::JoinServer;
pub use token::{JoinToken, TokenError};
