//! The packaged unit under systemd.

pub(crate) mod journal;
pub(crate) mod late_address;
pub(crate) mod service;
