//! The IPsec protocol as sans-IO state machines.
//!
//! This crate turns input bytes into decisions. It has no sockets, clock or randomness of its own: the caller supplies
//! the time, a random source and a view of the replicated state.
//!
//! ```text
//!   wire          parsing and encoding: IKEv2 payloads, ESP headers, datagram classification
//!   record        the replicated state of an IKE SA and its Child SAs, and the only code that changes it
//!   admission     whether a configuration still admits an established SA
//!   peer_address  where a peer is: the address to which we send, and the one that it has proven
//!   ike           the IKE engine: takes a record and an input, returns a `Decision`; changes nothing
//!   throttle      the limits on password guesses
//!   rate          rates and fair shares, by which limits on peers are enforced
//!   radius        RADIUS packets: authentication, accounting, dynamic authorization
//!   esp           packet processing: sequence numbers, windows, selectors, encapsulation
//!   labels        declares the enums whose variants are metric labels
//!   proto         the protobuf messages, generated from `proto/*.proto`
//!   mutants       faults that a test build can inject, to check that the tests detect them
//!   tiny          limits that a test build can shrink, so that they are reached quickly
//! ```
//!
//! For each SA, the caller must process one input, commit the decision's change, then open and send its replies, and
//! only then process the next input.
#![forbid(unsafe_code)]

#[macro_use]
mod labels;

pub mod admission;
pub mod client;
pub mod datagram;
pub mod esp;
#[cfg(test)]
#[path = "../../crypto/tests/common/golden.rs"]
mod golden;
pub mod ike;
pub mod limits;
pub mod mutants;
pub mod peer_address;
pub mod policy;
mod proto;
pub mod radius;
pub mod rate;
pub mod record;
pub mod spec;
pub mod throttle;
pub mod tiny;
pub mod types;
pub mod wire;
