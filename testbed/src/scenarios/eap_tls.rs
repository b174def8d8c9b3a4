//! Certificates by EAP-TLS with the real client, and no RADIUS server: who gets in, owners that die after and within the
//! handshake, and EAP as the only proof of both sides.
//!
//! strongSwan speaks TLS 1.2 here. Under TLS 1.3 its versions before 5.9.10 make another key than RFC 9190 wants, and break
//! when the server says that it is content.

use std::time::Duration;

use super::Scenario;
use super::eap_mschapv2::{kill_after, settings};
use crate::ensure;
use crate::fixtures::cluster::Bridge;
use crate::fixtures::single_node::{ALICE, Certified, Connected, Gateway};
use crate::net::charon::{Charon, Connection, Settings};
use crate::net::world::cluster::Shape;
use crate::net::world::{Bed, eventually};
use crate::support::ca::{Authority, Issued, Key};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s8-eap-tls",
        what: "a certificate by EAP-TLS, rekeys, owners killed after and within the handshake; strangers",
        run: certificates,
    },
    Scenario { name: "s8-eap-only", what: "EAP-TLS proves both sides, and nothing else does", run: alone },
];

/// What the client calls the server of TLS: the gateway itself.
const GATEWAY: &str = "gw";

fn gateway(bed: &Bed, root: &Authority, alone: bool) -> Result<Gateway> {
    let own = root.issue("gateway", &[GATEWAY], Key::Rsa);
    let certified = Certified::new(bed.path("certificates"), &own, root)?.by_eap(alone);
    Ok(Gateway { certified: Some(certified), ..Gateway::default() })
}

fn client(own: &Issued, root: &Authority) -> Connection {
    Connection::client(ALICE).certified(own, root).by_eap(GATEWAY)
}

fn certificates(bed: &Bed) -> Result {
    Charon::require_passwords()?;
    let root = Authority::root("test");
    // Each message of the client is one packet.
    let settings = Settings { fragment_size: 1_280, ..settings() };
    let mut bridge = Bridge::loaded(bed, Shape::default(), &gateway(bed, &root, false)?, &settings)?;
    for key in [Key::Rsa, Key::P256] {
        bridge.client.load(&client(&root.issue("alice", &[ALICE], key), &root))?;
        bridge.client.initiate(ALICE).context(format!("{key:?}"))?;
        bridge.ping()?;
        bridge.client.rekey_ike(ALICE)?;
        bridge.client.rekey_child(ALICE)?;
        bridge.ping()?;
        bridge.client.terminate(ALICE)?;
    }
    strangers(&bridge, &root)?;
    bridge.client.forget_credentials()?;

    bridge.client.load(&client(&root.issue("alice", &[ALICE], Key::P256), &root))?;
    // Name, hello, two confirmations, certificate, confirmation, AUTH.
    for answered in bed.choose(&[3, 5][..], &[1, 2, 3, 4, 5, 6]) {
        kill_after(&mut bridge, *answered).context(format!("after {answered} messages"))?;
    }
    bridge.client.initiate(ALICE)?;
    bridge.ping()?;
    let (mark, owner) = (bridge.client.log_length(), bridge.owner()?);
    bridge.cluster.kill(owner)?;
    eventually(Duration::from_secs(10), || bridge.ping())?;
    let log = bridge.client.log_since(mark);
    ensure!(!log.contains("initiating IKE_SA"), "the client had to begin anew:\n{log}");
    bridge.client.rekey_ike(ALICE)?;
    bridge.ping()
}

fn strangers(bridge: &Bridge, root: &Authority) -> Result {
    let expired = root.issue_with("alice", &[ALICE], Key::P256, |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });
    let refused = [
        ("of another authority", Authority::root("other").issue("alice", &[ALICE], Key::P256)),
        ("expired", expired),
        ("of somebody else", root.issue("bob", &["bob"], Key::P256)),
    ];
    for (what, own) in refused {
        // charon would take the name out of the certificate where that does not have it; a liar says it all the same.
        let liar = Connection { local_id: format!("fqdn:{ALICE}"), ..client(&own, root) };
        bridge.client.forget_credentials()?;
        bridge.client.load(&liar)?;
        ensure!(bridge.client.initiate(ALICE).is_err(), "{what}: it got in");
        ensure!(bridge.cluster.any()?.sas()?.is_empty(), "{what}: the gateway has an SA");
    }
    Ok(())
}

fn alone(bed: &Bed) -> Result {
    Charon::require_passwords()?;
    let root = Authority::root("test");
    let connected =
        Connected::loaded(bed, &gateway(bed, &root, true)?, &settings(), |connection| connection)?;
    let own = root.issue("alice", &[ALICE], Key::P256);
    let alice = Connection { eap_only: true, ..client(&own, &root) };
    // charon keeps every authority that it has heard of, so the wrong one comes first.
    let other = Authority::root("other").certificate;
    connected.client.load(&Connection { authority: Some(other), ..alice.clone() })?;
    ensure!(connected.client.initiate(ALICE).is_err(), "the client believed a strange gateway");
    ensure!(connected.node.sas()?.is_empty(), "and the gateway has an SA");

    connected.client.load(&alice)?;
    connected.client.initiate(ALICE)?;
    connected.ping()?;
    let log = connected.client.log();
    ensure!(
        log.contains("allow mutual EAP-only authentication"),
        "the gateway has proved itself twice:\n{log}"
    );
    connected.client.rekey_ike(ALICE)?;
    connected.ping()
}
