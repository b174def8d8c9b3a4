//! Configuration changes with established tunnels: which SAs are deleted, and at what rate.

use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use ipsec::admission::{self, Deletion, Denial};
use ipsec::client::{self, Client, ClientCommand, EndReason};
use ipsec::limits::{DELETE_INTERVAL_MS, SELECTORS_PER_SIDE};
use ipsec::policy::{Auth, Child, Gateway, IdPattern, Selector};
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::Millis;

use crate::ca::Key;
use crate::certificates::Corp;
use crate::children::add_child;
use crate::common::lab::{Lab, client_config, net, policy, secret, selectors};
use crate::eap;
use crate::start::Sites;

const NOW: Millis = Millis(1_700_000_001_000);
const PSK: &str = "a long shared secret";

type Edit = fn(&mut Gateway);

fn child(gateway: &mut Gateway) -> &mut Child {
    &mut gateway.connections[0].children[0]
}

/// Connects Anna, who has her own key besides a wildcard key and uses one of two optional PPKs.
fn connected() -> (Lab, Client) {
    let secrets = vec![secret("*", "another key"), secret("anna@example.org", PSK)];
    let ppks = vec![secret("first", "first PPK"), secret("second", "second PPK")];
    let mut lab = Lab::with(Gateway { secrets, ppks, ..policy() });
    let ppk = Some(client::Ppk { id: "first".into(), key: Secret::from_slice(b"first PPK"), required: true });
    let client = lab.connect(client::Config { ppk, ..client_config("anna") });
    (lab, client)
}

#[test]
fn config_change_deletes_only_unadmitted_sas() {
    let cases: [(Edit, Option<Denial>, bool); 19] = [
        (|it| it.connections.clear(), Some(Denial::Connection), false),
        (
            |it| it.connections[0].remote_id = IdPattern("b*@example.org".into()).into(),
            Some(Denial::Identity),
            false,
        ),
        (|it| it.connections[0].remote_id = IdPattern("Anna@*".into()).into(), None, false),
        (|it| it.connections[0].remote_auth = Auth::Eap, Some(Denial::Method), false),
        (|it| it.secrets.clear(), Some(Denial::Secret), false),
        (|it| it.secrets.truncate(1), Some(Denial::Secret), false),
        (|it| it.secrets = vec![secret("*", PSK)], None, false),
        (|it| it.secrets[1] = secret("anna@example.org", "a new key"), None, true),
        (|it| it.secrets[0] = secret("*", "a new key"), None, false),
        (|it| it.ppks.retain(|ppk| ppk.name != "first"), Some(Denial::Secret), false),
        (|it| it.ppks.truncate(1), None, false),
        (|it| it.ppks[0] = secret("first", "a new PPK"), None, true),
        (|it| it.pools[0].addresses = vec![net("10.99.0.128/25")], Some(Denial::Lease), false),
        (|it| child(it).name = "other".into(), Some(Denial::Children), false),
        (|it| child(it).local_ts = selectors(&["10.10.0.0/25"]), Some(Denial::Children), false),
        (|it| child(it).local_ts[0].protocol = 6, Some(Denial::Children), false),
        (|it| child(it).local_ts = selectors(&["10.10.0.128/25", "10.10.0.0/25"]), None, false),
        (|it| child(it).remote_ts = selectors(&["10.20.0.0/16"]), Some(Denial::Children), false),
        (|it| it.connections[0].ike.reverse(), None, false),
    ];
    for (number, (edit, denial, replaced)) in cases.into_iter().enumerate() {
        for takeover in [false, true] {
            let (mut lab, mut client) = connected();
            lab.run(&mut client, ClientCommand::RekeyIke);
            let (old, record) = (lab.gateway.clone(), lab.only());
            edit(&mut lab.gateway);
            assert_eq!(
                admission::deletion(&lab.gateway, &record, NOW),
                denial.map(Deletion::Ike),
                "case {number}"
            );
            if denial.is_none() {
                assert_eq!(
                    admission::uses_replaced_secret(&old, &lab.gateway, &record),
                    replaced,
                    "case {number}"
                );
            }
            if takeover {
                lab.take_over();
            } else {
                lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
            }
            lab.pass(&mut client, 0);
            assert_eq!(client.ended(), denial.map(|_| EndReason::GatewayDeleted), "case {number}");
        }
    }
}

#[test]
fn records_of_an_older_release_are_checked_without_their_secrets() {
    let (lab, _client) = connected();
    let record = IkeRecord { secrets: Vec::new(), ..(*lab.only()).clone() };
    let edited = |edit: Edit| {
        let mut gateway = lab.gateway.clone();
        edit(&mut gateway);
        (
            admission::admit(&gateway, &record, NOW).err(),
            admission::uses_replaced_secret(&lab.gateway, &gateway, &record),
        )
    };
    assert_eq!(edited(|it| it.secrets.clear()), (Some(Denial::Secret), false));
    assert_eq!(edited(|it| it.secrets[1] = secret("anna@example.org", "a new key")), (None, true));
    let without_ppk: Edit = |it| (it.ppks, it.connections[0].ppk.required) = (Vec::new(), true);
    assert_eq!(edited(without_ppk), (Some(Denial::Secret), false));
}

#[test]
fn a_new_own_key_does_not_replace_a_removed_wildcard_key() {
    let mut lab = Lab::new();
    lab.connect(client_config("anna"));
    lab.gateway.secrets.push(secret("anna@example.org", "her own key"));
    assert_eq!(admission::deletion(&lab.gateway, &lab.only(), NOW), None);
    lab.gateway.secrets.remove(0);
    assert_eq!(admission::deletion(&lab.gateway, &lab.only(), NOW), Some(Deletion::Ike(Denial::Secret)));
}

#[test]
fn another_method_ends_the_tunnel_although_the_peer_has_both_secrets() {
    let corp = Corp::new(Key::P256);
    let both = Gateway { secrets: policy().secrets, ..eap::policy(&corp) };
    let with = |remote_auth| {
        let mut gateway = both.clone();
        gateway.connections[0].remote_auth = remote_auth;
        gateway
    };
    let mut by_password = Lab::with(with(Auth::Eap));
    eap::try_log_in(&mut by_password, &corp, eap::ANNA, eap::PASSWORD);
    let mut by_key = Lab::new();
    by_key.connect(client_config("anna"));
    for (lab, own, other) in [(by_password, Auth::Eap, Auth::Psk), (by_key, Auth::Psk, Auth::Eap)] {
        assert_eq!(admission::deletion(&with(own), &lab.only(), NOW), None);
        assert_eq!(admission::deletion(&with(other), &lab.only(), NOW), Some(Deletion::Ike(Denial::Method)));
    }
}

#[test]
fn a_password_removed_during_eap_admits_no_tunnel() {
    let corp = Corp::new(Key::P256);
    let (mut lab, mut client, mut request) = eap::logging_in(&corp);
    lab.steps(&mut client, &mut request, 5);
    let users = std::mem::take(&mut lab.gateway.users);
    lab.settle(&mut client, request);
    assert!(lab.records.is_empty() && !client.is_up());

    lab.gateway.users = users;
    eap::try_log_in(&mut lab, &corp, eap::ANNA, eap::PASSWORD);
    let mut new = lab.gateway.clone();
    new.users[0].password = PasswordHash::of("a new password");
    assert_eq!(admission::deletion(&new, &lab.only(), NOW), None);
    assert!(admission::uses_replaced_secret(&lab.gateway, &new, &lab.only()));
}

#[test]
fn deletes_are_paced_and_a_rekey_or_rollback_meanwhile_is_respected() {
    let mut lab = Lab::new();
    let mut clients = ["a", "b", "c"].map(|name| lab.connect(client_config(name)));
    let established = |lab: &Lab| lab.records.values().filter(|it| it.phase == Phase::Established).count();
    child(&mut lab.gateway).local_ts = selectors(&["10.10.0.0/25"]);
    lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    assert_eq!((lab.sleep(0).len(), established(&lab)), (1, 2));

    // The two queued peers rekey their Child SA and their IKE SA.
    for record in lab.records.clone().values().filter(|it| it.phase == Phase::Established) {
        let client =
            clients.iter_mut().find(|it| it.children()[0].spi_out == record.children[0].spi_in).unwrap();
        for command in [ClientCommand::RekeyChild(client.children()[0].spi_in), ClientCommand::RekeyIke] {
            lab.run(client, command);
        }
    }
    for record in lab.records.values().filter(|it| it.phase == Phase::Established) {
        let left =
            admission::restricted(&lab.gateway, &lab.gateway.connections[0], record, &record.children[0]);
        assert_eq!(left.unwrap().0, selectors(&["10.10.0.0/25"]));
    }
    lab.sleep(DELETE_INTERVAL_MS - 1);
    assert_eq!(established(&lab), 2);
    lab.sleep(1);
    assert_eq!(established(&lab), 1);
    lab.gateway = policy();
    lab.sleep(DELETE_INTERVAL_MS);
    assert_eq!(established(&lab), 1);
}

/// `Lab` compares the IVs when it is dropped.
#[test]
fn removing_a_connection_during_its_first_commit_repeats_no_iv() {
    let mut sites = Sites::initiating(|_, _| {});
    let first = sites.lyon.sleep(0);
    let answer = sites.paris.deliver(&first[0].reversed());
    sites.lyon.hold = true;
    sites.lyon.deliver(&answer[0].reversed());
    sites.lyon.hold = false;
    sites.lyon.gateway.connections.clear();
    sites.lyon.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    let decision = sites.lyon.held.remove(0);
    let request = sites.lyon.commit(decision).unwrap();
    let response = sites.paris.deliver(&request[0].reversed());
    assert_eq!(sites.lyon.deliver(&response[0].reversed()).len(), 1, "the Delete");
}

#[test]
fn removing_a_child_deletes_only_its_sa() {
    let mut sites = Sites::initiating(|lyon, paris| {
        add_child(lyon, "172.16.1.0/24", "172.16.2.0/24");
        add_child(paris, "172.16.2.0/24", "172.16.1.0/24");
    });
    sites.pass_in_steps(3_000);
    let before = sites.lyon.only();
    assert_eq!(before.children.len(), 2);
    sites.lyon.gateway.connections[0].children.truncate(1);
    sites.lyon.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    sites.pass_in_steps(1_000);
    let after = sites.lyon.only();
    assert_eq!((after.spi, &after.children[..]), (before.spi, &before.children[..1]));
    assert_eq!(sites.paris.only().children.len(), 1);
}

#[test]
fn a_full_ts_payload_is_carried_in_both_roles_and_through_a_rekey() {
    let many = |side: u8| -> Vec<Selector> {
        (0..SELECTORS_PER_SIDE).map(|n| Selector::network(net(&format!("fd00:{side}:{n:x}::/64")))).collect()
    };
    let mut sites = Sites::initiating(|lyon, paris| {
        (child(lyon).local_ts, child(lyon).remote_ts) = (many(1), many(2));
        (child(paris).local_ts, child(paris).remote_ts) = (many(2), many(1));
    });
    sites.pass(0);
    let first = sites.lyon.only();
    sites.lyon.submit(ipsec::ike::SaCommand::RekeyChild(first.spi, first.children[0].spi_in));
    sites.pass(0);
    let (lyon, paris) = (sites.lyon.only(), sites.paris.only());
    assert_ne!(lyon.children[0].spi_in, first.children[0].spi_in);
    assert_eq!((&lyon.children[0].local_ts, &lyon.children[0].remote_ts), (&many(1), &many(2)));
    assert_eq!((&paris.children[0].local_ts, &paris.children[0].remote_ts), (&many(2), &many(1)));
}
