//! The figures of a session that its `ike down` event carries.

use std::net::IpAddr;

use crate::event::fields::{Fields, fields};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionTotals {
    pub inner_addresses: Vec<IpAddr>,
    pub duration_s: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// The owner has not seen the whole session, so the duration and the bytes are lower bounds.
    pub partial: bool,
}

impl SessionTotals {
    pub(super) fn fields(&self) -> Fields {
        let SessionTotals { inner_addresses, duration_s, bytes_in, bytes_out, partial } = self;
        fields![inner_addresses, duration_s, bytes_in, bytes_out, partial]
    }
}
