//! What a node needs from its host, and how it protects the host's traffic.

pub(crate) mod guard;
pub(crate) mod requirements;
pub(crate) mod sources;
