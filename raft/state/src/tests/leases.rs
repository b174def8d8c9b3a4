//! Tests of inner address allocation.

use ipsec::policy::Network;
use ipsec::record::{CloseReason, Refusal as R};

use super::*;

fn network(text: &str) -> Network {
    let (address, prefix) = text.split_once('/').expect("a prefix");
    Network { address: ip(address), prefix: prefix.parse().expect("a number") }
}

/// Returns the address that `peer` would get from `pool`.
fn free(state: &State, pool: Network, peer: &str, busy: &dyn Fn(IpAddr) -> bool) -> Option<IpAddr> {
    let networks = std::iter::once(pool);
    state.leases().free_address(networks, &Identity::parse(peer), None, SEG, busy)
}

fn never_busy(_: IpAddr) -> bool {
    false
}

fn delete_sa(world: &mut World, spi: Spi) {
    world.apply_ok(world.sa(spi, vec![Step::Remove { why: CloseReason::PeerDeleted }]));
}

#[test]
fn an_address_belongs_to_one_client_at_a_time() {
    let mut world = World::new();
    world.establish(spi(SEG, 1), child_spi(SEG, 1), "alice", &["10.99.0.1", "2001:db8::5"]);
    for address in ["10.99.0.1", "2001:db8::5"] {
        let other = spi(SEG, 2);
        let steps = vec![Step::Establish(Box::new(record(other, "bob", &[address])))];
        let command = world.sa(other, steps);
        assert_eq!(world.apply_err(command), Refusal::Record(R::AddressTaken));
    }
    delete_sa(&mut world, spi(SEG, 1));
    world.establish(spi(SEG, 2), child_spi(SEG, 2), "bob", &["10.99.0.1"]);
    let left = world.state.lease(ip("2001:db8::5")).expect("remembered");
    assert_eq!((left.peer.to_string(), left.holder()), ("alice".to_owned(), None));
    assert_eq!(world.state.lease(ip("10.99.0.1")).expect("held").peer.to_string(), "bob");
    assert_eq!(world.state.leases().held_len(), 1);
}

#[test]
fn returning_client_gets_same_address() {
    let mut world = World::new();
    let pool = network("10.99.0.0/24");
    let alice = Identity::parse("alice");
    let address = free(&world.state, pool, "alice", &never_busy).expect("the pool has free addresses");
    assert!(pool.contains(address));
    let text = address.to_string();
    world.establish(spi(SEG, 1), child_spi(SEG, 1), "alice", &[&text]);
    assert_eq!(world.state.lease_for(&alice, &pool).map(|it| it.address), Some(address));
    assert_eq!(world.state.lease_for(&alice, &network("10.98.0.0/24")), None);

    // While it is held, a second SA of the same peer gets another one.
    let second = free(&world.state, pool, "alice", &never_busy).expect("another");
    assert_ne!(second, address);
    delete_sa(&mut world, spi(SEG, 1));
    assert_eq!(free(&world.state, pool, "alice", &never_busy), Some(address));
    assert_ne!(free(&world.state, pool, "alice", &|busy| busy == address), Some(address));
    assert_ne!(free(&world.state, pool, "bob", &never_busy), Some(address));
}

/// Many devices of one user that connect at different nodes at once are rarely offered the same address, new or reused.
#[test]
fn concurrent_devices_of_one_user_rarely_collide() {
    let mut world = World::new();
    let pool = network("10.99.0.0/16");
    let offered = |state: &State| {
        let alice = Identity::parse("alice");
        let offer =
            |n| state.leases().free_address(std::iter::once(pool), &alice, None, Segment(n), &never_busy);
        (0..16).filter_map(offer).collect::<std::collections::BTreeSet<_>>()
    };
    let new = offered(&world.state);
    assert!(new.len() >= 15, "{new:?}");
    for (n, address) in (1..).zip(&new) {
        world.establish(spi(SEG, n), child_spi(SEG, n as u32), "alice", &[&address.to_string()]);
    }
    (2..=new.len() as u64).for_each(|n| delete_sa(&mut world, spi(SEG, n)));
    let known = offered(&world.state);
    assert!(known.len() >= 14 && known.is_subset(&new), "{known:?}");
    delete_sa(&mut world, spi(SEG, 1));
    assert_eq!(offered(&world.state).len(), 1, "a peer without a lease gets its last address at any node");
}

#[test]
fn exhausted_pool_reuses_oldest_released_address() {
    let mut world = World::new();
    let pool = network("10.99.0.0/29");
    let peers = ["p1", "p2", "p3", "p4", "p5", "p6"];
    let mut given = Vec::new();
    for (n, peer) in (1..).zip(peers) {
        let address = free(&world.state, pool, peer, &never_busy).expect(peer);
        world.establish(spi(SEG, n), child_spi(SEG, n as u32), peer, &[&address.to_string()]);
        given.push(address);
    }
    let mut sorted = given.clone();
    sorted.sort_unstable();
    let all: Vec<IpAddr> = (1..=6).map(|n| IpAddr::from([10, 99, 0, n])).collect();
    assert_eq!(sorted, all, "excludes the network and broadcast addresses");
    assert_eq!(free(&world.state, pool, "p7", &never_busy), None);
    delete_sa(&mut world, spi(SEG, 4));
    delete_sa(&mut world, spi(SEG, 2));
    assert_eq!(free(&world.state, pool, "p7", &never_busy), Some(given[3]));
    assert_eq!(free(&world.state, pool, "p2", &never_busy), Some(given[1]));
    assert_eq!(free(&world.state, pool, "p7", &|ip| ip == given[3]), Some(given[1]));
}

#[test]
fn multi_network_pool_honours_requested_address() {
    let mut world = World::new();
    let networks = || ["10.99.0.8/31", "10.98.0.0/31"].map(network).into_iter();
    let find = |world: &World, peer: &str, requested: Option<&str>| {
        world.state.leases().free_address(
            networks(),
            &Identity::parse(peer),
            requested.map(ip),
            SEG,
            &never_busy,
        )
    };
    assert_eq!(find(&world, "alice", Some("10.98.0.1")), Some(ip("10.98.0.1")));
    assert_ne!(find(&world, "alice", Some("10.97.0.1")), Some(ip("10.97.0.1")), "outside the pool");
    world.establish(spi(SEG, 1), child_spi(SEG, 1), "alice", &["10.98.0.1"]);
    assert_ne!(find(&world, "bob", Some("10.98.0.1")), Some(ip("10.98.0.1")), "held");
    world.establish(spi(SEG, 2), child_spi(SEG, 2), "bob", &["10.99.0.8"]);
    world.establish(spi(SEG, 3), child_spi(SEG, 3), "carol", &["10.99.0.9"]);
    assert_eq!(find(&world, "dave", None), Some(ip("10.98.0.0")), "the next network");
    delete_sa(&mut world, spi(SEG, 1));
    assert_eq!(
        find(&world, "alice", Some("10.98.0.0")),
        Some(ip("10.98.0.1")),
        "the previous address is preferred"
    );
}

#[test]
fn pool_excludes_reserved_addresses() {
    let state = State::default();
    for (pool, addresses) in [
        ("10.0.0.7/32", vec!["10.0.0.7"]),
        ("10.0.0.6/31", vec!["10.0.0.6", "10.0.0.7"]),
        ("10.0.0.4/30", vec!["10.0.0.5", "10.0.0.6"]),
        ("255.255.255.252/30", vec!["255.255.255.253", "255.255.255.254"]),
        ("2001:db8::8/128", vec!["2001:db8::8"]),
        ("2001:db8::8/127", vec!["2001:db8::8", "2001:db8::9"]),
        ("2001:db8::8/126", vec!["2001:db8::9", "2001:db8::a", "2001:db8::b"]),
    ] {
        let busy = std::cell::RefCell::new(Vec::new());
        let next = || free(&state, network(pool), "alice", &|ip| busy.borrow().contains(&ip));
        while let Some(address) = next() {
            busy.borrow_mut().push(address);
        }
        busy.borrow_mut().sort_unstable();
        let texts: Vec<String> = busy.borrow().iter().map(IpAddr::to_string).collect();
        assert_eq!(texts, addresses, "{pool}");
    }
    for wide in ["0.0.0.0/0", "::/0", "fd00::/64"] {
        let address = free(&state, network(wide), "alice", &never_busy).expect(wide);
        assert!(network(wide).contains(address));
    }
}

#[test]
fn released_addresses_are_bounded() {
    let mut leases = Leases::default();
    let peer = Identity::parse("alice");
    let address = |n: u32| IpAddr::from(std::net::Ipv4Addr::from(0x0a00_0000 + n));
    let count = limits::RELEASED_MAX as u32 + 3;
    for n in 0..count {
        leases.take(address(n), Spi(1), &peer).expect("free");
        leases.release(address(n), Spi(1), u64::from(n) + 1);
    }
    assert_eq!(leases.check(u64::from(count)), Ok(()));
    assert_eq!(leases.iter().count(), limits::RELEASED_MAX);
    assert!(leases.get(address(2)).is_none() && leases.get(address(3)).is_some());
}

/// Version 1 releases and retakes the addresses of every changed SA, and all versions must evict the same leases.
#[test]
fn change_of_an_sa_evicts_a_released_lease_only_at_the_limit() {
    let mut world = World::new();
    world.establish(spi(SEG, 1), child_spi(SEG, 1), "alice", &["10.99.0.1"]);
    let address = |n: u32| IpAddr::from(std::net::Ipv4Addr::from(0x0b00_0000 + n));
    let (mut state, change) = (world.state.clone(), world.sa(spi(SEG, 1), vec![Step::Await(None)]));
    for n in 0..limits::RELEASED_MAX as u32 {
        state.leases.take(address(n), Spi(1), &Identity::parse("bob")).expect("free");
        state.leases.release(address(n), Spi(1), 1);
        if n as usize + 2 >= limits::RELEASED_MAX {
            let mut changed = state.clone();
            changed.apply(state.applied() + 1, &change).result.expect("applied");
            assert_eq!(changed.lease(address(0)).is_none(), n as usize + 1 == limits::RELEASED_MAX);
            assert_eq!(changed.leases().holder(ip("10.99.0.1")), Some(spi(SEG, 1)));
        }
    }
}
