//! Drop reasons of the I/O layer. An enum, so that metric labels and test assertions use the same values.

ipsec::labelled! {
    /// A drop reason, counted per datagram or per inner packet.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum Drop {
        /// Received: truncated because it exceeds the 64 KiB datagram limit, or an aggregate with more datagrams than any
        /// kernel produces.
        Oversized = "oversized",
        /// Received: the kernel truncated the control data, so the size of the aggregated datagrams is unknown.
        ControlTruncated = "control_truncated",
        /// Received: no payload.
        Empty = "empty",
        /// Received on a raw socket: incomplete IPv4 header.
        BadHeader = "bad_header",
        /// Received: invalid source address, or source port 0.
        BadSource = "bad_source",
        /// Lost in the kernel because the receive buffer was full.
        ReceiveQueue = "receive_queue",
        /// Received by an overloaded worker, and beyond its tunnel's share of the backlog. A super-packet counts once.
        FairQueue = "fair_queue",
        /// Dropped in the kernel while the segment filter is installed, usually because another node owns the segment. The
        /// kernel does not distinguish these drops from receive buffer overflows.
        Filtered = "filtered",
        /// Not sent: the send buffer stayed full.
        SendQueue = "send_queue",
        /// Not sent: no route to the peer.
        Unreachable = "unreachable",
        /// Not sent: the local firewall refused it.
        Refused = "refused",
        /// Not sent: too large for the path or for the protocol.
        TooLarge = "too_large",
        /// Not sent: any other error of the system call.
        SendFailed = "send_failed",
        /// The device delivered data that is not an IP packet with a consistent offload header.
        BadSuperPacket = "bad_super_packet",
        /// The device rejected the packet.
        DeviceRefused = "device_refused",
    }
    /// The label in metrics and in JSON.
    pub fn as_str;
}

/// One worker's non-atomic counters, one per drop reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drops([u64; Drop::ALL.len()]);

impl Drops {
    pub fn count(&mut self, reason: Drop, number: u64) {
        self.0[reason as usize] = self.0[reason as usize].wrapping_add(number);
    }

    pub fn get(&self, reason: Drop) -> u64 {
        self.0[reason as usize]
    }

    pub fn total(&self) -> u64 {
        self.0.iter().fold(0, |sum, number| sum.wrapping_add(*number))
    }

    /// Iterates over all reasons and their counts, including zeros.
    pub fn iter(&self) -> impl Iterator<Item = (Drop, u64)> + '_ {
        Drop::ALL.iter().map(|&reason| (reason, self.get(reason)))
    }

    /// Adds the counts of another worker or socket.
    pub fn merge(&mut self, other: &Drops) {
        for (reason, number) in other.iter() {
            self.count(reason, number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_its_own_counter_and_label() {
        let mut drops = Drops::default();
        let mut labels = Vec::new();
        for (at, reason) in Drop::ALL.into_iter().enumerate() {
            drops.count(reason, at as u64 + 1);
            labels.push(reason.as_str());
        }
        for (at, reason) in Drop::ALL.into_iter().enumerate() {
            assert_eq!(drops.get(reason), at as u64 + 1, "{reason:?}");
        }
        labels.sort_unstable();
        labels.dedup();
        assert_eq!(labels.len(), Drop::ALL.len());
        assert_eq!(drops.total(), (1..=Drop::ALL.len() as u64).sum::<u64>());
        let copy = drops;
        drops.merge(&copy);
        assert_eq!(drops.get(Drop::Empty), 2 * copy.get(Drop::Empty));
    }
}
