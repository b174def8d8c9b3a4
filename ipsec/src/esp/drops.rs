//! Drop reasons. One enum covers both directions, so that metric labels, tests and documentation use the same names
//! (RFC 4301, 4.4.2.1 and 5.2 require most of them).

labelled! {
    /// The reason for dropping a packet. Drops are counted, never logged individually.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    #[repr(u8)]
    pub enum DropReason {
        /// No SA has this SPI.
        UnknownSpi = "unknown_spi",
        /// The segment is not assigned to the running incarnation.
        NotOwner = "not_owner",
        /// The sequence number was seen before or is older than the window.
        Replay = "replay",
        /// The integrity check value is wrong.
        Integrity = "integrity",
        /// The packet is too short, or has invalid lengths, padding or inner header.
        Malformed = "malformed",
        /// The Next Header is neither IPv4 nor IPv6 on a tunnel SA.
        NextHeader = "next_header",
        /// The inner packet is outside its SA's selectors.
        Selectors = "selectors",
        /// A fragment whose first fragment is missing, on an SA that selects by port.
        Fragment = "fragment",
        /// The outer header is marked Congestion Experienced, but the inner packet is not ECN-capable (RFC 6040, 4.2).
        Ecn = "ecn",
        /// The SA is past its hard limit.
        Expired = "expired",
        /// A dummy packet (next header 59): no error, but nothing to deliver.
        Dummy = "dummy",
        /// No SA selects this inner packet. It is never sent in cleartext.
        NoPolicy = "no_policy",
        /// The SA has no committed sequence number left and the queue is full.
        Block = "block",
        /// The sequence number is beyond this epoch's claim; only with `replay = "strict"`.
        Claim = "claim",
        /// The packet exceeds the path MTU and must not be fragmented. The sender was notified.
        TooBig = "too_big",
        /// A NAT keepalive; not an error.
        Keepalive = "keepalive",
        /// IKE messages arrive faster than the control plane accepts them.
        IkeOverload = "ike_overload",
        /// No socket has the local address of the SA's path.
        NoSocket = "no_socket",
        /// The node has no lease. It must not process packets, because another node may have taken over.
        NoLease = "no_lease",
        /// The access rules do not allow the inner packet.
        Access = "access",
        /// The inner packet is IKE or ESP of this gateway.
        Nested = "nested",
    }
    /// Returns the metric label.
    pub fn label;
}

/// Drop counters by reason. They are plain integers, with one writer that publishes them once per batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drops([u64; DropReason::ALL.len()]);

impl Drops {
    pub fn count(&mut self, reason: DropReason) {
        self.add(reason, 1);
    }

    pub fn add(&mut self, reason: DropReason, packets: u64) {
        self.0[reason as usize] += packets;
    }

    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Drops) {
        for (own, more) in self.0.iter_mut().zip(other.0) {
            *own += more;
        }
    }

    pub fn of(&self, reason: DropReason) -> u64 {
        self.0[reason as usize]
    }

    pub fn iter(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL.into_iter().map(|reason| (reason, self.of(reason)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_unique_index_and_label() {
        let mut labels = std::collections::HashSet::new();
        for (index, reason) in DropReason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, index);
            assert!(labels.insert(reason.label()), "{reason:?}");
        }
    }
}
