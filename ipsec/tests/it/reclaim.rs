//! A device that logs in again without a Delete, on a connection that lets a user have several.

use std::net::IpAddr;

use ipsec::client::{Client, Config, PayloadSlot};
use ipsec::policy::Unique;
use ipsec::record::Phase;
use ipsec::wire::PayloadType;

use crate::common::lab::{Lab, client_config, policy, selectors};

/// The addresses of the lab's pool.
const POOL: u16 = 6;

fn lab() -> Lab {
    let mut gateway = policy();
    (gateway.connections[0].unique, gateway.connections[0].dpd_ms) = (Unique::Never, 0);
    Lab::with(gateway)
}

pub fn at_port(name: &str, port: u16) -> Config {
    let mut config = client_config(name);
    config.local_nat_t.set_port(port);
    config
}

/// Returns the addresses that the IKE SAs hold.
fn held(lab: &Lab) -> Vec<IpAddr> {
    let mut held: Vec<_> = lab.records.values().flat_map(|it| it.inner_addresses.clone()).collect();
    held.sort();
    held
}

#[test]
fn device_that_logs_in_again_does_not_fill_the_pool() {
    let mut lab = lab();
    for _ in 0..2 * POOL {
        let mut device = lab.connect(at_port("anna", 5_000));
        (0..70).for_each(|_| lab.pass(&mut device, 100));
        assert_eq!(held(&lab), device.addresses());
    }
}

#[test]
fn only_a_request_for_its_address_over_the_same_path_closes_a_tunnel_at_once() {
    let other_service_address = "192.0.2.2".parse().unwrap();
    for (what, is_requested, port, dialled, is_closed) in [
        ("the same device", true, 5_000, None, true),
        ("a second connection of its host", false, 5_000, None, false),
        ("another device", true, 5_001, None, false),
        ("a NAT that reuses the port", true, 5_000, Some(other_service_address), false),
    ] {
        let mut lab = lab();
        lab.gateway.addresses.push(other_service_address);
        let first = lab.connect(at_port("anna", 5_000)).addresses()[0];
        lab.sleep(1_000);
        let mut config = at_port("anna", port);
        config.dialect.wanted_address = is_requested.then(|| first.to_string().parse().unwrap());
        if let Some(address) = dialled {
            config.gateway.set_ip(address);
            config.gateway_nat_t.set_ip(address);
        }
        let second = lab.connect(config).addresses()[0];
        assert_eq!((second == first, held(&lab).len()), (is_closed, 2 - usize::from(is_closed)), "{what}");
    }
}

#[test]
fn only_a_login_that_includes_its_networks_takes_the_address_of_a_tunnel() {
    for (network, is_taken) in [
        (Some("10.10.0.0/25"), true),
        (Some("10.0.0.0/8"), true),
        (None, true),
        (Some("10.10.0.0/26"), false),
        (Some("10.10.0.128/25"), false),
    ] {
        let mut lab = lab();
        lab.gateway.dialect = ipsec::policy::Dialect::V2;
        let config = |network| Config { remote_ts: selectors(&[network]), ..at_port("anna", 5_000) };
        let first = lab.connect(config("10.10.0.0/25")).addresses()[0];
        lab.sleep(100);
        let mut second = config(network.unwrap_or("10.10.0.0/25"));
        second.dialect.wanted_address = Some(first.to_string().parse().unwrap());
        if network.is_none() {
            second.dialect.auth =
                [PayloadType::IDi, PayloadType::AUTH, PayloadType::CP].map(PayloadSlot::Own).to_vec();
        }
        let (_, request) = lab.complete_init(second);
        lab.deliver_all(&request);
        assert_eq!((lab.records.len(), held(&lab).len()), (2, 2 - usize::from(is_taken)), "{network:?}");
    }
}

#[test]
fn second_connection_of_a_host_and_a_sleeping_phone_stay() {
    let mut lab = lab();
    let (_phone, mut first) = (lab.connect(at_port("anna", 5_001)), lab.connect(at_port("anna", 5_000)));
    let _second = lab.connect(at_port("anna", 5_000));
    (0..600).for_each(|_| lab.pass(&mut first, 100));
    assert_eq!((held(&lab).len(), lab.downs()), (3, Vec::new()));
}

#[test]
fn full_pool_reclaims_only_the_silent_sas_of_that_user() {
    let mut lab = lab();
    let mut alive = lab.connect(at_port("anna", 5_000));
    let of_bert = lab.connect(at_port("bert", 5_001)).addresses()[0];
    let _abandoned: Vec<Client> = (2..POOL).map(|n| lab.connect(at_port("anna", 5_000 + n))).collect();
    lab.sleep(60_000);

    let (mut refused, mut request) = lab.complete_init(at_port("anna", 6_000));
    lab.steps(&mut refused, &mut request, 1);
    assert!(refused.addresses().is_empty());
    (0..70).for_each(|_| lab.pass(&mut alive, 100));

    assert_eq!(held(&lab), [alive.addresses()[0], of_bert]);
    assert_eq!(lab.connect(at_port("anna", 6_000)).addresses().len(), 1);
    (0..70).for_each(|_| lab.pass(&mut alive, 100));
    let established = lab.records.values().filter(|it| it.phase == Phase::Established);
    assert_eq!(established.count(), 3, "the refused login is removed");
}

#[test]
fn without_a_pool_a_silent_tunnel_at_another_address_ends_only_if_the_identity_is_one_site() {
    for (unique, expected) in [(Unique::Never, 2), (Unique::Keep, 1)] {
        let mut gateway = policy();
        gateway.connections[0].unique = unique;
        gateway.connections[0].pools.clear();
        let mut lab = Lab::with(gateway);
        lab.connect(at_port("anna", 5_000));
        lab.sleep(1_000);
        lab.outside = Some("203.0.113.9".parse().unwrap());
        lab.connect(at_port("anna", 5_001));
        (0..16).for_each(|_| drop(lab.sleep(500)));
        assert_eq!(
            lab.records.values().filter(|it| it.phase == Phase::Established).count(),
            expected,
            "{unique:?}"
        );
    }
}

#[test]
fn rebooted_site_loses_all_its_silent_ike_sas() {
    const PAIRS: u16 = 40;
    for is_taken_over in [false, true] {
        let network = |number: u16| selectors(&[&format!("10.10.0.{number}/32")]);
        let mut gateway = policy();
        let site = &mut gateway.connections[0];
        (site.unique, site.dpd_ms) = (Unique::Keep, 0);
        site.pools.clear();
        site.children[0].local_ts = (0..PAIRS).flat_map(network).collect();
        let mut lab = Lab::with(gateway);
        let log_in = |lab: &mut Lab, number: u16, port: u16| {
            lab.connect(Config { remote_ts: network(number), ..at_port("anna", port) })
        };
        (0..PAIRS).for_each(|number| drop(log_in(&mut lab, number, 5_000)));
        lab.now += 120_000;
        let mut rebooted = log_in(&mut lab, 0, 5_001);
        if is_taken_over {
            lab.take_over();
        }
        (0..16).for_each(|_| drop(lab.sleep(500)));
        lab.pass(&mut rebooted, 0);
        assert_eq!(lab.only().path.peer.port(), 5_001, "taken over: {is_taken_over}");
    }
}
