//! Reauthentication: the inner address across it, and the authentication lifetime (RFC 4478) in both roles.

use std::net::{IpAddr, SocketAddr};

use crypto::cipher::Cipher;
use ipsec::client::{self, Client, Dialect, PayloadSlot};
use ipsec::policy::{EspProposal, Unique};
use ipsec::wire::{Config, ConfigAttribute, ConfigType, PayloadType};

use crate::lab::{Lab, aead, client_config, connected};

/// Returns a client of `name` on this outer port that requests the inner address of `holder`.
fn requesting(name: &str, port: u16, holder: &Client) -> client::Config {
    let IpAddr::V4(address) = holder.addresses()[0] else { panic!("an IPv4 lease") };
    let request = Config::new(ConfigType::CFG_REQUEST, vec![ConfigAttribute::Ip4Address(Some(address))]);
    let own = [PayloadType::IDi, PayloadType::AUTH, PayloadType::SA, PayloadType::TSi, PayloadType::TSr];
    let auth = own.map(PayloadSlot::Own).into_iter().chain([PayloadSlot::Always(request.into())]).collect();
    let config = client_config(name);
    let local_nat_t = SocketAddr::new(config.local.ip(), port);
    client::Config { local_nat_t, dialect: Dialect { auth, ..Dialect::default() }, ..config }
}

fn holders(lab: &Lab, address: IpAddr) -> usize {
    lab.records.values().filter(|record| record.inner_addresses.contains(&address)).count()
}

#[test]
fn make_before_break_keeps_the_address() {
    for unique in [Unique::Keep, Unique::Never] {
        let (mut lab, old) = connected();
        lab.gateway.connections[0].unique = unique;
        let before = lab.only().spi;
        let new = lab.connect(requesting("anna", 4500, &old));
        assert_eq!(new.addresses(), old.addresses());
        assert_ne!(lab.only().spi, before);
        assert_eq!(holders(&lab, old.addresses()[0]), 1);
    }
}

#[test]
fn other_device_or_user_cannot_take_a_held_address() {
    for (name, port) in [("anna", 4501), ("bert", 4500)] {
        let (mut lab, holder) = connected();
        lab.gateway.connections[0].unique = Unique::Keep;
        let before = lab.only();
        let other = lab.connect(requesting(name, port, &holder));
        assert_ne!(other.addresses(), holder.addresses());
        assert_eq!(lab.records[&before.spi], before);
    }
}

#[test]
fn reauthentication_without_child_leaves_the_old_tunnel() {
    let (mut lab, old) = connected();
    lab.gateway.connections[0].unique = Unique::Keep;
    let before = lab.only();
    let esp = vec![EspProposal::new(aead(Cipher::ChaCha20Poly1305), None, Some(false))];
    let (mut new, first) = lab.client(client::Config { esp, ..requesting("anna", 4500, &old) });
    lab.settle(&mut new, first);
    assert_eq!(lab.records[&before.spi], before);
}
