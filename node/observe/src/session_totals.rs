//! The figures of a session that its `ike down` event carries.

use std::net::IpAddr;

use serde_json::{Value, json};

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
    pub(super) fn fields(&self) -> [(&'static str, Value); 5] {
        [
            ("inner_addresses", json!(self.inner_addresses)),
            ("duration_s", json!(self.duration_s)),
            ("bytes_in", json!(self.bytes_in)),
            ("bytes_out", json!(self.bytes_out)),
            ("partial", json!(self.partial)),
        ]
    }
}
