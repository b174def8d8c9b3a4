//! Sites whose `remote.address` is a DNS name.

use ipsec::limits;
use ipsec::policy::{PeerAddress, PeerName, RemoteAddress};

use crate::start::{PARIS, Sites};

#[test]
fn name_is_resolved_for_each_attempt_and_addresses_take_turns() {
    let name = PeerName::new("paris.example");
    let mut sites = Sites::initiating(|lyon, _| {
        let spare = PeerAddress::Host(PARIS.parse().unwrap());
        lyon.connections[0].remote_address = RemoteAddress(vec![PeerAddress::Name(name.clone()), spare]);
    });
    sites.cut = true;
    for (attempt, (resolved, expected)) in
        [("203.0.113.1", "203.0.113.1"), ("203.0.113.2", PARIS), ("203.0.113.3", "203.0.113.3")]
            .iter()
            .enumerate()
    {
        for _ in 0..1_000 {
            sites.pass(500);
            if name.is_pending() {
                break;
            }
        }
        assert_eq!(sites.failures().len(), attempt);
        assert!(sites.lyon.sleep(500).is_empty(), "the attempt waits for the lookup");
        name.finish_lookup(
            name.begin_lookup(),
            vec!["2001:db8::1".parse().unwrap(), resolved.parse().unwrap()],
        );
        assert_eq!(sites.lyon.sleep(500)[0].local.ip().to_string(), *expected);
    }
}

#[test]
fn last_address_is_called_while_the_name_does_not_resolve() {
    let name = PeerName::new("paris.example");
    name.finish_lookup(name.begin_lookup(), vec![PARIS.parse().unwrap()]);
    let mut sites = Sites::initiating(|lyon, _| {
        lyon.connections[0].remote_address = RemoteAddress(vec![PeerAddress::Name(name.clone())]);
    });
    name.finish_lookup(name.begin_lookup(), Vec::new());
    sites.pass_in_steps(2_000);
    sites.assert_one();
}

#[test]
fn call_to_the_last_address_ends_once_the_name_has_another() {
    let name = PeerName::new("paris.example");
    name.finish_lookup(name.begin_lookup(), vec!["203.0.113.1".parse().unwrap()]);
    name.finish_lookup(name.begin_lookup(), Vec::new());
    let mut sites = Sites::initiating(|lyon, _| {
        lyon.connections[0].remote_address = RemoteAddress(vec![PeerAddress::Name(name.clone())]);
    });
    let mut called = Vec::new();
    for step in 0..20 {
        if name.is_pending() {
            let found = (step >= 4).then(|| PARIS.parse().unwrap());
            name.finish_lookup(name.begin_lookup(), found.into_iter().collect());
        }
        called.extend(sites.lyon.sleep(500).iter().map(|it| it.local.ip().to_string()));
    }
    called.dedup();
    assert_eq!(called, ["203.0.113.1", PARIS]);
}

#[test]
fn attempt_fails_if_lookup_never_ends() {
    let mut sites = Sites::initiating(|lyon, _| {
        lyon.connections[0].remote_address =
            RemoteAddress(vec![PeerAddress::Name(PeerName::new("paris.example"))]);
    });
    sites.pass_in_steps(limits::LOOKUP_WAIT_MS + 1_000);
    assert_eq!(sites.failures(), [("remote.address cannot be resolved", None)]);
}
