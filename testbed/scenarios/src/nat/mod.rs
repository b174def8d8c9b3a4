//! Peers behind a NAT.

pub(crate) mod keepalive;
pub(crate) mod rebinding;
pub(crate) mod two_clients;
