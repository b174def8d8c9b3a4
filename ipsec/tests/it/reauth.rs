//! Reauthentication: the inner address across it, and the authentication lifetime (RFC 4478) in both roles.

use std::net::{IpAddr, SocketAddr};

use crypto::Secret;
use crypto::cipher::Cipher;
use ipsec::client::{self, Client, ClientCommand, PayloadSlot};
use ipsec::ike::{Event, SaCommand, StartTrigger};
use ipsec::policy::{Dialect, EspProposal, Start, Unique};
use ipsec::record::{CloseReason, Side};
use ipsec::wire::{
    Config, ConfigAttribute, ConfigType, ExchangeType, Notify, NotifyType, PayloadType, Payloads,
};

use crate::children::{names, three_children};
use crate::common::crafted;
use crate::common::lab::{Lab, aead, client_config, connected};
use crate::start::Sites;

const LIFETIME_MS: u64 = 100_000;

/// Returns a client of `name` on this outer port that requests the inner address of `holder`.
fn requesting(name: &str, port: u16, holder: &Client) -> client::Config {
    let IpAddr::V4(address) = holder.addresses()[0] else { panic!("an IPv4 lease") };
    let request = Config::new(ConfigType::CFG_REQUEST, vec![ConfigAttribute::Ip4Address(Some(address))]);
    let own = [PayloadType::IDi, PayloadType::AUTH, PayloadType::SA, PayloadType::TSi, PayloadType::TSr];
    let auth = own.map(PayloadSlot::Own).into_iter().chain([PayloadSlot::Always(request.into())]).collect();
    let config = client_config(name);
    let local_nat_t = SocketAddr::new(config.local.ip(), port);
    client::Config { local_nat_t, dialect: client::Dialect { auth, ..client::Dialect::default() }, ..config }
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
    lab.attempt(client::Config { esp, ..requesting("anna", 4500, &old) });
    assert_eq!(lab.records[&before.spi], before);
}

#[test]
fn responder_enforces_lifetime_across_rekeys_and_takeovers() {
    for withholds_response in [false, true] {
        let mut lab = Lab::new();
        (lab.gateway.connections[0].reauth_ms, lab.gateway.connections[0].dpd_ms) = (LIFETIME_MS, 0);
        let mut client = lab.connect(client_config("anna"));
        let response = crafted::open(&client, lab.sent.last().unwrap());
        assert_eq!(response.notify(NotifyType::AUTH_LIFETIME).unwrap().data, [0, 0, 0, 100]);
        lab.sleep(50_000);
        lab.run(&mut client, ClientCommand::RekeyIke);
        lab.take_over();
        assert_eq!(lab.sleep(59_999), []);
        if withholds_response {
            lab.command(SaCommand::RekeyIke(lab.only().spi));
        }
        assert_eq!(lab.only().children.len(), 1);
        let delete = lab.sleep(1);
        assert!(lab.records.values().all(|record| record.children.is_empty()), "traffic stops on time");
        lab.continue_with(&mut client, &delete);
        lab.sleep_seconds(100);
        assert_eq!((lab.records.len(), lab.downs()), (0, vec![CloseReason::AuthExpired]));
    }
}

/// Returns sites at which Lyon keeps one child up, and an administrator has started two more.
fn sites_with(dialect: Dialect, (lyon_ms, paris_ms): (u64, u64), unique: Unique) -> Sites {
    let mut sites = three_children(Start::None, [None, Some(Start::Always), None]);
    for (lab, reauth_ms) in [(&mut sites.lyon, lyon_ms), (&mut sites.paris, paris_ms)] {
        lab.gateway.dialect = dialect;
        (lab.gateway.connections[0].reauth_ms, lab.gateway.connections[0].unique) = (reauth_ms, unique);
    }
    sites.start(StartTrigger::Administrator);
    sites.pass_in_steps(1_000);
    sites
}

fn authentications(sites: &Sites) -> usize {
    sites.paris.events.iter().filter(|event| matches!(event, Event::Up { .. })).count()
}

#[test]
fn initiator_reauthenticates_before_the_shorter_lifetime_ends() {
    for lifetimes in [(LIFETIME_MS, 0), (0, LIFETIME_MS), (10 * LIFETIME_MS, LIFETIME_MS)] {
        for unique in [Unique::Keep, Unique::Replace] {
            let mut sites = sites_with(Dialect::V2, lifetimes, unique);
            sites.pass_in_steps(40_000);
            sites.paris.submit(SaCommand::RekeyIke(sites.paris.only().spi));
            sites.pass_in_steps(40_000);
            sites.lyon.take_over();
            assert_eq!(authentications(&sites), 1);
            for _ in 0..36 {
                sites.pass(500);
                assert!(sites.lyon.records.values().any(|record| record.children.len() == 3), "no gap");
            }
            sites.assert_one();
            assert_eq!(authentications(&sites), 2, "{lifetimes:?} {unique:?}");
            assert_eq!(names(&sites), ["lab", "office", "voice"]);
            assert_eq!(sites.lyon.downs(), [CloseReason::Reauthenticated], "the responder sends no Delete");
        }
    }
}

#[test]
fn responder_reauthenticates_in_place_of_a_peer_that_ignores_the_lifetime() {
    for unique in [Unique::Keep, Unique::Replace] {
        let mut sites = Sites::initiating(|lyon, paris| {
            (lyon.connections[0].unique, paris.connections[0].unique) = (unique, unique);
            (paris.dialect, paris.connections[0].reauth_ms) = (Dialect::V2, LIFETIME_MS);
        });
        sites.pass_in_steps(LIFETIME_MS);
        assert_eq!(sites.paris.only().initiator, Side::Peer);
        sites.pass_in_steps(20_000);
        sites.assert_one();
        assert_eq!(sites.paris.only().initiator, Side::Us);
        assert!(!sites.paris.downs().contains(&CloseReason::AuthExpired));
    }
}

#[test]
fn failed_reauthentication_backs_off_and_the_old_sa_expires() {
    let mut sites = sites_with(Dialect::V2, (LIFETIME_MS, 0), Unique::Replace);
    let old = sites.lyon.only().spi;
    sites.paris.gateway.secrets[0].psk = Secret::from_slice(b"another secret");
    sites.pass_in_steps(108_000);
    assert_eq!(sites.lyon.only().spi, old);
    assert!((2..7).contains(&sites.failures().len()), "{:?}", sites.failures());
    sites.pass_in_steps(2_000);
    assert_eq!((sites.lyon.records.len(), sites.lyon.downs()), (0, vec![CloseReason::AuthExpired]));
}

#[test]
fn announced_lifetime_is_stored_only_in_dialect_2_and_only_shortens() {
    assert_eq!(sites_with(Dialect::V1, (0, LIFETIME_MS), Unique::Keep).lyon.only().auth_lifetime, None);
    for (data, expected) in [(&[0, 0, 0, 0][..], 2), (&[0, 0, 9, 0], 1), (&[0], 1)] {
        let mut sites = sites_with(Dialect::V2, (LIFETIME_MS, 0), Unique::Keep);
        let (record, before) = (sites.lyon.only(), sites.lyon.only().auth_lifetime);
        let payloads = Payloads::default().with(Notify::new(NotifyType::AUTH_LIFETIME, data));
        let place = (false, record.expected);
        let request =
            crafted::seal_as_gateway(&mut sites.paris, ExchangeType::INFORMATIONAL, place, payloads);
        sites.lyon.deliver(&request);
        assert_eq!(sites.lyon.only().auth_lifetime == before, expected == 1);
        sites.pass_in_steps(20_000);
        assert_eq!(authentications(&sites), expected, "{data:?}");
    }
}
