//! The outer addresses of the peers that send ESP in UDP. No I/O.
//!
//! The host may also be a NAT router, so a datagram from any other address may be for a host behind it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipsec::types::Spi;

#[derive(Debug, Default)]
pub(super) struct Senders {
    by_sa: BTreeMap<Spi, IpAddr>,
    /// The number of SAs with each address.
    counts: BTreeMap<IpAddr, u32>,
}

impl Senders {
    /// Replaces the addresses of these SAs. Returns each address that has come (true) or gone.
    pub(super) fn set(&mut self, sas: impl Iterator<Item = (Spi, Option<IpAddr>)>) -> BTreeMap<IpAddr, bool> {
        let mut before = BTreeMap::new();
        for (spi, new) in sas {
            let old = self.by_sa.remove(&spi);
            self.by_sa.extend(new.map(|address| (spi, address)));
            for (address, step) in old.map(|it| (it, -1)).into_iter().chain(new.map(|it| (it, 1))) {
                let count = self.counts.remove(&address).unwrap_or(0);
                before.entry(address).or_insert(count > 0);
                self.counts
                    .extend(count.checked_add_signed(step).filter(|it| *it > 0).map(|it| (address, it)));
            }
        }
        before.retain(|address, was_known| *was_known != self.counts.contains_key(address));
        before.into_iter().map(|(address, was_known)| (address, !was_known)).collect()
    }

    pub(super) fn sas(&self) -> impl Iterator<Item = Spi> {
        self.by_sa.keys().copied()
    }
}
