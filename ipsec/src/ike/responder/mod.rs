//! The initial exchanges as responder: IKE_SA_INIT, IKE_INTERMEDIATE and IKE_AUTH (RFC 7296, 1.2; RFC 9242).

pub(super) mod auth;
pub(super) mod configuration;
pub mod cookie;
pub(super) mod establish;
pub(super) mod half_open;
pub(super) mod init;
pub(super) mod intermediate;
pub(super) mod lease;
mod redirect;
