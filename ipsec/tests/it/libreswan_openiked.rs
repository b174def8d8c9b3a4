//! Behaviour that Libreswan and OpenIKED depend on. The scenarios `interop` show it with the real programs.

use std::net::{IpAddr, SocketAddr};

use crypto::hash::sha1;
use ipsec::client::{self, ClientCommand};
use ipsec::ike::{Event, SaCommand};
use ipsec::policy::Selector;
use ipsec::wire::NotifyType;

use crate::common::crafted;
use crate::common::lab::{GATEWAY, Lab, client_config, connected, net, policy, selectors};

#[test]
fn routability_check_carries_nat_detection() {
    let (mut lab, mut client) = crate::mobike::mobile();
    let moved: SocketAddr = "203.0.113.9:4500".parse().unwrap();
    let update = lab.client_command(&mut client, ClientCommand::Move(moved));
    lab.deliver(&update[0]);
    let check = crafted::open(&client, &lab.sleep(0)[0]);
    assert!(check.has_notify(NotifyType::COOKIE2));
    let (spi_i, spi_r) = lab.only().spis();
    for (kind, ip) in [
        (NotifyType::NAT_DETECTION_SOURCE_IP, GATEWAY),
        (NotifyType::NAT_DETECTION_DESTINATION_IP, "203.0.113.9"),
    ] {
        let ip = ip.parse::<std::net::Ipv4Addr>().unwrap().octets();
        let hash = sha1(&[&spi_i.0.to_be_bytes(), &spi_r.0.to_be_bytes(), &ip, &4500u16.to_be_bytes()]);
        assert_eq!(check.notify(kind).unwrap().data, hash, "{kind}");
    }
}

#[test]
fn unspecified_host_selector_means_the_lease() {
    let mut gateway = policy();
    gateway.connections[0].children[0].local_ts.push(Selector::network(net("2001:db8:10::/48")));
    let mut lab = Lab::with(gateway);
    let (_, auth) = lab.complete_init(client::Config {
        ask_ip6: true,
        local_ts: selectors(&["0.0.0.0/32", "::/128"]),
        remote_ts: selectors(&["0.0.0.0/0", "::/0"]),
        ..client_config("anna")
    });
    lab.deliver(&auth[0]);
    let leases = ["10.99.0.1", "2001:db8:99::1"].map(|ip| Selector::host(ip.parse::<IpAddr>().unwrap()));
    assert_eq!(lab.only().children[0].remote_ts, leases);
}

#[test]
fn unanswered_delete_of_rekeyed_sa_reports_no_down() {
    for by_gateway in [true, false] {
        let (mut lab, mut client) = connected();
        lab.gateway.connections[0].dpd_ms = 0;
        let old = lab.only().spi;
        if by_gateway {
            let request = lab.command(SaCommand::RekeyIke(old));
            let response = lab.client_handle(&mut client, &request);
            lab.deliver(&response[0]);
        } else {
            let request = lab.client_command(&mut client, ClientCommand::RekeyIke);
            lab.deliver(&request[0]);
        }
        assert_eq!(lab.records.len(), 2);
        lab.sleep_seconds((ipsec::limits::LEFTOVER_MS + ipsec::limits::CLOSING_MS) / 1_000);
        assert_eq!(lab.records.len(), 1, "the old IKE SA is removed");
        assert!(lab.only().spi != old && lab.only().children.len() == 1);
        assert!(!lab.events.iter().any(|event| matches!(event, Event::Down { .. })), "{:?}", lab.events);
    }
}
