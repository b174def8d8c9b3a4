//! Exempts from the check of sources the ports that the host publishes for its containers and VMs, as Docker does.
//!
//! A client of another node arrives there in clear. Such a port counts as the host's own, which is not checked either. Servers
//! that tunnels lead to stay protected, because they may trust a client's address.

use node_io::nftables::Expression::{Accept, Bits, IsNot, NotIn, TrackingStatus};
use node_io::nftables::{Change, Expression, SetKind, ruleset};

use super::Config;
use super::guard::FAMILIES;
use super::ranges::Ranges;

/// The bit of `ct status` for a connection whose destination is translated.
const STATUS_DNAT: u32 = 1 << 5;
const NFT_META_OIFKIND: libc::c_int = 27;

/// By family.
const SETS: [&str; 2] = ["served4", "served6"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PublishedPorts {
    /// The networks of `local_ts`.
    served: Ranges,
}

impl PublishedPorts {
    /// Returns `None` on a host without destination NAT, because the rules turn on connection tracking.
    pub(super) fn of_host(served: &Ranges) -> Option<PublishedPorts> {
        // Without nf_tables, the guard reports the error.
        ruleset::has_destination_nat().unwrap_or(false).then(|| PublishedPorts { served: served.clone() })
    }

    /// Returns the rules of `chain` that accept what is translated to a bridge other than the inside, and their sets.
    pub(super) fn rules(&self, config: &Config, chain: &'static str) -> Vec<Change> {
        let to_bridge = Expression::device(NFT_META_OIFKIND, "bridge");
        let not_inside = Expression::other_device(libc::NFT_META_OIFNAME, &config.inside.device);
        let dnat = Bits { keep: STATUS_DNAT.to_ne_bytes().into(), flip: vec![0; 4] };
        let is_translated = [TrackingStatus, dnat, IsNot(vec![0; 4])];
        let mut content = Vec::new();
        for (family, name) in FAMILIES.iter().zip(SETS) {
            content.push(Change::Set { name, key: family.key, value: None, kind: SetKind::Intervals });
            content.push(Change::Put { set: name, elements: family.elements(&self.served) });
            let not_served = [family.destination.clone(), NotIn(name)];
            let parts =
                [&family.matches()[..], &to_bridge, &not_inside, &not_served, &is_translated, &[Accept]];
            content.push(Change::Rule { chain, expressions: parts.concat() });
        }
        content
    }
}
