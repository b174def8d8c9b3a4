//! Generates traffic selectors, up to the largest that a TS payload holds.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crypto::rng::Rng;
use ipsec::policy::Selector;

use super::script::Role;
use crate::config::{self, DIALLED_TS, LOCAL_TS, SITES_TS, number};
use crate::packet::UDP;
use crate::random::Random;

/// The selectors of one side of a Child SA.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    /// The networks of the configuration.
    Whole,
    /// `count` selectors in one family. Each has its own port, so that none covers another.
    Ports { count: u16, is_ipv6: bool, addresses: Addresses },
}

#[derive(Clone, Copy, Debug)]
pub enum Addresses {
    All,
    /// All but the first and the last: the most prefixes, and the same for every SA.
    Inner,
    Range,
    Host,
}

impl Shape {
    pub fn random(random: &mut Random) -> Shape {
        Shape::Ports {
            count: random.pick(&[1, 1, 4, 30, 255]),
            is_ipv6: random.one_in(3),
            addresses: random.pick(&[Addresses::All, Addresses::Inner, Addresses::Range, Addresses::Host]),
        }
    }

    /// Returns the selectors of the peer's side and of the gateway's.
    pub fn selectors(self, role: Role, random: &mut Random) -> [Vec<Selector>; 2] {
        let own = match (role, self) {
            (Role::Sites, _) => self.within(SITES_TS, random),
            (Role::Host, _) if random.one_in(2) => self.within(SITES_TS, random),
            (Role::Dialled | Role::Impostor, _) => self.within(DIALLED_TS, random),
            // The gateway narrows these to the leased or outer address, which a smaller range would miss.
            (_, Shape::Ports { count, is_ipv6, .. }) => {
                Shape::Ports { count, is_ipv6, addresses: Addresses::All }
                    .within(["0.0.0.0/0", "::/0"], random)
            }
            (_, Shape::Whole) => self.within(["0.0.0.0/0", "::/0"], random),
        };
        [own, self.within(LOCAL_TS, random)]
    }

    fn within(self, networks: [&str; 2], random: &mut Random) -> Vec<Selector> {
        let networks = networks.map(|network| Selector::network(config::network(network)));
        let Shape::Ports { count, is_ipv6, addresses } = self else { return networks.to_vec() };
        let network = networks[usize::from(is_ipv6)];
        let (first, last) = (number(network.start), number(network.end));
        let address = |bits: u128| -> IpAddr {
            if is_ipv6 { Ipv6Addr::from_bits(bits).into() } else { Ipv4Addr::from_bits(bits as u32).into() }
        };
        let selector = |port| {
            let [a, b] = [(); 2].map(|()| {
                let bits = (u128::from(random.u64()) << 64) | u128::from(random.u64());
                first + (bits & (last - first))
            });
            let (start, end) = match addresses {
                Addresses::All => (first, last),
                Addresses::Inner => (first + 1, last - 1),
                Addresses::Range => (a.min(b), a.max(b)),
                Addresses::Host => (a, a),
            };
            Selector {
                protocol: UDP,
                start_port: port,
                end_port: port,
                start: address(start),
                end: address(end),
            }
        };
        (1..=count).map(selector).collect()
    }
}
