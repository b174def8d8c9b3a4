//! Clients that log in with EAP.

pub(crate) mod mschapv2;
pub(crate) mod tls;
