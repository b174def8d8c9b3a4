//! Mirrors half-open IKE SAs from an owner to its standby. They stay in memory and never enter the log (I11).

use std::time::Duration;

use crypto::Secret;
use ipsec::types::Segment;
use node_io::clock::{Clock, SystemClock};

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
pub use crate::proto::{HalfOpen, HalfOpenAck};
use crate::segment::migration::MigrationStore;

/// A client sends IKE_AUTH milliseconds after the IKE_SA_INIT response, so a later copy is useless.
pub const MIRROR_TIMEOUT: Duration = Duration::from_millis(500);

impl HalfOpen {
    pub fn new(segment: Segment, octets: &Secret) -> HalfOpen {
        HalfOpen { segment: segment.0.into(), octets: octets.as_bytes().to_vec() }
    }
}

/// Registers the handler that stores half-open IKE SAs mirrored by other nodes, for use after a takeover.
pub fn register_handler(rpc: &Rpc, migration_store: MigrationStore) {
    rpc.register(method::HALF_OPEN_SYNC, move |_, it: HalfOpen| {
        if let Ok(segment) = u8::try_from(it.segment) {
            migration_store.mirror(Segment(segment), Secret::from(it.octets), SystemClock.now());
        }
        async { HalfOpenAck {} }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::assert_golden;

    #[test]
    fn golden_half_open() {
        assert_golden("rpc/half-open.v1.bin", HalfOpen::new(Segment(7), &Secret::from([5; 40])));
    }
}
