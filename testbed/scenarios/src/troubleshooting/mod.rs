//! The commands that explain why a tunnel fails.

pub(crate) mod capture;
pub(crate) mod diagnose;
pub(crate) mod trace;
