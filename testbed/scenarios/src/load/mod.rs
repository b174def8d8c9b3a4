//! Many tunnels, floods, and the balance between nodes.

pub(crate) mod balance;
pub(crate) mod floods;
pub(crate) mod many_tunnels;
