//! Our requests to a peer that requires another key exchange group (RFC 7296, 1.3), and the reporting of failed rekeys.

use crypto::cipher::Cipher;
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::client::{self, Client};
use ipsec::datagram::Datagram;
use ipsec::ike::{Event, ExchangeResult, RekeyFailure, SaCommand};
use ipsec::limits::{KE_RETRIES_MAX, TEMPORARY_FAILURE_WAIT_MS};
use ipsec::policy::{Child, EspProposal, Gateway, IkeProposal, Selector, Start, suites};
use ipsec::wire::{ExchangeType, GroupId, Header, Notify, NotifyType, Payloads, TransformType};

use crate::common::crafted;
use crate::common::lab::{Lab, aead, client_config, net, policy};
use crate::start::Sites;

fn gcm(group: Option<Group>) -> EspProposal {
    EspProposal::new(aead(Cipher::AesGcm256), group, Some(false))
}

/// Connects a client whose IKE SA uses Curve25519 and whose Child SAs require `group`, to a gateway with the default
/// ESP suites.
fn connected(group: Group) -> (Lab, Client) {
    let mut gateway = policy();
    gateway.connections[0].children[0].esp = suites::modern_esp();
    let mut lab = Lab::with(gateway);
    let mut config = client_config("anna");
    (config.esp, config.dialect.requires_pfs) = (vec![gcm(Some(group))], true);
    let client = lab.connect(config);
    (lab, client)
}

fn child_rekey(lab: &Lab) -> SaCommand {
    SaCommand::RekeyChild(lab.only().spi, lab.only().children[0].spi_in)
}

fn ike_rekey(lab: &Lab) -> SaCommand {
    SaCommand::RekeyIke(lab.only().spi)
}

fn run(lab: &mut Lab, client: &mut Client, command: fn(&Lab) -> SaCommand) {
    let request = lab.command(command(lab));
    lab.continue_with(client, &request);
}

/// Answers our request with an error in the client's name. Returns what we send next without waiting.
fn refuse(lab: &mut Lab, client: &Client, request: &[Datagram], error: Notify) -> Vec<Datagram> {
    let id = Header::peek(&request[0].octets).unwrap().message_id;
    let error = Payloads::default().with(error);
    let answer = crafted::seal(lab, client, ExchangeType::CREATE_CHILD_SA, (true, id), error);
    assert!(lab.deliver(&answer).is_empty());
    lab.sleep(0)
}

fn invalid_ke(group: Group) -> Notify {
    Notify::invalid_ke(GroupId::of(group))
}

fn refusals(lab: &Lab) -> usize {
    let refused =
        |event: &&Event| matches!(event, Event::Exchange { result: ExchangeResult::PeerRefused, .. });
    lab.events.iter().filter(refused).count()
}

/// Returns each reported failure, and whether it concerns a Child SA.
fn failures(lab: &Lab) -> Vec<(bool, RekeyFailure)> {
    let failure = |event: &Event| match event {
        Event::RekeyFailed { child, failure, .. } => Some((child.is_some(), *failure)),
        _ => None,
    };
    lab.events.iter().filter_map(failure).collect()
}

//= test IK-70
#[test]
fn child_rekey_reaches_every_accepted_group() {
    for group in Group::ALL.into_iter().filter(|group| ![Group::Modp1024, Group::Ecp521].contains(group)) {
        let (mut lab, mut client) = connected(group);
        let expected = if group == Group::Curve25519 { 1 } else { 2 };
        for round in 0..3 {
            let old = lab.only().children[0].spi_in;
            run(&mut lab, &mut client, child_rekey);
            lab.assert_in_sync(&client);
            let child = lab.only().children[0].clone();
            assert!(child.spi_in != old && child.suite.group == Some(group), "{group:?}, round {round}");
            assert_eq!(refusals(&lab), expected, "{group:?}: only the first rekey is refused");
            if round == 1 {
                lab.take_over();
            }
        }
        assert_eq!(failures(&lab), []);
    }
}

#[test]
fn new_owner_continues_at_each_step_of_the_group_negotiation() {
    for step in 1..3 {
        let (mut lab, mut client) = connected(Group::Ecp256);
        let mut request = lab.command(child_rekey(&lab));
        for _ in 0..step {
            let answer = lab.client_handle(&mut client, &request);
            assert!(lab.deliver(&answer[0]).is_empty());
            request = lab.sleep(0);
        }
        lab.take_over();
        lab.continue_with(&mut client, &request);
        assert_eq!(lab.only().children[0].suite.group, Some(Group::Ecp256), "step {step}");
        lab.assert_in_sync(&client);
    }
}

#[test]
fn offer_with_all_groups_needs_no_fragments_and_has_no_legacy_group() {
    let (mut lab, client) = connected(Group::Ecp256);
    let first = lab.command(child_rekey(&lab));
    let second = refuse(&mut lab, &client, &first, Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN));
    assert!(second.len() == 1 && second[0].octets.len() < 1_200, "{} octets", second[0].octets.len());
    let request = crafted::open(&client, &second[0]);
    let proposals = &request.sa().unwrap().proposals;
    let offers = |group| {
        proposals.iter().flat_map(|it| it.of(TransformType::KE)).any(|it| it.as_group() == Some(group))
    };
    assert!(
        Group::ALL
            .into_iter()
            .all(|group| offers(group) != [Group::Modp1024, Group::Ecp521].contains(&group))
    );
    assert_eq!(
        proposals[0].single(TransformType::KE).unwrap().as_group(),
        request.ke().unwrap().group.group()
    );
}

#[test]
fn group_outside_the_offer_is_reported_and_not_followed() {
    let legacy = IkeProposal::new(aead(Cipher::AesGcm256), Prf::HmacSha256, Group::Modp1024);
    for (command, of_child, group) in [
        (child_rekey as fn(&Lab) -> SaCommand, true, Group::Modp1024),
        (ike_rekey, false, Group::Modp1024),
        (ike_rekey, false, Group::Ecp384),
    ] {
        let (mut lab, client) = connected(Group::Ecp256);
        lab.gateway.connections[0].ike.push(legacy);
        let request = lab.command(command(&lab));
        assert!(refuse(&mut lab, &client, &request, invalid_ke(group)).is_empty(), "{group:?}");
        assert_eq!(failures(&lab), [(of_child, RekeyFailure::RefusedByPeer(NotifyType::INVALID_KE_PAYLOAD))]);
        assert_eq!(lab.sleep(TEMPORARY_FAILURE_WAIT_MS).len(), 1, "the rekey is tried again later");
    }
}

#[test]
fn peer_that_alternates_groups_causes_a_bounded_number_of_requests() {
    for command in [child_rekey, ike_rekey] {
        let (mut lab, client) = connected(Group::Ecp256);
        let mut request = lab.command(command(&lab));
        for group in
            [Group::Ecp256, Group::Curve25519].into_iter().cycle().take(usize::from(KE_RETRIES_MAX) + 1)
        {
            request = refuse(&mut lab, &client, &request, invalid_ke(group));
        }
        assert!(request.is_empty());
        assert_eq!(failures(&lab).len(), 1);
    }
}

#[test]
fn ike_rekey_follows_invalid_ke_payload() {
    let (mut lab, client) = connected(Group::Ecp256);
    let first = lab.command(ike_rekey(&lab));
    let second = refuse(&mut lab, &client, &first, invalid_ke(Group::Ecp256));
    assert_eq!(crafted::open(&client, &second[0]).ke().unwrap().group.group(), Some(Group::Ecp256));
    assert_eq!(failures(&lab), []);
}

#[test]
fn ike_rekey_leaves_a_group_that_the_configuration_has_dropped() {
    let (mut lab, mut client) = connected(Group::Ecp256);
    lab.gateway.connections[0].ike.retain(|suite| suite.group == Group::Ecp256);
    run(&mut lab, &mut client, ike_rekey);
    assert_eq!((lab.only().suite.group, refusals(&lab)), (Group::Ecp256, 0));
    lab.assert_in_sync(&client);
}

#[test]
fn failed_rekeys_are_reported_in_both_roles() {
    let (mut lab, mut client) = connected(Group::Modp1024);
    let no_proposal = NotifyType::NO_PROPOSAL_CHOSEN;
    run(&mut lab, &mut client, child_rekey);
    assert_eq!(failures(&lab), [(true, RekeyFailure::RefusedByPeer(no_proposal))]);

    lab.events.clear();
    lab.gateway.connections[0].children[0].esp = suites::legacy_esp();
    lab.gateway.connections[0].ike.clear();
    assert!(lab.command(child_rekey(&lab)).is_empty() && lab.command(ike_rekey(&lab)).is_empty());
    assert_eq!(failures(&lab), [(true, RekeyFailure::NoProposal), (false, RekeyFailure::NoProposal)]);

    lab.events.clear();
    let theirs = client.children()[0].spi_in;
    for command in [client::ClientCommand::RekeyChild(theirs), client::ClientCommand::RekeyIke] {
        lab.run(&mut client, command);
    }
    let refused = RekeyFailure::RefusedByUs(no_proposal);
    assert_eq!(failures(&lab), [(true, refused), (false, refused)]);
}

/// The peer requires ECP-256 for a second Child SA. That must not change how we rekey the first, which has no PFS.
//= test IK-70
#[test]
fn additional_child_follows_invalid_ke_without_affecting_others() {
    let add = |gateway: &mut Gateway, local: &str, remote: &str, esp: Vec<EspProposal>| {
        let children = &mut gateway.connections[0].children;
        let (local_ts, remote_ts) =
            (vec![Selector::network(net(local))], vec![Selector::network(net(remote))]);
        children.push(Child { name: "voice".into(), local_ts, remote_ts, esp, ..children[0].clone() });
    };
    let mut sites = Sites::with(Start::Always, Start::None, |lyon, paris| {
        let first = EspProposal::new(aead(Cipher::ChaCha20Poly1305), Some(Group::Curve25519), Some(false));
        add(lyon, "10.11.0.0/24", "10.21.0.0/16", vec![first, gcm(None)]);
        add(paris, "10.21.0.0/16", "10.11.0.0/24", vec![gcm(Some(Group::Ecp256))]);
    });
    let groups = |sites: &Sites| -> Vec<Option<Group>> {
        sites.lyon.only().children.iter().map(|child| child.suite.group).collect()
    };
    sites.pass_in_steps(1_000);
    assert_eq!((groups(&sites), sites.failures()), (vec![None, Some(Group::Ecp256)], vec![]));

    let command = child_rekey(&sites.lyon);
    assert!(sites.lyon.engine(|endpoint, ctx| endpoint.command(command, ctx)));
    sites.pass(0);
    sites.assert_one();
    assert_eq!(groups(&sites), [Some(Group::Ecp256), None]);
}
