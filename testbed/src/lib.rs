//! The test harness: network namespaces, real peers, fault injection and checkers, plus the developer's commands.
//!
//! Each module may import only those listed above it; `tests/tidy/imports.rs` enforces the order.
//!
//! ```text
//!   support    results, process execution, cargo, a test CA, key extraction
//!   checkers   checks of captures and histories against the invariants: one file each
//!   model      exhaustive models of the takeover, sequence number and record protocols
//!   net        client - gateway - server in network namespaces; strongSwan; tshark as an independent check
//!   fixtures   a connected single node or cluster, the starting point of most scenarios
//!   chaos      seeded fault sequences against a cluster under load
//!   scenarios  end-to-end tests built on all of these
//!   bench      benchmarks, compared with strongSwan; they report and never assert
//!   sim        the deterministic simulation; a separate program, not part of this library
//!   tools      the test tiers, parallel runs, requirement coverage, mutants, fuzzing, containers
//! ```
//!
//! The checkers do not parse packets with the code under test: they have their own small parsers.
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
