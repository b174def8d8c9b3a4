//! Redirects to another gateway (RFC 5685), in both roles. One `Lab` serves the old address and the new one.

use ipsec::client::EndReason;
use ipsec::ike::{DropReason, ExchangeResult};
use ipsec::limits::relocation::{REDIRECT_PERIOD_MS, REDIRECTS_MAX};
use ipsec::policy::{Dialect, Gateway, GatewayId};
use ipsec::record::CloseReason;
use ipsec::wire::{Message, Notify, NotifyType};

use crate::common::lab::{Lab, client_config, policy};
use crate::relocation::{node, redirectable};
use crate::start::Sites;

const TARGET: &str = "192.0.2.9";

fn redirect(lab: &mut Lab, to: Option<&str>) {
    lab.cluster.redirect = to.and_then(GatewayId::parse);
    lab.engine(|endpoint, ctx| endpoint.redirects_changed(ctx));
}

fn sites() -> Sites {
    Sites::initiating(|lyon, paris| (lyon.dialect, paris.dialect) = (Dialect::V3, Dialect::V3))
}

//= test EX-20
#[test]
fn only_peers_with_support_are_redirected() {
    let mut lab = Lab::with(Gateway { dialect: Dialect::V3, ..policy() });
    let mut anna = lab.connect(redirectable("anna"));
    lab.connect(client_config("ben"));
    lab.run_ours(
        &mut anna,
        ipsec::ike::SaCommand::RekeyIke(
            lab.records.values().find(|it| it.peer_supports.redirect).unwrap().spi,
        ),
    );
    redirect(&mut lab, Some(TARGET));
    lab.take_over();
    lab.pass(&mut anna, 0);
    assert_eq!((anna.path().1.ip(), anna.ended()), (node(9), Some(EndReason::TooManyRounds)));
    lab.connect(client_config("cora"));
    assert!(lab.sleep(1_000).is_empty());
    assert_eq!((lab.records.len(), lab.half_open()), (2, 0));
}

#[test]
fn new_peer_gets_one_redirect_after_its_ike_auth_response() {
    let mut lab = Lab::with(Gateway { dialect: Dialect::V3, ..policy() });
    let (mut client, auth) = lab.complete_init(redirectable("anna"));
    redirect(&mut lab, Some(TARGET));
    lab.hold = true;
    lab.deliver_all(&auth);
    lab.hold = false;
    let change = lab.held.remove(0).change;
    lab.apply(&change).unwrap();
    assert!(lab.sleep(0).is_empty());
    lab.engine(|endpoint, ctx| endpoint.committed(change.spi, ctx));
    lab.step(&mut client, &auth);
    let request = lab.sleep(0);
    let response = lab.client_handle(&mut client, &request).remove(0);
    lab.deliver(&response);
    redirect(&mut lab, Some(TARGET));
    assert!(lab.sleep(2_000).is_empty());
}

#[test]
fn earlier_cluster_version_neither_announces_nor_records_support() {
    for versions in [(Dialect::V2, Dialect::V3), (Dialect::V3, Dialect::V2)] {
        let sites = Sites::initiating(|lyon, paris| (lyon.dialect, paris.dialect) = versions).connect();
        assert!(!sites.paris.only().peer_supports.redirect);
    }
}

//= test EX-20
#[test]
fn initiator_checks_the_nonce_and_names_the_old_gateway() {
    let mut sites = sites();
    redirect(&mut sites.paris, Some(TARGET));
    let request = sites.lyon.sleep(0).remove(0);
    let response = sites.paris.deliver(&request.reversed()).remove(0).reversed();
    let mut wrong = response.clone();
    *wrong.octets.last_mut().unwrap() ^= 1;
    sites.lyon.deliver(&wrong);
    assert_eq!(sites.lyon.drops, [DropReason::Malformed]);
    redirect(&mut sites.paris, None);
    sites.lyon.deliver(&response);
    sites.pass_in_steps(2_000);
    sites.assert_one();
    assert_eq!(sites.lyon.only().path.peer.ip(), node(9));
    let second = Message::parse(&sites.lyon.sent[1].octets).unwrap().payloads;
    let from = Notify::new(NotifyType::REDIRECTED_FROM, [1, 4, 198, 51, 100, 40]);
    assert_eq!(second.notify(from.kind), Some(&from));
}

#[test]
fn established_initiator_follows_to_a_name() {
    let mut sites = sites().connect();
    redirect(&mut sites.paris, Some("other.example"));
    sites.pass(0);
    redirect(&mut sites.paris, None);
    let name = sites.lyon.lookups.pop().unwrap();
    assert_eq!((name.as_str(), sites.lyon.downs()), ("other.example", vec![CloseReason::Redirected]));
    name.finish_lookup(name.begin_lookup(), vec![node(9)]);
    sites.pass(500);
    sites.assert_one();
    assert_eq!(sites.lyon.only().path.peer.ip(), node(9));
}

//= test EX-20
#[test]
fn initiator_limits_redirect_loops() {
    let mut sites = sites();
    redirect(&mut sites.paris, Some(TARGET));
    sites.pass_in_steps(10_000);
    assert_eq!(sites.lyon.exchanges(ExchangeResult::Redirected), REDIRECTS_MAX);
    assert_eq!(sites.failures()[0].0, "too many redirects");
    sites.pass(REDIRECT_PERIOD_MS);
    assert_eq!(sites.lyon.exchanges(ExchangeResult::Redirected), 2 * REDIRECTS_MAX);
}
