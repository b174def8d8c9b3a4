//! The gateway in a box: network namespaces, real peers, faults, checkers; also the developer's commands.
//!
//! ```text
//!   bench      what the gateway costs, beside strongSwan: figures, never a verdict
//!   cargo      runs cargo with the features of this build
//!   world      client - gateway - server in network namespaces, and what runs in them
//!   charon     an unmodified strongSwan, as the client or as the gateway to compare with
//!   checkers   a capture file against the invariants I1, I2, I3, I8: one file each
//!   compose    three gateways, a client and a web server as containers
//!   fuzz       a fuzzer on every way in
//!   lanes      scenarios side by side
//!   model      the protocol of takeovers, numbers and records: every reachable state
//!   mutants    rules that are left out one at a time, and the tests that must notice
//!   tshark     a second opinion on every integrity value, by code that is not ours
//!   scenarios  scripts over all of these
//!   spec       which requirement has code, which has a test
//!   verify     the quick and the full test tier
//! ```
//!
//! Nothing here parses packets with the code that it judges: the checkers have their own small readers.
#![forbid(unsafe_code)]

pub mod bench;
pub mod chaos;
pub mod checkers;
pub mod fixtures;
pub mod model;
pub mod net;
pub mod scenarios;
pub mod support;
pub mod tools;
