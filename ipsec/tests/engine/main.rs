//! Tests the IKE engine against our client, without sockets. A test can hold, lose, duplicate or reorder any message,
//! and delay or reject any commit or leave its outcome unknown.
#![allow(clippy::unwrap_used)]

mod admission;
#[allow(dead_code, reason = "each crate uses a part of it")]
#[path = "../../../testbed/net/src/ca.rs"]
mod ca;
mod certificates;
mod children;
mod clients;
mod configuration;
mod connect;
mod crl_wait;
mod diagnosis;
mod eap;
mod eap_tls;
mod eapol;
mod further;
mod lab;
mod legacy;
mod liar;
mod lifecycle;
mod managed_users;
mod mobike;
mod peers;
mod ppk;
mod radius;
mod reauth;
mod recovery;
mod refusals;
mod rekey;
mod rekey_groups;
mod revocation;
mod selection;
mod server;
mod start;
mod sync;
mod takeover;
mod window;
