//! Nodes with their own addresses: address lists, moves after a takeover or a drain, and their fallbacks.

use std::net::IpAddr;

use ipsec::client::{self, Client, ClientCommand, EndReason};
use ipsec::datagram::Datagram;
use ipsec::ike::NodeState::{CutOff, Down, Draining, Serving};
use ipsec::ike::{ExchangeResult, NodeAddress, NodeState, SaCommand};
use ipsec::limits::relocation::{GONE_GRACE_MS, HALF_OPEN_BEFORE_REDIRECT, MOVE_BURST, MOVE_SPACING_MS};
use ipsec::policy::{Dialect, Gateway, Start};
use ipsec::record::{CloseReason, Phase};
use ipsec::types::Millis;
use ipsec::wire::{ExchangeType, Header, Notify, NotifyType, Payloads};

use crate::common::crafted;
use crate::common::lab::{Lab, client_config, net, policy};
use crate::start::Sites;

/// Node 1 has the address that clients dial.
pub fn node(number: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, number])
}

fn set_nodes(lab: &mut Lab, states: &[NodeState]) {
    lab.cluster.nodes =
        (1..).zip(states).map(|(number, &state)| NodeAddress { ip: node(number), state }).collect();
    lab.engine(|endpoint, ctx| endpoint.addresses_changed(ctx));
}

fn hand_over(lab: &mut Lab, to: u8, states: [NodeState; 3]) {
    set_nodes(lab, &states);
    lab.gateway.addresses = vec![node(to)];
    lab.take_over();
}

fn cluster() -> Lab {
    let mut lab = Lab::with(Gateway { dialect: Dialect::V3, ..policy() });
    hand_over(&mut lab, 1, [Serving; 3]);
    lab
}

pub fn redirectable(name: &str) -> client::Config {
    client::Config { follows_redirects: true, ..client_config(name) }
}

fn connect_mobile(lab: &mut Lab, config: client::Config) -> Client {
    let (mut client, first) = lab.client(config);
    client.announce_mobike();
    lab.settle(&mut client, first);
    assert!(client.is_up());
    client
}

fn mobile() -> (Lab, Client) {
    let mut lab = cluster();
    let client = connect_mobile(&mut lab, redirectable("anna"));
    (lab, client)
}

/// Returns the numbers of the nodes that a message lists.
fn listed(client: &Client, message: &Datagram) -> Vec<u8> {
    let payloads = crafted::open(client, message);
    let additional = payloads.notifies().filter(|it| it.kind == NotifyType::ADDITIONAL_IP4_ADDRESS);
    additional.map(|it| it.data[3]).collect()
}

/// Advances the time behind a NAT that passes only the packets of the node that the client uses.
fn pass_filtered(lab: &mut Lab, client: &mut Client, millis: u64) {
    let mut sent = Vec::new();
    for _ in 0..millis / 100 {
        sent.extend(lab.sleep(100));
        sent.retain(|datagram| datagram.peer.ip() == client.path().1.ip());
        let responses = lab.client_handle(client, &sent);
        sent = lab.deliver_all(&responses);
    }
}

fn assert_at(lab: &Lab, client: &Client, number: u8) {
    lab.assert_in_sync(client);
    let record = lab.only();
    assert_eq!(
        [record.path.local, record.ike_path().local, client.path().1].map(|it| it.ip()),
        [node(number); 3]
    );
    assert_eq!(record.outstanding, None);
}

//= test CL-60
#[test]
fn list_follows_membership_and_ignores_failures_of_other_nodes() {
    let (mut lab, mut client) = mobile();
    assert_eq!(listed(&client, lab.sent.last().unwrap()), [2, 3]);
    set_nodes(&mut lab, &[Serving, Down, Serving]);
    assert!(lab.sleep(1_000).is_empty());
    set_nodes(&mut lab, &[Serving; 4]);
    lab.pass(&mut client, 0);
    assert_eq!(listed(&client, lab.sent.last().unwrap()), [2, 3, 4]);
    lab.take_over();
    assert!(lab.sleep(2_000).is_empty());
}

#[test]
fn traffic_moves_when_the_peer_responds() {
    for old in [Down, Draining, Serving] {
        let (mut lab, mut client) = mobile();
        let before = lab.only();
        hand_over(&mut lab, 2, [old, Serving, Serving]);
        let update = lab.sleep(0);
        assert_eq!((update[0].peer.ip(), listed(&client, &update[0])), (node(2), vec![3]));
        assert_eq!(lab.only().path, before.path);
        lab.continue_with(&mut client, &update);
        assert_at(&lab, &client, 2);
        assert_eq!(lab.only().children, before.children);
    }
}

/// Android ignores the update, and notices the failure only 120 s after the last message that it has received.
#[test]
fn peer_that_may_ignore_updates_is_left_to_its_liveness_check() {
    for (config, state, expected) in [
        (client_config("anna"), Down, 0),
        (client_config("anna"), CutOff, 0),
        (redirectable("anna"), Down, 6),
    ] {
        let mut lab = cluster();
        connect_mobile(&mut lab, config);
        hand_over(&mut lab, 2, [state, Serving, Serving]);
        assert_eq!((lab.sleep(0).len(), lab.sleep(1_000).len()), (1, 1));
        let copies = lab.sleep_seconds(135);
        let from_new_address = copies.iter().filter(|it| it.peer.ip() == node(2)).count();
        assert_eq!((from_new_address, copies.len() > from_new_address), (expected, state == CutOff));
        assert!(!lab.sleep_seconds(200).is_empty(), "a peer that was out of reach gets another copy");
    }
}

//= test CL-60
#[test]
fn outstanding_request_is_completed_first() {
    let (mut lab, mut client) = mobile();
    let lost = lab.command(lab.child_rekey());
    hand_over(&mut lab, 2, [Down, Serving, Serving]);
    let repeated = lab.sleep(0);
    assert_eq!((repeated.len(), repeated[0].peer.ip(), &repeated[0].octets), (1, node(2), &lost[0].octets));
    lab.continue_with(&mut client, &repeated);
    assert_at(&lab, &client, 2);
}

#[test]
fn response_to_an_inherited_update_does_not_count_as_a_move() {
    for (next, states) in [(3, [Down, Down, Serving]), (1, [Serving, Down, Serving])] {
        let (mut lab, mut client) = mobile();
        hand_over(&mut lab, 2, [Down, Serving, Serving]);
        let update = lab.sleep(0);
        lab.client_handle(&mut client, &update);
        hand_over(&mut lab, next, states);
        lab.pass(&mut client, 0);
        lab.pass(&mut client, MOVE_SPACING_MS);
        assert_at(&lab, &client, next);
    }
}

#[test]
fn rejected_update_is_decided_again() {
    let (mut lab, mut client) = mobile();
    hand_over(&mut lab, 2, [Down, Serving, Serving]);
    lab.hold = true;
    assert!(lab.sleep(0).is_empty());
    lab.hold = false;
    let spi = lab.held.remove(0).change.spi;
    lab.engine(|endpoint, ctx| endpoint.refused(spi, ctx));
    lab.pass(&mut client, 0);
    assert_at(&lab, &client, 2);
}

#[test]
fn move_survives_the_peers_simultaneous_rekey() {
    let (mut lab, mut client) = mobile();
    hand_over(&mut lab, 2, [Draining, Serving, Serving]);
    let update = lab.sleep(0);
    lab.client_handle(&mut client, &update);
    lab.run(&mut client, ClientCommand::RekeyIke);
    assert_at(&lab, &client, 2);
}

#[test]
fn updates_are_paced_with_active_tunnels_first() {
    let mut lab = cluster();
    lab.gateway.pools[0].addresses = vec![net("10.99.0.0/16")];
    for number in 0..MOVE_BURST + 3 {
        connect_mobile(&mut lab, client_config(&format!("user{number}")));
    }
    let active = lab.records.values().next_back().unwrap().clone();
    lab.last_inbound.insert(active.children[0].spi_in, Millis(lab.now));
    hand_over(&mut lab, 2, [Down, Serving, Serving]);
    let burst = lab.sleep(0);
    assert_eq!((burst.len() as u64, Header::peek(&burst[0].octets).unwrap().spi_r), (MOVE_BURST, active.spi));
    assert_eq!(lab.sleep(MOVE_SPACING_MS).len(), 1);
}

#[test]
fn filtered_peer_is_relayed_until_a_drain_redirects_it() {
    let (mut lab, mut client) = mobile();
    hand_over(&mut lab, 2, [Serving; 3]);
    pass_filtered(&mut lab, &mut client, 5_000);
    assert_at(&lab, &client, 1);
    set_nodes(&mut lab, &[Draining, Serving, Serving]);
    pass_filtered(&mut lab, &mut client, 1_000);
    assert_at(&lab, &client, 2);
}

#[test]
fn delete_gets_past_a_filtered_update() {
    let (mut lab, mut client) = mobile();
    hand_over(&mut lab, 2, [Draining, Serving, Serving]);
    pass_filtered(&mut lab, &mut client, 100);
    lab.submit(SaCommand::Terminate(lab.only().spi));
    pass_filtered(&mut lab, &mut client, 300);
    assert_eq!((client.ended(), lab.records.len()), (Some(EndReason::GatewayDeleted), 0));
}

#[test]
fn peer_that_finds_another_node_is_served_there() {
    for found in [2, 3] {
        let (mut lab, mut client) = mobile();
        hand_over(&mut lab, 2, [Down, Serving, Serving]);
        lab.sleep(0);
        let payloads = Payloads::default().with(Notify::bare(NotifyType::UPDATE_SA_ADDRESSES));
        let request = (false, lab.only().expected);
        let mut update = crafted::seal(&mut lab, &client, ExchangeType::INFORMATIONAL, request, payloads);
        update.peer.set_ip(node(found));
        assert_eq!(lab.deliver(&update)[0].peer, update.peer);
        for _ in 0..2 {
            let mut requests = lab.sleep(0);
            requests.retain(|request| request.peer == update.peer);
            let responses = lab.client_handle(&mut client, &requests);
            lab.deliver_all(&responses);
        }
        assert_eq!(lab.only().path.local, update.peer);
    }
}

#[test]
fn draining_or_overloaded_node_redirects_new_peers() {
    let mut lab = cluster();
    hand_over(&mut lab, 2, [Draining, Serving, Down]);
    assert_eq!(lab.connect(redirectable("anna")).path().1.ip(), node(2));
    assert_eq!(lab.connect(client_config("ben")).path().1.ip(), node(1));

    hand_over(&mut lab, 1, [Serving, Down, Serving]);
    while lab.half_open() < HALF_OPEN_BEFORE_REDIRECT {
        let (mut client, next) = lab.complete_init(client_config("slow"));
        if Header::peek(&next[0].octets).unwrap().exchange == ExchangeType::IKE_SA_INIT {
            lab.step(&mut client, &next);
        }
    }
    assert_eq!(lab.connect(redirectable("cora")).path().1.ip(), node(3));
    assert_eq!(lab.exchanges(ExchangeResult::Redirected), 2);
}

#[test]
fn one_to_one_nat_forces_encapsulation_in_both_roles() {
    for is_initiator in [true, false] {
        let mut sites = Sites::initiating(|_, _| {});
        (sites.lyon.cluster.behind_nat, sites.paris.cluster.behind_nat) = (is_initiator, !is_initiator);
        let sites = sites.connect();
        assert!(sites.lyon.only().path.encapsulates() && sites.paris.only().path.encapsulates());
    }
}

#[test]
fn new_owner_initiates_to_a_site_at_once() {
    for (lyon, paris, later) in [
        (Start::Always, Start::None, Down),
        (Start::Always, Start::None, Serving),
        (Start::None, Start::Always, Down),
        (Start::None, Start::Always, CutOff),
    ] {
        let mut sites = Sites::with(lyon, paris, |_, paris| {
            paris.connections[0].remote_address.0.push(ipsec::policy::PeerAddress::Host(node(2)));
        })
        .connect();
        sites.pass_in_steps(11_000);
        hand_over(&mut sites.lyon, 2, [if later == CutOff { CutOff } else { Down }, Serving, Serving]);
        sites.pass(0);
        assert!(
            sites.lyon.records.values().any(|it| it.path.local.ip() == node(2) && !it.children.is_empty())
        );
        set_nodes(&mut sites.lyon, &[later, Serving, Serving]);
        sites.pass_in_steps(10_000);
        sites.assert_one();
    }
}

#[test]
fn tunnel_at_a_service_address_that_is_gone_moves_or_closes() {
    for (has_mobike, is_before_version_3, moves) in
        [(true, false, true), (false, false, false), (true, true, false)]
    {
        let mut lab = Lab::with(Gateway { addresses: vec![node(1)], ..policy() });
        lab.cluster.is_before_version_3 = is_before_version_3;
        let config = redirectable("anna");
        let mut client = if has_mobike { connect_mobile(&mut lab, config) } else { lab.connect(config) };
        lab.gateway.addresses = vec![node(2), node(3)];
        lab.take_over();
        assert!(lab.sleep(GONE_GRACE_MS - 1).is_empty(), "a misconfigured node loses its segments meanwhile");
        lab.cluster.is_unfit = true;
        assert!(lab.sleep(1).is_empty(), "or keeps the tunnels for the node that has their address");
        lab.cluster.is_unfit = false;
        for _ in 0..GONE_GRACE_MS / 100 + 30 {
            let mut sent = lab.sleep(100);
            sent.retain(|datagram| datagram.peer.ip() != node(1));
            if moves && !sent.is_empty() {
                assert_eq!(listed(&client, &sent[0]), [3]);
            }
            lab.continue_with(&mut client, &sent);
        }
        if moves {
            assert_at(&lab, &client, 2);
        } else {
            assert!(lab.records.is_empty() && !client.is_up(), "MOBIKE: {has_mobike}");
        }
    }
}

#[test]
fn tunnel_without_mobike_closes_when_its_node_returns_with_another_address() {
    let mut lab = cluster();
    lab.connect(client_config("anna"));
    hand_over(&mut lab, 2, [Down, Serving, Serving]);
    lab.sleep(GONE_GRACE_MS);
    assert_eq!(lab.only().phase, Phase::Established, "the node may return with the same address");
    lab.cluster.nodes[0] = NodeAddress { ip: node(4), state: Serving };
    lab.engine(|endpoint, ctx| endpoint.addresses_changed(ctx));
    lab.sleep(0);
    assert!(lab.records.values().all(|it| it.phase == Phase::Closing { why: CloseReason::Unconfigured }));
}

#[test]
fn partner_that_knows_one_node_is_called_from_each_in_turn() {
    let mut sites = Sites::initiating(|_, paris| paris.connections[0].remote_address = node(3).into());
    set_nodes(&mut sites.lyon, &[Serving; 3]);
    sites.pass_in_steps(60_000);
    sites.assert_one();
    assert_eq!(sites.lyon.only().path.local.ip(), node(3));

    let failures = sites.failures().len();
    // The second Delete comes so early that it causes a backoff.
    for _ in 0..2 {
        sites.paris.submit(SaCommand::Terminate(sites.paris.only().spi));
        sites.pass_in_steps(3_000);
        sites.assert_one();
        assert_eq!(sites.failures().len(), failures, "the address that has worked goes first");
    }
}
