//! The check of the host's input and forward chains, against rules that `nft` and both kinds of `iptables` have written into the kernel.

use ipsec::policy::Network;
use node_steering::{
    Config, FirewallCheck, FirewallFindings, FirewallNeeds, MTU_DEFAULT, Mode, ServiceAddress, Side,
};
use testbed_support::exec;

use crate::nodes::first_namespace;

const REQUESTS: &str = "IPv4 traffic from pontoon0 to in0";
const REPLIES: &str = "IPv4 traffic from in0 to pontoon0";
const REQUESTS6: &str = "IPv6 traffic from pontoon0 to in0";
const REPLIES6: &str = "IPv6 traffic from in0 to pontoon0";
const IKE: &str = "blocks UDP 500 and UDP 4500 to 192.0.2.1";
const PORT_500: &str = "blocks UDP 500 to 192.0.2.1";
const PORT_4500: &str = "blocks UDP 4500 to 192.0.2.1";
const ESP: &str = "blocks IP protocol 50 to 192.0.2.1";
const CLUSTER: &str = "blocks TCP 7400 and UDP 7400 to 10.10.0.2";
const CLUSTER_UDP: &str = "blocks UDP 7400 to 10.10.0.2";

/// The shape of Docker's rules with one published port.
const DOCKER: &str = "-P FORWARD DROP; -N DOCKER-USER; -N DOCKER; -A DOCKER-USER -j RETURN; \
    -A FORWARD -j DOCKER-USER; -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; \
    -A FORWARD -o docker0 -j DOCKER; -A FORWARD -i docker0 ! -o docker0 -j ACCEPT; \
    -A DOCKER -d 172.17.0.2 ! -i docker0 -o docker0 -p tcp --dport 80 -j ACCEPT";

/// The shape of ufw's rules.
const UFW: &str = "-P FORWARD DROP; -N before; -N user; -A FORWARD -j before; \
    -A before -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; \
    -A before -p icmp --icmp-type echo-request -j ACCEPT; -A before -j user; \
    -A FORWARD -m limit --limit 3/min -j LOG";

#[test]
fn docker_is_reported_until_both_directions_are_accepted() {
    check_iptables(&[
        (DOCKER, &[REQUESTS]),
        ("-I DOCKER-USER -i pontoon0 -j ACCEPT", &[REPLIES]),
        ("-I DOCKER-USER -o pontoon0 -j ACCEPT", &[]),
        ("-F DOCKER-USER", &[REQUESTS]),
        ("-P FORWARD ACCEPT", &[]),
        ("-A FORWARD -m comment --comment last -j REJECT", &[REQUESTS]),
    ]);
}

#[test]
fn ufw_is_reported_until_some_connection_is_accepted() {
    check_iptables(&[
        (UFW, &[REQUESTS]),
        ("-A user -i in0 -o out0 -j ACCEPT; -A user -i pontoon0 -s 10.8.0.0/20 -j ACCEPT", &[REQUESTS]),
        ("-A user -i pontoon0 -j ACCEPT", &[]),
        ("-F user; -A user -s 10.99.0.7 -p tcp --dport 443 -j ACCEPT", &[]),
        ("-F user; -A user -i pont+ -m state --state NEW -j ACCEPT", &[]),
        ("-F user; -A user -m conntrack --ctstate UNTRACKED -j ACCEPT", &[]),
        ("-F user; -A user -m conntrack ! --ctstate NEW,UNTRACKED -j ACCEPT", &[REQUESTS]),
    ]);
}

#[test]
fn nftables_chain_is_reported_only_if_no_connection_can_pass() {
    check_steps(
        "nft",
        nft,
        &[
            ("policy drop", &[REQUESTS, REQUESTS6]),
            ("ct state invalid drop; tcp dport 25 drop; ip saddr 10.99.0.7 drop", &[]),
            ("ip saddr 10.99.0.0/16 counter drop", &[REQUESTS]),
            ("ip6 daddr fd00:99::/64 drop", &[REPLIES6]),
            ("oifname pontoon0 jump deny", &[REPLIES, REPLIES6]),
            ("policy drop; meta nfproto ipv4 accept", &[REQUESTS6]),
            ("policy drop; goto empty; accept", &[REQUESTS, REQUESTS6]),
            ("policy drop; jump empty; accept", &[]),
            (
                "ct state { established, related } accept; ct status dnat accept; reject",
                &[REQUESTS, REQUESTS6],
            ),
            ("policy drop; ct state vmap { established : accept, invalid : drop }", &[REQUESTS, REQUESTS6]),
            ("policy drop; iifname { pontoon0, in0 } accept", &[]),
            ("iifname != { pontoon0, in0 } drop", &[]),
            ("policy drop; ct state established accept; iifname . oifname { pontoon0 . in0 } accept", &[]),
            ("policy drop; ct state established accept; iifname pontoon0 oifname out0 accept", &[]),
            ("policy drop; ct state established accept; iifname in0 oifname pontoon0 accept", &[]),
            ("policy drop; iifname pontoon0 oifname pontoon0 accept", &[]),
            ("policy drop; ip saddr { 10.10.0.0/24, 10.99.0.0/24 } accept", &[REQUESTS6]),
        ],
    );
}

#[test]
fn finding_names_the_table() {
    for (program, table, traffic, peer) in [
        ("iptables-nft", "ip filter", REQUESTS, "10.99.0.0/16"),
        ("iptables-legacy", "filter of iptables-legacy", REQUESTS, "10.99.0.0/16"),
        ("ip6tables-legacy", "filter of ip6tables-legacy", REQUESTS6, "fd00:99::/48"),
    ] {
        let finding = format!("chain FORWARD of table {table} drops the tunnels' {traffic}");
        let rules = format!(
            "-P FORWARD DROP; -N empty; -A FORWARD; -A FORWARD -s {peer} -g empty; -A FORWARD -j ACCEPT"
        );
        check_steps(program, iptables, &[(&rules, &[&finding]), ("-A empty -p udp ! -i in0 -j ACCEPT", &[])]);
    }
}

#[test]
fn iptables_ports_are_reported_until_some_host_can_reach_them() {
    check_iptables(&[
        (
            "-P INPUT DROP; -N ufw-user; -A ufw-user -i lo -j ACCEPT; -A INPUT -j ufw-user",
            &[&format!("(ufw) {IKE}"), ESP, CLUSTER],
        ),
        ("-A ufw-user -p udp --sport 67 --dport 68 -j ACCEPT", &[IKE, ESP, CLUSTER]),
        ("-A ufw-user -p udp ! --dport 500:7400 -j ACCEPT", &[IKE, ESP, CLUSTER]),
        ("-A ufw-user -i out0 -p tcp --dport 7400 -j ACCEPT", &[IKE, ESP, CLUSTER]),
        ("-A ufw-user -s 10.10.0.3 -p tcp --syn --dport 7400 -j ACCEPT", &[IKE, ESP, CLUSTER_UDP]),
        ("-A ufw-user -p udp -m multiport --dports 1:499,4500,7000:8000 -j ACCEPT", &[PORT_500, ESP]),
        ("-A ufw-user -p esp -j ACCEPT; -A ufw-user -p udp --sport 500 -j ACCEPT", &[]),
        ("-I INPUT -p udp --sport 9 --dport 500 -j DROP; -I INPUT -p tcp --tcp-flags ALL NONE -j DROP", &[]),
        ("-I INPUT -p udp -m multiport ! --dports 500,7400 -j REJECT", &[PORT_4500]),
    ]);
}

#[test]
fn nftables_ports_are_reported_only_if_no_host_can_reach_them() {
    check_steps(
        "nft",
        |program, rules| nft(program, rules).replace("forward", "input"),
        &[
            (
                "policy drop; iif lo accept; ct state established accept; tcp dport 22 accept",
                &[IKE, ESP, CLUSTER],
            ),
            ("policy drop; udp dport { 500, 4500 } accept; iif in0 accept", &[ESP]),
            ("policy drop; ip daddr 192.0.2.1 accept", &[CLUSTER]),
            ("policy drop; ip saddr 203.0.113.7 accept", &[]),
            ("policy drop; ct state untracked accept", &[]),
            ("udp dport 501-4500 drop", &[PORT_4500]),
            ("udp dport != 501-7400 drop", &[PORT_500]),
            ("udp dport < 500 drop; udp dport > 4500 drop", &[CLUSTER_UDP]),
            ("udp dport { 256-511, 4000-4499, 7400-65535 } drop", &[PORT_500, CLUSTER_UDP]),
            (
                "udp sport 1-1023 drop; udp dport 500 limit rate over 9/second drop; ip saddr { 10.0.0.0/8, 1.1.1.1 } drop",
                &[],
            ),
        ],
    );
}

pub fn config(mode: Mode) -> Config {
    let side = |device: &str, ip: &str| Side {
        device: device.into(),
        addresses: vec![ServiceAddress { ip: ip.parse().unwrap(), prefix: 24 }],
        mode,
        has_hook: false,
    };
    let (outside, inside) = (side("out0", "192.0.2.1"), side("in0", "10.10.0.1"));
    Config { tun: "pontoon0".into(), mtu: MTU_DEFAULT, cluster_addresses: Vec::new(), outside, inside }
}

fn check_iptables(steps: &[(&str, &[&str])]) {
    check_steps("iptables-nft", iptables, steps);
    check_steps("iptables-legacy", iptables, steps);
}

fn iptables(program: &str, rules: &str) -> String {
    format!("{program} -w {}", rules.replace(';', &format!(" && {program} -w")))
}

fn nft(program: &str, rules: &str) -> String {
    format!(
        "{program} 'flush ruleset; table inet host {{ chain empty {{ }}; chain deny {{ drop; }}; \
         chain forward {{ type filter hook forward priority 0; {rules}; }}; }}'"
    )
}

/// Runs the shell `command` for the rules of each step, and compares the ends of the findings.
fn check_steps(program: &str, command: fn(&str, &str) -> String, steps: &[(&str, &[&str])]) {
    if exec::require(program).is_err() {
        eprintln!("skipped: {program} is not installed");
        return;
    }
    let Some(namespace) = first_namespace() else { return };
    let networks = [("10.99.0.0", 24), ("10.99.4.0", 24), ("fd00:99::", 64)]
        .map(|(address, prefix)| Network { address: address.parse().unwrap(), prefix });
    let mut check = FirewallCheck::new(Some(config(Mode::Announce)));
    namespace.ip_all(&["link add in0 type veth peer name out0", "address add 10.10.0.2/24 dev in0"]).unwrap();
    for &(rules, expected) in steps {
        namespace.run("sh", &["-c", &command(program, rules)]).unwrap();
        let needs = FirewallNeeds {
            networks: networks.into(),
            advertise: vec!["10.10.0.2:7400".parse().unwrap()],
            ..FirewallNeeds::default()
        };
        check = namespace.within(move || check.update(&needs).map(|()| check)).unwrap().unwrap();
        let FirewallFindings { forwarded, ike, esp, cluster, .. } = check.findings();
        let found = [&forwarded[..], ike, esp, cluster].concat();
        let is_same = found.iter().zip(expected).all(|(found, expected)| found.ends_with(*expected));
        assert!(is_same && found.len() == expected.len(), "{rules}: {found:?}, not {expected:?}");
    }
}
