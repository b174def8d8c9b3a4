//! Tests steering in real network namespaces: what hosts on a link observe when a node holds, releases, loses and takes
//! over its service addresses.
//!
//! ```text
//!   client  192.0.2.50 ---- out0  gateway  in0 ---- 10.10.0.80  server
//!           2001:db8:1::50    192.0.2.1, 10.10.0.1        2001:db8:2::80
//!                             2001:db8:1::1, 2001:db8:2::1    (service addresses; .11 and ::11 are the node's own)
//! ```
//!
//! Each test runs on a thread in its gateway's namespace. Without permission to create namespaces, it prints a skip
//! message and passes.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ipsec::policy::Dialect;
use ipsec::types::Segment;
use node_config::{GatewaySource, compile};
use node_io::netlink::{Netlink, ROUTE_PROTOCOL, Via};
use node_io::{InnerBatch, Inside, TunDevice, TunOptions};
use node_steering::{
    Config, Entitled, Mode, Probe, RouteManager, RoutePlan, SavedGuard, Side, Steering, SteeringError,
};
use testbed_support::eventually;
use testbed_support::netns::{Netns, add_veth};
use testbed_support::outcome::Context;

use crate::nodes::{
    CLIENT, SERVICE, TUN, add_addresses, first_namespace, flush_neighbours, network, output, run, service,
    succeeds, word_after,
};

#[test]
fn service_addresses_are_answered_while_they_are_held() {
    in_test_env(async |env| {
        let _tun = open_tun();
        let (mut steering, _) = Steering::up(config()).await.unwrap();
        assert_eq!(steering.advice(), []);
        for ip in SERVICE {
            assert!(!env.client_reaches(ip).await, "{ip} before it is held");
        }
        flush_neighbours(env.client.name());
        steering.hold(Probe::Send, always()).await.unwrap();
        let ours = mac_of(None, "out0");
        for ip in SERVICE {
            assert!(env.client_reaches(ip).await, "{ip} while it is held");
            assert_eq!(env.client_cache(ip).as_ref(), Some(&ours), "{ip}");
        }
        // The client also learns the address from a reply, not only from the announcement.
        flush_neighbours(env.client.name());
        for ip in SERVICE {
            assert!(env.client_reaches(ip).await, "{ip} after address resolution");
        }
        assert!(steering.announce_stats().unwrap().answered >= 2);
        steering.release();
        flush_neighbours(env.client.name());
        for ip in SERVICE {
            assert!(!env.client_reaches(ip).await, "{ip} after release");
        }
        assert_eq!(steering.announce_stats(), None);
        steering.down().await;
    });
}

#[test]
fn takeover_announcement_updates_neighbour_caches() {
    in_test_env(async |env| {
        let _tun = open_tun();
        let (mut steering, _) = Steering::up(config()).await.unwrap();
        for ip in SERVICE {
            env.client(&format!("ip neigh replace {ip} lladdr 02:00:00:00:00:99 dev eth0 nud reachable"));
        }
        steering.hold(Probe::Skip, always()).await.unwrap();
        let ours = mac_of(None, "out0");
        let start = Instant::now();
        // Linux does not override an entry younger than one second; a later announcement then updates it.
        while !SERVICE.iter().all(|ip| env.client_cache(ip).as_ref() == Some(&ours)) {
            assert!(start.elapsed() < Duration::from_secs(5), "{:?}", SERVICE.map(|ip| env.client_cache(ip)));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        println!("caches updated after {:?}", start.elapsed());
        assert_eq!(steering.announce_stats().unwrap().answered, 0);
    });
}

#[test]
fn address_in_use_by_another_host_is_not_claimed() {
    in_test_env(async |env| {
        let _tun = open_tun();
        let (mut steering, _) = Steering::up(config()).await.unwrap();
        let other_mac = mac_of(Some(env.client.name()), "eth0");
        for (ip, prefix, nodad) in [(SERVICE[0], 24, ""), (SERVICE[1], 64, "nodad")] {
            env.client(&format!("ip address add {ip}/{prefix} dev eth0 {nodad}"));
            let error = steering.hold(Probe::Send, always()).await.unwrap_err();
            let text = error.to_string();
            let SteeringError::AddressTaken { ip: taken, .. } = error else { panic!("{text}") };
            assert_eq!(taken.to_string(), ip);
            assert!(text.contains(&other_mac), "{text}");
            assert_eq!(steering.announce_stats(), None);
            env.client(&format!("ip address del {ip}/{prefix} dev eth0"));
        }
        steering.hold(Probe::Send, always()).await.unwrap();
    });
}

#[test]
fn conflicting_claim_is_counted_and_address_is_defended() {
    in_test_env(async |env| {
        let _tun = open_tun();
        let (mut steering, _) = Steering::up(config()).await.unwrap();
        steering.hold(Probe::Skip, always()).await.unwrap();
        env.client("ip address add 192.0.2.1/24 dev eth0");
        let before = steering.announce_stats().unwrap();
        assert_eq!(before.conflicts, 0);
        // An ARP request with the address as its sender claims the address.
        flush_neighbours(env.client.name());
        in_background(format!("ip netns exec {} ping -c 1 -W 1 -I 192.0.2.1 192.0.2.11", env.client.name()))
            .await;
        let after = steering.announce_stats().unwrap();
        assert!(after.conflicts >= 1 && after.announced > before.announced, "{after:?}");
    });
}

#[test]
fn routes_use_tun_and_fail_closed_without_it() {
    in_test_env(async |_| {
        let pools = [network("10.99.0.0/16"), network("2001:db8:99::/64")];
        let inner = ["10.99.1.1", "2001:db8:99::1"];
        // A default route, into which traffic would leak.
        run("ip route add default via 192.0.2.50");
        run("ip route add default via 2001:db8:1::50");
        let tun = open_tun();
        let (mut steering, mut routes) = Steering::up(config()).await.unwrap();
        routes.set(&pools).await.unwrap();
        for ip in inner {
            assert_eq!(device_towards(ip).as_deref(), Some(TUN), "{ip}");
        }
        assert_eq!(route_counts().await, (2, 2));

        // Simulate kill -9: the TUN device disappears without any clean-up.
        steering.release();
        std::mem::forget((steering, routes));
        drop(tun);
        // A process that another test is starting holds a copy of the descriptor for a moment.
        eventually(Duration::from_secs(5), || {
            (!succeeds("ip link show pontoon0")).then_some(()).context(TUN)
        })
        .unwrap();
        for ip in inner {
            assert_eq!(device_towards(ip), None, "{ip} must not take the default route");
        }
        assert_eq!(route_counts().await, (0, 2));

        // The next start adopts the remaining routes.
        let _tun = open_tun();
        let (steering, mut routes) = Steering::up(config()).await.unwrap();
        assert_eq!(route_counts().await, (0, 2), "closed until the networks are known again");
        routes.set(&pools).await.unwrap();
        assert_eq!(route_counts().await, (2, 2));
        routes.set(&[network("10.98.0.0/16")]).await.unwrap();
        assert_eq!(device_towards("10.98.0.1").as_deref(), Some(TUN));
        assert_eq!(device_towards(inner[0]).as_deref(), Some("out0"), "no longer a pool");
        assert_eq!(route_counts().await, (1, 1));

        routes.close().await;
        steering.down().await;
        assert_eq!(device_towards("10.98.0.1"), None);
        assert_eq!(route_counts().await, (0, 1));
        assert!(!text("ip address show dev pontoon0").contains("192.0.2.1"));
        RouteManager::purge().await.unwrap();
        assert_eq!(route_counts().await, (0, 0));
        assert!(text("ip route").contains("default via 192.0.2.50"), "other programs' routes are unchanged");
    });
}

#[test]
fn peer_stays_reachable_while_its_routes_change() {
    in_test_env(async |_| {
        let _tun = open_tun();
        run("ip route add default via 192.0.2.50");
        let (_steering, mut routes) = Steering::up(config()).await.unwrap();
        let peer = "172.20.0.1";
        routes.set(&[network(peer)]).await.unwrap();
        let steps = [
            "remote_ts = 'dynamic'",
            "remote_ts = '172.20.0.0/24'",
            "remote_ts = '172.20.0.0/16'",
            "remote_ts = '172.20.0.1'",
            "remote_ts = 'dynamic'",
            "remote_ts = ['dynamic', '172.20.0.1']",
            "remote_ts = '0.0.0.0/0', routes = '0.0.0.0/0'",
            "remote_ts = 'dynamic'",
            "remote_ts = '172.20.0.0/24'",
        ];
        for (step, remote) in steps.into_iter().enumerate() {
            let toml = format!(
                "version = 1\n[connections.c]\nlocal = {{ id = 'gw', auth = 'psk' }}\nremote = {{ auth = 'psk' }}\n\
                 children.net = {{ local_ts = '10.10.0.0/24', {remote} }}"
            );
            let source = GatewaySource { toml, ..GatewaySource::default() }.with_dialect(Dialect::LATEST);
            let peers = BTreeSet::from_iter(remote.ends_with("'dynamic'").then(|| peer.parse().unwrap()));
            let plan = RoutePlan::of(&compile(&source, 1).unwrap());
            let mut applying = pin!(async { routes.apply(plan, Vec::new(), peers).await.unwrap() });
            // Runs whenever the change resumes, and so after each netlink request.
            let observed = poll_fn(|context| {
                let inner = device_towards(&format!("{peer} from 10.10.0.80 iif in0"));
                assert_eq!(inner.as_deref(), Some(TUN), "step {step}");
                let outer = device_towards(&format!("{peer} ipproto udp sport 4500"));
                assert!(step == 0 || outer.as_deref() == Some("out0"), "step {step}: ESP goes to {outer:?}");
                applying.as_mut().poll(context)
            });
            observed.await;
        }
        assert_eq!(route_counts().await, (1, 1));
        assert!(!run("ip rule").contains("10.10.0.0/24"), "the rules of earlier steps are gone");
    });
}

#[test]
fn dropping_steering_removes_service_addresses() {
    in_test_env(async |_| {
        let _tun = open_tun();
        let (steering, _) = Steering::up(config()).await.unwrap();
        assert!(text("ip address show dev pontoon0").contains("192.0.2.1/32"));
        assert!(text("ip -6 address show dev pontoon0").contains("2001:db8:1::1/128"));
        assert!(text("ip link show dev pontoon0").contains("mtu 1400"));
        drop(steering);
        let start = Instant::now();
        while text("ip address show dev pontoon0").contains("192.0.2.1") {
            assert!(start.elapsed() < Duration::from_secs(5));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn packets_for_clients_come_through_the_inside_service_address_into_the_tun() {
    in_test_env(async |env| {
        let mut tun = open_tun();
        let (mut steering, mut routes) = Steering::up(config()).await.unwrap();
        routes.set(&[network("10.99.0.0/16")]).await.unwrap();
        steering.hold(Probe::Skip, always()).await.unwrap();
        let server = env.server.name();
        run(&format!("ip -n {server} route add 10.99.0.0/16 via 10.10.0.1"));
        let ping = tokio::spawn(in_background(format!("ip netns exec {server} ping -c 2 -W 1 10.99.0.5")));
        let start = Instant::now();
        let mut batch = InnerBatch::new();
        let packet = loop {
            assert!(start.elapsed() < Duration::from_secs(5), "nothing was forwarded");
            tokio::time::sleep(Duration::from_millis(10)).await;
            tun.receive(&mut batch).unwrap();
            let is_ours = |packet: &&[u8]| packet[0] >> 4 == 4 && packet[16..20] == [10, 99, 0, 5];
            if let Some(packet) = (0..batch.len()).map(|index| batch.packet(index)).find(is_ours) {
                break packet.to_vec();
            }
        };
        ping.await.unwrap();
        assert_eq!(packet[12..16], [10, 10, 0, 80]);
    });
}

/// More IPv6 leases than one socket can join groups for.
#[test]
fn proxy_answers_only_for_owned_leases_while_entitled() {
    in_test_env(async |env| {
        let _tun = open_tun();
        // Older kernels have no such limit per namespace, and this value as their default.
        succeeds("sysctl -qw net.core.optmem_max=20480");
        let (steering, _) = Steering::up(config()).await.unwrap();
        let has_lease = Arc::new(AtomicBool::new(true));
        let entitled = has_lease.clone();
        let mut proxy = steering.neighbour_proxy(Arc::new(move || entitled.load(Ordering::Relaxed)));
        proxy.reset();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert!(proxy.is_on_link(ip("10.10.0.200")) && !proxy.is_on_link(ip("192.0.2.200")));
        proxy.set_owned([Segment(1)].into());
        for host in 0x1000..0x1400 {
            proxy.set_lease(ip(&format!("2001:db8:2::{host:x}")), Some(Segment(1))).unwrap();
        }
        for (address, segment) in [("10.10.0.200", 1), ("10.10.0.201", 2), ("10.10.0.202", 1)] {
            proxy.set_lease(ip(address), Some(Segment(segment))).unwrap();
        }
        proxy.set_lease(ip("2001:db8:2::1000"), None).unwrap();
        let groups = text("ip -6 maddress show dev in0");
        assert!(groups.contains("ff02::1:ff00:13ff") && !groups.contains("ff02::1:ff00:1000"));
        tokio::spawn(async move { proxy.serve().await });

        let (server, ours) = (env.server.name(), mac_of(None, "in0"));
        for (address, is_entitled, is_answered) in [
            ("10.10.0.200", true, true),
            ("2001:db8:2::13ff", true, true),
            ("10.10.0.201", true, false),
            ("2001:db8:2::1000", true, false),
            ("10.10.0.202", false, false),
        ] {
            has_lease.store(is_entitled, Ordering::Relaxed);
            in_background(format!("ip netns exec {server} ping -c 1 -W 2 {address}")).await;
            let entry = run(&format!("ip -n {server} neigh show {address}"));
            assert_eq!(entry.contains(&ours), is_answered, "{address}: {entry}");
        }
    });
}

/// Relayed packets must fit the MTU of the link between the nodes.
//= test CL-39
#[test]
fn tun_mtu_leaves_room_for_relay_headers() {
    in_test_env(async |_| {
        let _tun = open_tun();
        for (link, own, mtu) in [
            (1_500, "192.0.2.11", 1_400),
            (1_450, "192.0.2.11", 1_381),
            (1_450, "2001:db8:1::11", 1_361),
            (1_300, "192.0.2.11", 1_280),
            (1_300, "198.51.100.1", 1_400),
        ] {
            run(&format!("ip link set out0 mtu {link}"));
            let cluster_addresses = vec![own.parse().unwrap()];
            let (steering, _) = Steering::up(Config { cluster_addresses, ..config() }).await.unwrap();
            let shown = text("ip link show dev pontoon0");
            assert!(shown.contains(&format!("mtu {mtu} ")), "{own} on a link with MTU {link}: {shown}");
            steering.down().await;
        }
    });
}

#[test]
fn unsuitable_host_is_reported_with_fix_and_left_unchanged() {
    in_test_env(async |_| {
        let _tun = open_tun();
        let with = |change: fn(&mut Config)| {
            let mut config = config();
            change(&mut config);
            config
        };
        let refused = async |config: Config, expected: &str, fix: &str| {
            let error = Steering::up(config).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
            assert!(error.fix().unwrap().contains(fix), "{:?}", error.fix());
            assert!(!text("ip address show dev pontoon0").contains("192.0.2.1"), "{expected}");
        };
        refused(with(|c| c.tun = "tun9".into()), "no device tun9", "inside.tun").await;
        refused(with(|c| c.outside.device = "eth9".into()), "no device eth9", "outside.device").await;
        refused(with(|c| c.inside.device = TUN.into()), "pontoon0 is not an Ethernet device", "external")
            .await;
        let moved = with(|c| c.outside.addresses[0] = service("198.51.100.1", 24));
        refused(moved, "no address on out0", "ip address add").await;
        let own = with(|c| c.outside.addresses[0] = service("192.0.2.11", 24));
        refused(own, "192.0.2.11 is already installed on out0", "outside.steering = \"external\"").await;
        run("sysctl -qw net.ipv4.conf.in0.forwarding=0");
        refused(config(), "net.ipv4.conf.in0.forwarding = 0", "net.ipv4.ip_forward=1").await;
        run("sysctl -qw net.ipv4.conf.in0.forwarding=1");
        run("ip link set in0 down");
        refused(config(), "in0 is down", "ip link set in0 up").await;
        run("ip link set in0 up");
        run("ip address replace 2001:db8:2::11/64 dev in0 nodad");

        let (_steering, mut routes) = Steering::up(config()).await.unwrap();
        // These overlap the link's subnet without cutting off any of the node's addresses.
        routes.set(&[network("10.10.0.128/25"), network("10.0.0.0/8")]).await.unwrap();
        run(&format!("sysctl -qw net.ipv6.conf.{TUN}.disable_ipv6=1"));
        let error = routes.set(&[network("2001:db8:99::/64")]).await.unwrap_err();
        assert!(error.to_string().contains("disable_ipv6"), "{error}");

        // Disabling a family that is in use holds up no route of the other.
        run(&error.fix().unwrap());
        routes.set(&[network("2001:db8:99::/64"), network("10.98.0.0/16")]).await.unwrap();
        run(&format!("sysctl -qw net.ipv6.conf.{TUN}.disable_ipv6=1"));
        routes.set(&[network("2001:db8:99::/64"), network("10.99.0.0/16")]).await.unwrap();
        assert_eq!(device_towards("10.99.0.1").as_deref(), Some(TUN));
        let links = [("fd00::/64", "fd00::2", "fd00::1"), ("169.254.1.0/30", "169.254.1.2", "169.254.1.1")]
            .map(|(net, local, remote)| ipsec::policy::Link {
                network: network(net),
                local: local.parse().unwrap(),
                remote: remote.parse().unwrap(),
                learn: None,
            });
        let tables = node_steering::dynamic::KernelTables::read(TUN).await.unwrap();
        assert_eq!(tables.hold(&links, &mut BTreeSet::new(), |_| {}).await.unwrap().len(), 1);
        assert!(text("ip address show dev pontoon0").contains("169.254.1.2/30"));
    });
}

#[test]
fn ipv6_forwarding_starts_with_the_first_ipv6_network_and_keeps_router_advertisements() {
    in_test_env(async |_| {
        let _tun = open_tun();
        run("sysctl -qw net.ipv6.conf.all.forwarding=0 net.ipv6.conf.in0.accept_ra=0");
        let settings = || {
            ["all/forwarding", "out0/accept_ra", "in0/accept_ra", &format!("{TUN}/accept_ra")].map(|key| {
                std::fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{key}")).unwrap().trim().to_owned()
            })
        };
        let mut config = config();
        config.inside.addresses.retain(|address| address.ip.is_ipv4());
        let (_steering, mut routes) = Steering::up(config).await.unwrap();
        routes.set(&[network("10.99.0.0/16")]).await.unwrap();
        assert_eq!(settings(), ["0", "1", "0", "1"]);
        routes.set(&[network("2001:db8:99::/64")]).await.unwrap();
        assert_eq!(settings(), ["1", "2", "0", "1"]);
        run("sysctl -qw net.ipv6.conf.all.forwarding=0");
        routes.set(&[network("2001:db8:98::/64")]).await.unwrap();
        assert_eq!(settings()[0], "0", "the administrator's change stays");
    });
}

#[test]
fn ipv6_forwarding_starts_with_the_first_ipv6_peer_without_a_pool() {
    in_test_env(async |_| {
        let _tun = open_tun();
        run("sysctl -qw net.ipv6.conf.all.forwarding=0");
        let mut config = config();
        config.inside.addresses.retain(|address| address.ip.is_ipv4());
        let (steering, mut routes) = Steering::up(config).await.unwrap();
        for (local_ts, peer, expected) in [
            ("dynamic", "2001:db8:1::50", "0"),
            ("::/0", "203.0.113.7", "0"),
            ("::/0", "2001:db8:1::50", "1"),
        ] {
            let toml = format!(
                "version = 1\n[connections.c]\nlocal = {{ id = 'gw', auth = 'psk' }}\nremote = {{ auth = 'psk' }}\n\
                 children.net.local_ts = '{local_ts}'"
            );
            let source = GatewaySource { toml, ..GatewaySource::default() }.with_dialect(Dialect::LATEST);
            let plan = RoutePlan::of(&compile(&source, 1).unwrap());
            routes.apply(plan, Vec::new(), BTreeSet::new()).await.unwrap();
            routes.set_peers(Vec::new(), BTreeSet::from([peer.parse().unwrap()])).await;
            assert_eq!(text("sysctl -n net.ipv6.conf.all.forwarding").trim(), expected, "{local_ts} {peer}");
        }
        run("sysctl -qw net.ipv6.conf.all.forwarding=0");
        let report = steering.reconciler().unwrap().reconcile(&mut routes).await;
        assert!(report.faults.iter().any(|fault| fault.to_string().contains("ipv6.conf.all.forwarding")));
    });
}

#[test]
fn outer_and_cluster_packets_bypass_the_routes() {
    in_test_env(async |_| {
        let _tun = open_tun();
        run("ip route add default via 192.0.2.50");
        run("ip route add default via 2001:db8:1::50");
        let toml = "version = 1\n[connections.c]\nlocal = { id = 'gw', auth = 'psk' }\nremote = { auth = 'psk' }\n\
                    children.hosts = { local_ts = ['10.10.0.0/24', '::/0'] }\n\
                    children.site = { local_ts = ['0.0.0.0/0', '2001:db8:2::/64'], remote_ts = ['172.16.0.0/16', 'fd00::/64'] }";
        let source =
            GatewaySource { toml: toml.into(), ..GatewaySource::default() }.with_dialect(Dialect::V2);
        let ips = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<IpAddr>>();
        let members = ips(&["172.16.0.2", "fd00::2"]);
        let (steering, mut routes) = Steering::up(config()).await.unwrap();
        let data_dir = tempfile::tempdir().unwrap();
        routes.persist_in(data_dir.path());
        routes
            .apply(RoutePlan::of(&compile(&source, 1).unwrap()), members.clone(), BTreeSet::new())
            .await
            .unwrap();
        routes.set_peers(members, ips(&["203.0.113.7", "2001:db8:1::50"]).into_iter().collect()).await;
        for (packet, expected) in [
            ("172.16.0.7", "dev pontoon0 src 10.10.0.11"),
            ("172.16.0.7 ipproto udp sport 4500", "via 192.0.2.50"),
            ("172.16.0.2", "via 192.0.2.50"),
            ("fd00::7", "src 2001:db8:2::11"),
            ("fd00::7 ipproto udp sport 500", "via 2001:db8:1::50"),
            ("fd00::2", "via 2001:db8:1::50"),
            ("203.0.113.7", "via 192.0.2.50"),
            ("203.0.113.7 from 10.10.0.11", "dev pontoon0"),
            ("2001:db8:1::50 from 2001:db8:2::11", "dev pontoon0"),
            ("2001:db8:1::50 from 2001:db8:1::1 ipproto udp sport 500", "dev out0"),
        ] {
            let route = run(&format!("ip route get {packet}"));
            assert!(route.contains(expected), "{packet}: {route}");
        }
        RouteManager::purge().await.unwrap();
        let left = ["ip -4 rule", "ip -6 rule", "ip route show table all proto 213"].map(run).concat();
        assert!(!left.contains("lookup 21") && !left.contains("table 21"), "{left}");

        // After a boot there is no bypass, and the members must be reachable without one.
        steering.down().await;
        let sends = |to: &str| std::net::UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"x", (to, 9)).is_ok();
        assert_eq!(SavedGuard::restore(data_dir.path()).await.unwrap(), 2);
        assert_eq!(["172.16.0.2", "172.16.0.7"].map(sends), [true, false]);
        let (steering, mut routes) = Steering::up(config()).await.unwrap();
        routes.persist_in(data_dir.path());
        steering.reconciler().unwrap().reconcile(&mut routes).await;
        assert_eq!(["172.16.0.2", "172.16.0.7"].map(sends), [true, false]);
    });
}

#[test]
fn cluster_only_sysctl_problems_are_warnings() {
    in_test_env(async |_| {
        let _tun = open_tun();
        run("sysctl -qw net.ipv4.conf.all.arp_announce=0");
        run("sysctl -qw net.ipv4.conf.in0.arp_announce=2");
        let (steering, _) = Steering::up(config()).await.unwrap();
        let advice = steering.advice();
        let keys: Vec<_> = advice.iter().map(|advice| advice.key.as_str()).collect();
        assert_eq!(keys, ["net.ipv4.conf.out0.arp_announce"]);
        assert_eq!(advice[0].fix, "sysctl -w net.ipv4.conf.out0.arp_announce=2");
    });
}

/// The gateway's neighbours.
struct TestEnv {
    client: Netns,
    server: Netns,
}

/// Runs `body` in a new gateway namespace.
fn in_test_env(body: impl AsyncFnOnce(&TestEnv) + Send + 'static) {
    let Some(client) = first_namespace() else { return };
    let [gateway, server] = ["gateway", "server"].map(|label| Netns::create(label).unwrap());
    for (device, own, peer, theirs) in [
        ("out0", ["192.0.2.11", "2001:db8:1::11"], &client, CLIENT),
        ("in0", ["10.10.0.11", "2001:db8:2::11"], &server, ["10.10.0.80", "2001:db8:2::80"]),
    ] {
        add_veth(&gateway, device, peer, "eth0").unwrap();
        add_addresses(&gateway, device, own);
        add_addresses(peer, "eth0", theirs);
    }
    gateway.configure_as_gateway().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    gateway.within(move || runtime.block_on(body(&TestEnv { client, server }))).unwrap();
}

impl TestEnv {
    fn client(&self, command: &str) -> String {
        let line = format!("ip netns exec {} {command}", self.client.name());
        run(&line)
    }

    async fn client_reaches(&self, ip: &str) -> bool {
        in_background(format!("ip netns exec {} ping -c 1 -W 1 {ip}", self.client.name())).await
    }

    /// Returns the MAC address for `ip` in the client's neighbour cache.
    fn client_cache(&self, ip: &str) -> Option<String> {
        word_after(&self.client(&format!("ip neigh show {ip} dev eth0")), "lladdr")
    }
}

fn always() -> Entitled {
    Arc::new(|| true)
}

fn config() -> Config {
    let addresses = vec![service("10.10.0.1", 24), service("2001:db8:2::1", 64)];
    let inside = Side { device: "in0".into(), addresses, mode: Mode::Announce, has_hook: false };
    Config { inside, ..crate::nodes::config(Mode::Announce) }
}

/// Opens a TUN device that disappears on drop, as the node's does when its process exits.
fn open_tun() -> TunDevice {
    TunDevice::open(&TunOptions { offload: false, ..TunOptions::new(TUN, 1_500) }).unwrap()
}

/// Counts pontoon's routes: (into the TUN, blackholes).
async fn route_counts() -> (usize, usize) {
    let routes = Netlink::open().unwrap().routes(|entry| entry.protocol == ROUTE_PROTOCOL).await.unwrap();
    let closed = routes.iter().filter(|entry| entry.route.via == Via::Blackhole).count();
    (routes.len() - closed, closed)
}

/// Returns the output device for `ip`, or `None` if the packet would be dropped.
fn device_towards(ip: &str) -> Option<String> {
    let shown = output(&format!("ip route get {ip}"));
    let text = String::from_utf8(shown.stdout).unwrap();
    if !shown.status.success() || text.starts_with("blackhole") {
        return None;
    }
    word_after(&text, "dev")
}

fn mac_of(namespace: Option<&str>, device: &str) -> String {
    let within = namespace.map_or(String::new(), |namespace| format!("-n {namespace}"));
    word_after(&run(&format!("ip {within} link show {device}")), "link/ether").unwrap()
}

/// Runs a command on the blocking pool, so that the responder tasks keep running, and returns whether it succeeded.
async fn in_background(line: String) -> bool {
    tokio::task::spawn_blocking(move || succeeds(&line)).await.unwrap()
}

fn text(line: &str) -> String {
    String::from_utf8(output(line).stdout).unwrap()
}
