//! SHA-1 and MODP-1024 are used only if they are configured and the peer offers nothing better.

use crypto::kex::Group;
use ipsec::client::{Config, EndReason};
use ipsec::policy::suites::{legacy_esp, legacy_ike, modern_esp, modern_ike};
use ipsec::policy::{Gateway, IkeProposal};
use ipsec::wire::NotifyType;

use crate::common::lab::{Lab, client_config, policy};

fn old_client() -> Config {
    Config { ike: legacy_ike(), esp: legacy_esp(), ..client_config("anna") }
}

/// Returns a policy that lists the legacy suites first, by mistake.
fn permissive() -> Gateway {
    let mut gateway = policy();
    let connection = &mut gateway.connections[0];
    connection.ike = [legacy_ike(), modern_ike()].concat();
    connection.children[0].esp = [legacy_esp(), modern_esp()].concat();
    gateway
}

//= test IN-2
//= test IK-30
#[test]
fn legacy_suites_are_refused_unless_configured() {
    let mut gateway = policy();
    gateway.connections[0].ike = modern_ike();
    gateway.connections[0].children[0].esp = modern_esp();
    let mut lab = Lab::with(gateway);
    let client = lab.attempt(old_client());
    assert_eq!(client.ended(), Some(EndReason::Refused(NotifyType::NO_PROPOSAL_CHOSEN)));

    let config = Config { esp: legacy_esp(), ike: modern_ike()[..1].to_vec(), ..client_config("anna") };
    let client = lab.connect(config);
    assert!(client.children().is_empty() && lab.only().children.is_empty());
}

//= test IN-2
#[test]
fn legacy_client_connects_and_rekeys_if_configured() {
    let mut lab = Lab::with(permissive());
    let mut client = lab.connect(old_client());
    for _ in 0..2 {
        for command in [lab.child_rekey(), lab.ike_rekey()] {
            lab.run_ours(&mut client, command);
            lab.assert_in_sync(&client);
        }
    }
    assert!(lab.only().children[0].suite.protection.to_string().ends_with("sha1"));
}

/// The client prefers the weak suites and sends the weak group first. The gateway requests another group.
//= test IN-2
#[test]
fn modern_suites_are_preferred_to_legacy() {
    let mut lab = Lab::with(permissive());
    let better: Vec<IkeProposal> =
        modern_ike().into_iter().filter(|suite| suite.group == Group::Modp2048).take(2).collect();
    let config = Config {
        ike: legacy_ike().into_iter().rev().chain(better.clone()).collect(),
        esp: [legacy_esp(), modern_esp()].concat(),
        ..client_config("anna")
    };
    assert_eq!(config.ike[0].group, Group::Modp1024);
    let mut client = lab.connect(config);
    for _ in 0..2 {
        let record = lab.only();
        assert_eq!((record.suite.group, record.suite.prf), (better[0].group, better[0].prf));
        assert_eq!(record.children[0].suite.protection, modern_esp()[0].protection);
        for command in [lab.child_rekey(), lab.ike_rekey()] {
            lab.run_ours(&mut client, command);
        }
    }
}
