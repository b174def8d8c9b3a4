//! Changes of the configuration on a running cluster.

pub(crate) mod edit;
pub(crate) mod enforceable;
pub(crate) mod ipsec_conf;
pub(crate) mod revokes_access;
pub(crate) mod size;
