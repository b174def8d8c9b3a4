//! A device that logs in again without a Delete, on a connection that lets a user have several.

use ipsec::client::{Client, Config};
use ipsec::policy::Unique;
use ipsec::record::Phase;

use crate::common::lab::{Lab, client_config, policy};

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

#[test]
fn login_from_the_same_address_and_port_keeps_its_inner_address() {
    let mut lab = lab();
    let first = lab.connect(at_port("anna", 5_000)).addresses().to_vec();
    for _ in 0..2 * POOL {
        lab.sleep(1_000);
        assert_eq!(lab.connect(at_port("anna", 5_000)).addresses(), first);
    }
    assert_ne!(lab.connect(at_port("anna", 5_001)).addresses(), first, "another device");
    assert_ne!(lab.connect(at_port("bert", 5_000)).addresses(), first, "another user");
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

    let mut held: Vec<_> = lab.records.values().flat_map(|it| it.inner_addresses.clone()).collect();
    held.sort();
    assert_eq!(held, [alive.addresses()[0], of_bert]);
    assert_eq!(lab.connect(at_port("anna", 6_000)).addresses().len(), 1);
    let established = lab.records.values().filter(|it| it.phase == Phase::Established);
    assert_eq!(established.count(), 3, "the refused login is replaced");
}
