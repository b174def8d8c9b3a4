//! Upgrades from earlier releases, and to the next cluster version.

pub(crate) mod certificate_rules;
pub(crate) mod rolling;
pub(crate) mod unit_user;
