//! The gateway follows a peer wherever it goes, and gives rights only to an address that the peer has proven (I15).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipsec::client::{self, Client, ClientCommand};
use ipsec::datagram::Datagram;
use ipsec::ike::{DropReason, SaCommand};
use ipsec::limits::ROUTABILITY_RETRY_MS;
use ipsec::policy::{Dialect, Gateway, PeerAddress, PeerName, Selector, Start};
use ipsec::record::{CloseReason, IkeRecord, Phase, Purpose};
use ipsec::wire::{ExchangeType, Notify, NotifyType, Payloads};

use crate::children::add_child;
use crate::common::crafted;
use crate::common::lab::{CLIENT, GATEWAY, Lab, client_config, net, policy};
use crate::start::Sites;

const HOME: &str = "198.51.100.7:4500";
const OTHER_PORT: &str = "198.51.100.7:61000";
const NEIGHBOUR: &str = "198.51.100.8:4500";
const FOREIGN: &str = "203.0.113.9:4500";

fn at(address: &str) -> SocketAddr {
    address.parse().unwrap()
}

fn ip(address: &str) -> IpAddr {
    address.parse().unwrap()
}

fn log_in(gateway: Gateway, config: client::Config, has_mobike: bool) -> (Lab, Client) {
    let mut lab = Lab::with(gateway);
    let (mut client, first) = lab.client(config);
    if has_mobike {
        client.announce_mobike();
    }
    lab.settle(&mut client, first);
    (lab, client)
}

fn edit(lab: &mut Lab, change: impl FnOnce(&mut IkeRecord)) {
    change(Arc::make_mut(lab.records.values_mut().next().unwrap()));
}

fn restrict(gateway: &mut Gateway) {
    gateway.connections[0].remote_address.0 =
        vec![PeerAddress::Range(ip("198.51.100.0"), ip("198.51.100.255"))];
}

/// Reports an ESP packet from `source` to port 4500.
fn packet_from(lab: &mut Lab, source: &str) {
    let (spi, ends) = (lab.only().spi, (SocketAddr::new(ip(GATEWAY), 4_500), at(source)));
    let action = lab.engine(|endpoint, ctx| endpoint.peer_moved(spi, ends, ctx));
    action.into_iter().for_each(|action| drop(lab.execute(action)));
}

/// Returns the client's next INFORMATIONAL request, as it leaves a NAT at `source`.
fn request(lab: &mut Lab, client: &Client, source: &str, payloads: Payloads) -> Datagram {
    let id = (false, lab.only().expected);
    Datagram { local: at(source), ..crafted::seal(lab, client, ExchangeType::INFORMATIONAL, id, payloads) }
}

/// Sends a liveness check from `source`. Returns true if it is answered.
fn request_from(lab: &mut Lab, client: &Client, source: &str) -> bool {
    let request = request(lab, client, source, Payloads::default());
    !lab.deliver(&request).is_empty()
}

/// Answers the gateway's outstanding request.
fn respond(lab: &mut Lab, client: &Client, notify: Notify) {
    let id = (true, lab.only().outstanding.as_ref().unwrap().message_id);
    let response =
        crafted::seal(lab, client, ExchangeType::INFORMATIONAL, id, Payloads::default().with(notify));
    lab.deliver(&response);
}

fn echo_cookie(lab: &mut Lab, client: &Client) {
    let record = lab.only();
    let Purpose::Routability { cookie } = &record.outstanding.as_ref().unwrap().purpose else { panic!() };
    respond(lab, client, Notify::new(NotifyType::COOKIE2, cookie.clone()));
}

fn update() -> Payloads {
    Payloads::default().with(Notify::bare(NotifyType::UPDATE_SA_ADDRESSES))
}

//= test IK-99
//= test CL-34
#[test]
fn path_follows_authentic_input_as_the_table_says() {
    // (the setting, the source, where ESP goes after a packet, and after a request; `None` if that is dropped)
    for (setting, source, after_packet, after_request) in [
        ("", FOREIGN, HOME, Some(HOME)),
        ("nat", OTHER_PORT, OTHER_PORT, Some(OTHER_PORT)),
        ("nat", FOREIGN, FOREIGN, Some(FOREIGN)),
        ("our-nat", OTHER_PORT, HOME, Some(HOME)),
        ("nat our-nat", OTHER_PORT, OTHER_PORT, Some(OTHER_PORT)),
        ("nat restricted", NEIGHBOUR, NEIGHBOUR, Some(NEIGHBOUR)),
        ("nat restricted", FOREIGN, HOME, None),
        ("nat restricted roams", FOREIGN, FOREIGN, Some(FOREIGN)),
        ("nat restricted redirected", FOREIGN, FOREIGN, Some(FOREIGN)),
        ("nat no-pool", OTHER_PORT, OTHER_PORT, Some(OTHER_PORT)),
        ("nat no-pool", FOREIGN, HOME, None),
        ("mobike nat no-pool", FOREIGN, HOME, Some(HOME)),
        ("mobike", OTHER_PORT, HOME, Some(HOME)),
        ("mobike nat", OTHER_PORT, OTHER_PORT, Some(OTHER_PORT)),
        ("mobike nat our-nat", OTHER_PORT, OTHER_PORT, Some(OTHER_PORT)),
        ("mobike nat", FOREIGN, FOREIGN, Some(HOME)),
        ("mobike nat restricted", FOREIGN, HOME, Some(HOME)),
    ] {
        let has = |word| setting.split(' ').any(|it| it == word);
        let connect = || {
            let (mut gateway, config) = if has("no-pool") {
                (without_pool(), without_address())
            } else {
                (policy(), client_config("anna"))
            };
            gateway.connections[0].criteria.roams = has("roams");
            if has("restricted") {
                restrict(&mut gateway);
            }
            let (mut lab, client) = log_in(gateway, config, has("mobike"));
            edit(&mut lab, |record| {
                record.path.peer_behind_nat = has("nat");
                record.path.we_behind_nat = has("our-nat");
                record.peer_supports.redirect_target = has("redirected");
            });
            (lab, client)
        };
        let (mut lab, _) = connect();
        packet_from(&mut lab, source);
        assert_eq!(lab.only().path.peer, at(after_packet), "a packet from {source} with {setting:?}");
        let (mut lab, client) = connect();
        let found = request_from(&mut lab, &client, source).then(|| lab.only().path.peer);
        assert_eq!(found, after_request.map(at), "a request from {source} with {setting:?}");
        assert_eq!(lab.drops.contains(&DropReason::NoConnection), found.is_none());
        assert!(lab.only().mobility.is_none_or(|it| it.path.peer == at(HOME)), "only an update moves IKE");
    }
}

#[test]
fn our_requests_also_try_the_source_of_the_last_request() {
    for source in [OTHER_PORT, FOREIGN] {
        let (mut lab, client) = log_in(policy(), client_config("anna"), true);
        assert!(request_from(&mut lab, &client, source));
        lab.command(lab.child_rekey());
        let destinations: Vec<_> = lab.sleep(1_000).iter().map(|it| it.local).collect();
        assert_eq!(destinations, [at(HOME), at(source)]);
    }
}

//= test IK-102
#[test]
fn routability_check_is_repeated_after_temporary_failure() {
    let (mut lab, client) = log_in(policy(), client_config("anna"), true);
    let update = request(&mut lab, &client, FOREIGN, update());
    lab.deliver(&update);
    assert_eq!(lab.sleep(0).len(), 1);
    respond(&mut lab, &client, Notify::bare(NotifyType::TEMPORARY_FAILURE));
    assert!(lab.sleep(ROUTABILITY_RETRY_MS - 1).is_empty());
    assert_eq!(lab.only().path.peer, at(HOME));
    assert_eq!(lab.sleep(1)[0].local, at(FOREIGN));

    // A peer that keeps refusing does not keep other requests from being sent.
    respond(&mut lab, &client, Notify::bare(NotifyType::TEMPORARY_FAILURE));
    lab.command(SaCommand::TerminateChild(lab.only().spi, lab.only().children[0].spi_in));
    respond(&mut lab, &client, Notify::bare(NotifyType::TEMPORARY_FAILURE));
    assert!(lab.only().children.is_empty());

    lab.sleep(ROUTABILITY_RETRY_MS);
    echo_cookie(&mut lab, &client);
    assert_eq!(lab.only().path.peer, at(FOREIGN));
}

#[test]
fn peer_that_updates_on_port_500_and_continues_on_4500_is_checked_there() {
    for (answers_on_500, by_request) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut lab, client) = log_in(policy(), client_config("anna"), true);
        let mut update = request(&mut lab, &client, "203.0.113.9:40001", update());
        update.peer.set_port(500);
        lab.deliver(&update);
        lab.sleep(0);
        if answers_on_500 {
            echo_cookie(&mut lab, &client);
            assert!(!lab.only().path.encapsulates());
        }
        let source = "203.0.113.9:40002";
        if by_request {
            assert!(request_from(&mut lab, &client, source));
        } else {
            packet_from(&mut lab, source);
        }
        // A check that has also gone to the other port proves nothing, so a second one follows it.
        for _ in 0..if answers_on_500 { 1 } else { 2 } {
            assert_ne!(lab.only().path.peer, at(source));
            let check = lab.sleep(0);
            assert_eq!((check[0].local, check[0].peer.port()), (at(source), 4_500));
            echo_cookie(&mut lab, &client);
        }
        let path = lab.only().path;
        assert!(path.peer == at(source) && path.encapsulates(), "{path:?}");
    }
}

#[test]
fn encap_puts_esp_into_udp_without_a_nat() {
    for is_initiator in [true, false] {
        let sites = Sites::initiating(|lyon, paris| {
            lyon.connections[0].encap = is_initiator;
            paris.connections[0].encap = !is_initiator;
        });
        let sites = sites.connect();
        assert!(sites.lyon.only().path.encapsulates() && sites.paris.only().path.encapsulates());
    }
    let mut gateway = policy();
    gateway.connections[0].encap = true;
    let (mut lab, mut client) =
        log_in(gateway, client::Config { encapsulate: false, ..client_config("anna") }, true);
    assert!(lab.only().path.encapsulates());
    lab.run(&mut client, ClientCommand::Move(at(FOREIGN)));
    assert!(lab.only().path.peer == at(FOREIGN) && lab.only().path.encapsulates(), "also after a move");
}

#[test]
fn over_ipv6_no_nat_is_reported_to_a_client_that_may_be_android() {
    // The last column is the `remote.address` of a site beside the clients.
    for (own_addresses, encap, follows_redirects, site_range) in [
        (true, false, false, None),
        (true, false, false, Some(("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"))),
        (false, true, false, None),
        (true, false, true, None),
    ] {
        let mut gateway = policy();
        gateway.connections[0].encap = encap;
        let mut site = without_pool().connections.remove(0);
        site.name = "site".into();
        site.remote_address.0.extend(site_range.map(|(first, last)| PeerAddress::Range(ip(first), ip(last))));
        gateway.connections.push(site);
        let mut lab = Lab::with(gateway);
        lab.cluster.behind_nat = own_addresses;
        let mut config = client::Config { encapsulate: false, follows_redirects, ..client_config("anna") };
        for local in [&mut config.local, &mut config.local_nat_t] {
            local.set_ip(ip("2001:db8:7::7"));
        }
        for gateway in [&mut config.gateway, &mut config.gateway_nat_t] {
            gateway.set_ip(ip("2001:db8::1"));
        }
        lab.connect(config);
        assert_eq!(lab.only().path.encapsulates(), follows_redirects);
    }
}

/// A connection without a pool, whose child has the peer's outer address and a network.
fn without_pool() -> Gateway {
    let mut gateway = Gateway { dialect: Dialect::V2, ..policy() };
    gateway.connections[0].pools.clear();
    let child = &mut gateway.connections[0].children[0];
    child.remote_ts = vec![Selector::network(net("172.16.0.0/12"))];
    child.dynamic.remote = vec![Selector::network(net("0.0.0.0/0"))];
    gateway
}

fn without_address() -> client::Config {
    client::Config { ask_ip4: false, ..client_config("anna") }
}

/// Requests a Child SA for all addresses from `source`. Returns the single hosts among its remote selectors.
fn hosts_of_new_child(lab: &mut Lab, client: &Client, source: &str) -> Vec<IpAddr> {
    let all = || ipsec::wire::Ts::new(vec![Selector::network(net("0.0.0.0/0"))]);
    let suite = lab.gateway.connections[0].children[0].esp[0];
    let proposal = ipsec::wire::Proposal::esp(1, ipsec::types::ChildSpi(0x7777), &suite, false);
    let payloads = Payloads::default()
        .with(ipsec::wire::Sa::new(vec![proposal]))
        .with(ipsec::wire::Nonce(vec![7; 32]))
        .with(ipsec::wire::Payload::TsI(all()))
        .with(ipsec::wire::Payload::TsR(all()));
    let id = (false, lab.only().expected);
    let request = crafted::seal(lab, client, ExchangeType::CREATE_CHILD_SA, id, payloads);
    let reply = lab.deliver(&Datagram { local: at(source), ..request });
    let response = crafted::open(client, &reply[0]);
    let selectors = response.ts_i().into_iter().flat_map(|ts| &ts.selectors);
    selectors.filter(|it| it.start == it.end).map(|it| it.start).collect()
}

#[test]
fn with_a_pool_and_no_lease_dynamic_matches_nothing() {
    let (mut lab, client) = log_in(policy(), without_address(), false);
    assert!(lab.only().children.is_empty());
    assert!(hosts_of_new_child(&mut lab, &client, HOME).is_empty());
    assert!(lab.only().children.is_empty());

    let (mut lab, _) = log_in(policy(), client_config("anna"), false);
    edit(&mut lab, |record| {
        record.inner_addresses.clear();
        record.children[0].remote_ts = vec![Selector::host(ip(CLIENT))];
    });
    lab.take_over();
    lab.sleep(0);
    let phase = lab.records.values().next().unwrap().phase;
    assert_eq!(phase, Phase::Closing { why: CloseReason::Unconfigured }, "a stored one is closed");
}

#[test]
fn forged_source_does_not_become_a_selector() {
    for has_mobike in [false, true] {
        let (mut lab, client) = log_in(without_pool(), without_address(), has_mobike);
        edit(&mut lab, |record| record.children.clear());
        packet_from(&mut lab, FOREIGN);
        request_from(&mut lab, &client, FOREIGN);
        assert_eq!(hosts_of_new_child(&mut lab, &client, HOME), [ip(CLIENT)]);
        if has_mobike {
            let update = request(&mut lab, &client, FOREIGN, update());
            lab.deliver(&update);
            lab.sleep(0);
            assert_eq!(hosts_of_new_child(&mut lab, &client, FOREIGN), [ip(CLIENT)], "it is only announced");
            echo_cookie(&mut lab, &client);
            assert_eq!(hosts_of_new_child(&mut lab, &client, FOREIGN), [at(FOREIGN).ip()]);
        }
    }
}

#[test]
fn outer_address_that_another_connection_has_learned_is_no_selector() {
    let mut gateway = without_pool();
    let range = PeerAddress::Range(ip("198.51.100.0"), ip("198.51.100.255"));
    gateway.connections[0].remote_address.0.extend([PeerAddress::Host(ip("203.0.113.1")), range]);
    let (mut lab, client) = log_in(gateway, without_address(), false);
    lab.cluster.learned.push(net("198.51.100.0/24"));
    assert!(hosts_of_new_child(&mut lab, &client, HOME).is_empty());

    lab.engine(|endpoint, ctx| endpoint.routes_changed(ctx));
    lab.sleep(0);
    let phase = lab.records.values().next().unwrap().phase;
    assert_eq!(
        phase,
        Phase::Closing { why: CloseReason::Unconfigured },
        "the earlier child has that address"
    );
}

#[test]
fn learned_address_is_kept_only_if_the_peers_name_resolves_to_it() {
    let (own, other, failure) = (vec![ip(CLIENT)], vec![ip("203.0.113.1")], Vec::new());
    for (lookups, is_kept) in [
        (vec![], true),
        (vec![&own], true),
        (vec![&own, &failure], true),
        (vec![&failure], false),
        (vec![&other], false),
        (vec![&own, &other, &failure], false),
    ] {
        let (mut lab, _) = log_in(without_pool(), without_address(), false);
        let name = PeerName::new("paris.example.org");
        lab.gateway.connections[0].remote_address.0 = vec![PeerAddress::Name(name.clone())];
        lab.cluster.learned.push(net("198.51.100.0/24"));
        lab.take_over();
        lab.sleep(0);
        for addresses in &lookups {
            name.finish_lookup(name.begin_lookup(), addresses.to_vec());
            lab.sleep(1_000);
        }
        let phase = lab.records.values().next().unwrap().phase;
        assert_eq!(phase == Phase::Established, is_kept, "{lookups:?}");
    }
}

#[test]
fn path_never_follows_to_the_leased_address() {
    let (mut lab, client) = log_in(policy(), client_config("anna"), false);
    edit(&mut lab, |record| record.path.peer_behind_nat = true);
    let leased = format!("{}:4500", lab.only().inner_addresses[0]);
    packet_from(&mut lab, &leased);
    assert!(!request_from(&mut lab, &client, &leased));
    assert_eq!(lab.only().path.peer, at(HOME));
}

#[test]
fn child_for_an_outer_address_closes_when_another_connection_gets_that_network() {
    let (mut lab, _) = log_in(without_pool(), without_address(), false);
    let deletion =
        |lab: &Lab| ipsec::admission::deletion(&lab.gateway, &lab.only(), ipsec::types::Millis(lab.now));
    assert!(lab.only().selects_outer_address() && deletion(&lab).is_none());
    let mut site = without_pool().connections.remove(0);
    site.name = "site".into();
    site.children[0].remote_ts = vec![Selector::network(net("198.51.100.0/24"))];
    lab.gateway.connections.push(site);
    assert!(deletion(&lab).is_some());
}

#[test]
fn outer_address_in_a_local_ts_is_a_selector_only_if_it_is_listed() {
    for (local_ts, is_listed, expected) in [
        ("198.51.100.0/24", false, false),
        ("198.51.100.0/24", true, true),
        ("0.0.0.0/0", false, true),
        ("128.0.0.0/1", false, true),
    ] {
        let mut gateway = without_pool();
        gateway.connections[0].children[0].local_ts.push(Selector::network(net(local_ts)));
        if is_listed {
            gateway.connections[0].remote_address = ip(CLIENT).into();
        }
        let (lab, _) = log_in(gateway, without_address(), false);
        assert_eq!(lab.only().selects_outer_address(), expected, "{local_ts}, listed: {is_listed}");
    }
}

#[test]
fn dialled_name_that_resolves_into_a_local_ts_gets_no_child_for_its_address() {
    for position in ["only", "first", "last", "beside a trap", "beside a network"] {
        let mut sites = Sites::initiating(|lyon, paris| {
            let name = PeerName::new("paris.example.org");
            name.finish_lookup(u64::MAX, paris.addresses.clone());
            lyon.connections[0].remote_address.0 = vec![PeerAddress::Name(name)];
            let host = add_child(lyon, "198.51.100.0/24", "10.30.0.0/16");
            host.remote_ts.clear();
            host.dynamic.remote = vec![Selector::network(net("0.0.0.0/0"))];
            add_child(paris, "198.51.100.40/32", "0.0.0.0/0");
            lyon.connections[0].children[0].local_ts.push(Selector::network(net("198.51.100.0/24")));
            match position {
                "only" => drop(lyon.connections[0].children.remove(0)),
                "first" => lyon.connections[0].children.reverse(),
                "beside a trap" => lyon.connections[0].children[0].start = Some(Start::Trap),
                "beside a network" => {
                    let host = lyon.connections[0].children.remove(1);
                    lyon.connections[0].children[0].dynamic = host.dynamic;
                }
                _ => {}
            }
        });
        sites.pass_in_steps(3_000);
        assert!(sites.lyon.records.values().all(|it| !it.selects_outer_address()));
        let children: usize = sites.lyon.records.values().map(|it| it.children.len()).sum();
        assert_eq!(children, usize::from(position != "only"), "{position}");
        let is_reported = sites.failures().iter().any(|(reason, _)| reason.contains("lies in a local_ts"));
        assert_eq!(is_reported, position != "beside a network", "{position}");
    }
}

#[test]
fn remote_address_holds_for_both_initial_exchanges() {
    for (init_from, auth_from, is_admitted) in
        [("203.0.113.9", CLIENT, false), (CLIENT, "203.0.113.9", false), (CLIENT, "198.51.100.8", true)]
    {
        let mut gateway = policy();
        // Another connection lets IKE_SA_INIT in from anywhere.
        let mut open = gateway.connections[0].clone();
        open.name = "open".into();
        open.remote_auth = ipsec::policy::Auth::Eap;
        restrict(&mut gateway);
        gateway.connections.push(open);
        let mut lab = Lab::with(gateway);
        let (mut client, init) = lab.client(client_config("anna"));
        lab.outside = Some(ip(init_from));
        let auth = lab.step(&mut client, &init);
        lab.outside = Some(ip(auth_from));
        assert_eq!(lab.deliver_all(&auth).len(), 1);
        assert_eq!(!lab.records.is_empty(), is_admitted, "from {init_from} and then {auth_from}");
    }
}
