//! Tests the wire formats, and the IKE engine against our client, without sockets. A test can hold, lose, duplicate or
//! reorder any message, and delay or reject any commit or leave its outcome unknown.
#![allow(clippy::unwrap_used)]

mod additional_ke;
mod admission;
#[allow(dead_code, reason = "each crate uses a part of it")]
#[path = "../../../testbed/net/src/ca.rs"]
mod ca;
mod certificates;
mod chaos;
mod children;
mod client;
mod client_validation;
mod clients;
mod common;
mod configuration;
mod connect;
mod crl_wait;
mod diagnosis;
mod duplicates;
mod eap;
mod eap_tls;
mod eapol;
mod fuzz_corpus;
mod guessing;
mod idle;
mod legacy;
mod libreswan_openiked;
mod lifecycle;
mod liveness;
mod local_address;
mod login_limits;
mod login_names;
mod managed_users;
mod mobike;
mod named_sites;
mod peer_address;
mod ppk;
mod radius;
mod radius_authorization;
mod radius_policy;
mod radius_server;
mod reauth;
mod reclaim;
mod recovery;
mod redirect;
mod refusals;
mod rekey;
mod rekey_groups;
mod relocation;
mod repair;
mod requirements;
mod revocation;
mod selection;
mod start;
mod sync;
mod takeover;
mod trigger_packets;
mod tunnel_limit;
mod unauthenticated;
mod window;
mod wire_captures;
mod wire_properties;
