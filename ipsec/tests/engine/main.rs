//! The IKE engine against our own client, without a socket: scripts in which every message can be held, lost,
//! repeated or reordered, and every commit delayed, refused or left unknown.
#![allow(clippy::unwrap_used)]

mod admission;
#[allow(dead_code, reason = "each crate uses a part of it")]
#[path = "../../../testbed/src/support/ca.rs"]
mod authority;
mod certificates;
mod clients;
mod configuration;
mod connect;
mod eap;
mod eap_tls;
mod eapol;
mod further;
mod lab;
mod legacy;
mod liar;
mod lifecycle;
mod mobike;
mod ppk;
mod radius;
mod recovery;
mod refusals;
mod rekey;
mod rekey_groups;
mod revocation;
mod server;
mod start;
mod sync;
mod takeover;
mod window;
