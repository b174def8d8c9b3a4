//! `max_tunnels` closes exactly the excess of an identity's logins.

use std::sync::Arc;

use ipsec::client::{ClientCommand, PayloadSlot};
use ipsec::ike::{Cause, SaCommand};
use ipsec::limits::login::{COMPARED_MAX, FIRST_CHILD_MS, RIVAL_CHECK_MS};
use ipsec::policy::{Dialect, Selector, Unique};
use ipsec::record::{CloseReason, IkeRecord, Phase};
use ipsec::types::{Millis, Spi};
use ipsec::wire::PayloadType;

use crate::common::lab::{Lab, client_config, net, policy};
use crate::login_limits::{causes, established, spi_of};
use crate::reclaim::at_port;

pub fn lab_with_max_tunnels(max_tunnels: usize) -> Lab {
    let mut gateway = policy();
    (gateway.connections[0].unique, gateway.connections[0].max_tunnels) = (Unique::Never, max_tunnels);
    Lab::with(gateway)
}

/// Returns the configuration of another device of Anna, at a port that no IKE SA has.
fn next_device(lab: &Lab) -> ipsec::client::Config {
    let highest = lab.records.values().map(|record| record.path.peer.port()).max();
    at_port("anna", highest.unwrap_or(5_000) + 1)
}

fn log_in_with_refused_child(lab: &mut Lab) {
    let mut config = next_device(lab);
    config.remote_ts = vec![Selector::network(net("172.16.0.0/24"))];
    let (_, request) = lab.complete_init(config);
    lab.deliver_all(&request);
    lab.sleep(0);
}

#[test]
fn login_compares_few_of_ten_thousand_tunnels() {
    const TUNNELS: usize = 10_000;
    for max_tunnels in [0, TUNNELS] {
        let mut lab = lab_with_max_tunnels(max_tunnels);
        lab.gateway.connections[0].pools.clear();
        let first = spi_of(&lab.connect(at_port("anna", 5_000)));
        let first = IkeRecord::clone(&lab.records[&first]);
        for number in 1..TUNNELS as u64 {
            let spi = Spi(first.spi.0 ^ number);
            lab.records.insert(spi, Arc::new(IkeRecord { spi, ..first.clone() }));
        }
        lab.now += 1_000;
        lab.cluster.records_of_peers.set(0);
        lab.connect(at_port("anna", 5_001));
        lab.sleep(RIVAL_CHECK_MS);
        let read = lab.cluster.records_of_peers.get();
        assert!((1..10 * COMPARED_MAX).contains(&read), "{read} records were read");
        assert_eq!(established(&lab).len(), TUNNELS + usize::from(max_tunnels == 0));
    }
}

#[test]
fn login_beyond_max_tunnels_replaces_the_longest_silent() {
    let mut lab = lab_with_max_tunnels(3);
    let log_in = |lab: &mut Lab| {
        lab.now += 1_000;
        lab.connect(next_device(lab))
    };
    let [mut oldest, silent, mut rekeyed] = [(); 3].map(|()| log_in(&mut lab));
    lab.connect(client_config("bert"));
    lab.run(&mut rekeyed, ClientCommand::RekeyIke);
    assert_eq!(established(&lab).len(), 4, "neither a rekey nor another identity counts");
    lab.last_inbound.insert(oldest.children()[0].spi_out, Millis(lab.now));

    let newest = log_in(&mut lab);
    lab.sleep(RIVAL_CHECK_MS);
    assert_eq!(lab.records[&spi_of(&silent)].phase, Phase::Closing { why: CloseReason::Superseded });
    assert!([&oldest, &rekeyed, &newest].iter().all(|it| established(&lab).contains(&spi_of(it))));
    assert_eq!(causes(&lab), [Cause::TunnelLimit]);
    lab.run(&mut oldest, ClientCommand::RekeyIke);
}

#[test]
fn logins_without_a_child_are_replaced_before_an_idle_tunnel() {
    let mut lab = lab_with_max_tunnels(3);
    let idle = spi_of(&lab.connect(next_device(&lab)));
    for _ in 0..5 {
        lab.now += 1_000;
        log_in_with_refused_child(&mut lab);
    }
    let mut kept = established(&lab);
    assert_eq!(kept.len(), 3);
    kept.retain(|spi| !lab.records[spi].children.is_empty());
    assert_eq!(kept, [idle]);
}

#[test]
fn refused_login_at_the_limit_closes_itself_and_no_tunnel() {
    let mut lab = lab_with_max_tunnels(1);
    let working = spi_of(&lab.connect(next_device(&lab)));
    lab.now += 1_000;
    log_in_with_refused_child(&mut lab);
    assert_eq!(established(&lab), [working]);
}

#[test]
fn login_at_the_limit_closes_its_predecessor_but_no_other_connection_of_its_host() {
    for (network, is_predecessor) in
        [("10.10.0.0/25", true), ("10.10.0.128/25", false), ("10.10.0.0/24", false)]
    {
        let mut lab = lab_with_max_tunnels(2);
        let logins = [(5_000, "10.10.0.0/25"), (5_001, "10.10.0.0/25"), (5_001, network)];
        let [silent, on_same_path, new] = logins.map(|(port, network)| {
            lab.now += 1_000;
            let mut config = at_port("anna", port);
            config.remote_ts = vec![Selector::network(net(network))];
            spi_of(&lab.connect(config))
        });
        lab.sleep(RIVAL_CHECK_MS);
        let stays = [silent, on_same_path, new].map(|it| established(&lab).contains(&it));
        assert_eq!(stays, [is_predecessor, !is_predecessor, true]);
    }
}

#[test]
fn childless_login_at_the_limit_closes_no_tunnel_without_a_child() {
    let mut lab = lab_with_max_tunnels(1);
    let working = spi_of(&lab.connect(next_device(&lab)));
    lab.now += 1_000;
    let mut config = next_device(&lab);
    config.dialect.auth =
        [PayloadType::IDi, PayloadType::AUTH, PayloadType::CP].map(PayloadSlot::Own).to_vec();
    lab.gateway.dialect = Dialect::LATEST;
    let (_, request) = lab.complete_init(config);
    lab.deliver_all(&request);
    lab.sleep(0);
    assert_eq!(established(&lab).len(), 2, "it may still request one");
    lab.sleep(FIRST_CHILD_MS);
    assert_eq!(established(&lab), [working]);
}

#[test]
fn overlapping_childless_logins_close_exactly_the_excess() {
    for is_taken_over in [false, true] {
        let mut lab = lab_with_max_tunnels(0);
        (0..3).for_each(|_| drop(lab.connect(next_device(&lab))));
        lab.now += 1_000;
        let mut clients = [(); 3].map(|()| {
            // The lab's client always requests a child in IKE_AUTH.
            let mut client = lab.connect(next_device(&lab));
            let child = client.children()[0].spi_in;
            lab.run(&mut client, ClientCommand::DeleteChild(child));
            client
        });
        lab.gateway.connections[0].max_tunnels = 3;
        if is_taken_over {
            lab.take_over();
        }
        for client in &mut clients {
            lab.run(client, ClientCommand::CreateChild);
            lab.sleep(0);
        }
        lab.sleep(RIVAL_CHECK_MS);
        let mut expected = clients.each_ref().map(spi_of);
        expected.sort();
        assert_eq!(established(&lab), expected, "taken over: {is_taken_over}");
    }
}

#[test]
fn logins_that_delete_their_child_stay_bounded() {
    let mut lab = lab_with_max_tunnels(2);
    lab.gateway.connections[0].pools.clear();
    for _ in 0..10 {
        lab.now += 10;
        let mut client = lab.connect(next_device(&lab));
        let child = client.children()[0].spi_in;
        lab.run(&mut client, ClientCommand::DeleteChild(child));
        assert!(established(&lab).len() <= 4);
    }
    lab.sleep(FIRST_CHILD_MS);
    assert_eq!(established(&lab).len(), 2);
}

#[test]
fn delayed_login_at_the_limit_closes_no_newer_tunnel() {
    let mut lab = lab_with_max_tunnels(1);
    let (_, delayed) = lab.complete_init(at_port("anna", 4_000));
    lab.now += 1_000;
    let newer = spi_of(&lab.connect(next_device(&lab)));
    lab.deliver_all(&delayed);
    lab.sleep(0);
    assert_eq!((established(&lab), causes(&lab)), (vec![newer], vec![Cause::TunnelLimit]));
}

/// The larger limit exceeds the number of IKE SAs that a login compares.
#[test]
fn concurrent_logins_close_exactly_the_excess() {
    for limit in [10, COMPARED_MAX + 40] {
        let mut lab = lab_with_max_tunnels(limit);
        lab.gateway.connections[0].pools.clear();
        (0..limit - 3).for_each(|_| drop(lab.connect(next_device(&lab))));
        lab.now += 1_000;
        let requests: Vec<_> = (0..6).map(|at| lab.complete_init(at_port("anna", 4_000 + at)).1).collect();
        lab.hold = true;
        requests.iter().for_each(|request| drop(lab.deliver_all(request)));
        for _ in 0..10 {
            let held = std::mem::take(&mut lab.held);
            held.into_iter().for_each(|decision| drop(lab.commit(decision)));
            lab.sleep(0);
        }
        assert_eq!(established(&lab).len(), limit);
    }
}

#[test]
fn spellings_count_as_one_identity_if_one_key_proves_them() {
    use ipsec::policy::{IdKind, IdPattern, Identity, Matching};
    const OWN_KEY: &[u8] = b"the key of another device";
    for (has_own_key, expected) in [(false, 1), (true, 2)] {
        let mut lab = lab_with_max_tunnels(1);
        lab.gateway.matching = Matching::Best;
        lab.gateway.connections[0].remote_id = IdPattern("*".into()).into();
        if has_own_key {
            lab.gateway.secrets.insert(0, crate::common::lab::secret("keyid:Anna", OWN_KEY));
        }
        for (kind, name) in
            [(IdKind::Fqdn, "anna"), (IdKind::Fqdn, "Anna"), (IdKind::KeyId, "anna"), (IdKind::KeyId, "Anna")]
        {
            lab.now += 1_000;
            let mut config = client_config("anna");
            config.local_id = Identity { kind, data: name.into() };
            if has_own_key && (kind, name) == (IdKind::KeyId, "Anna") {
                config.psk = crypto::Secret::from_slice(OWN_KEY);
            }
            lab.connect(config);
        }
        assert_eq!(established(&lab).len(), expected);
    }
}

#[test]
fn concurrent_logins_do_not_exceed_max_tunnels() {
    for (max_tunnels, expected) in [(2, 2), (0, 5)] {
        let mut lab = lab_with_max_tunnels(max_tunnels);
        // Without a pool, the logins do not compete for an address.
        lab.gateway.connections[0].pools.clear();
        let requests: Vec<_> = (0..5).map(|_| lab.complete_init(client_config("anna")).1).collect();
        lab.hold = true;
        requests.iter().for_each(|request| drop(lab.deliver_all(request)));
        lab.hold = false;
        std::mem::take(&mut lab.held).into_iter().for_each(|decision| drop(lab.commit(decision).unwrap()));
        lab.sleep(0);
        assert_eq!(established(&lab).len(), expected);
    }
}

#[test]
fn new_owner_counts_the_logins_that_the_previous_one_has_not() {
    let mut lab = lab_with_max_tunnels(0);
    let log_in = |_| {
        lab.now += 1_000;
        spi_of(&lab.connect(next_device(&lab)))
    };
    let [active, _, newest] = [(); 3].map(log_in);
    lab.gateway.connections[0].max_tunnels = 2;
    lab.take_over();
    lab.now += 1_000;
    lab.last_inbound.insert(lab.records[&active].children[0].spi_in, Millis(lab.now));
    lab.sleep(0);
    lab.sleep(RIVAL_CHECK_MS);
    assert!(established(&lab).len() == 2 && [active, newest].iter().all(|it| established(&lab).contains(it)));
}

#[test]
fn colliding_rekey_does_not_count_as_a_login() {
    // The other login exceeds a limit that was lowered.
    for (is_taken_over, others) in [(false, 0), (true, 0), (false, 1)] {
        let mut lab = lab_with_max_tunnels(2);
        let mut client = lab.connect(client_config("anna"));
        (0..others).for_each(|_| drop(lab.connect(next_device(&lab))));
        lab.gateway.connections[0].max_tunnels = 1;
        let ours = lab.command(SaCommand::RekeyIke(spi_of(&client)));
        lab.now += 100;
        let theirs = lab.client_command(&mut client, ClientCommand::RekeyIke);
        lab.deliver_all(&theirs);
        assert_eq!((ours.len(), established(&lab).len()), (1, 2 + others));
        if is_taken_over {
            lab.take_over();
        }
        for wait_ms in [0, FIRST_CHILD_MS] {
            lab.sleep(wait_ms);
            assert_eq!((established(&lab).len(), causes(&lab)), (2 + others, Vec::new()));
        }
    }
}

#[test]
fn login_frees_the_address_of_one_that_closed_during_its_commit() {
    let mut lab = lab_with_max_tunnels(2);
    let [oldest, closing] = [(); 2].map(|()| spi_of(&lab.connect(next_device(&lab))));
    let (_, request) = lab.complete_init(next_device(&lab));
    lab.hold = true;
    lab.deliver_all(&request);
    lab.hold = false;
    let login = lab.held.pop().unwrap();
    lab.command(SaCommand::Terminate(closing));
    assert!(!lab.records[&closing].inner_addresses.is_empty());

    lab.commit(login).unwrap();
    lab.sleep(0);
    assert!(lab.records[&closing].inner_addresses.is_empty());
    assert!(established(&lab).len() == 2 && established(&lab).contains(&oldest));
    assert_eq!(causes(&lab), []);
}
