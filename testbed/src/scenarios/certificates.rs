//! Certificates with the real client, in small fragments: every kind of key, one side by key and the other by certificate,
//! and those who must not get in.

use super::Scenario;
use crate::ensure;
use crate::fixtures::single_node::{ALICE, Certified, Connected, Gateway};
use crate::net::charon::{Connection, Settings, Signatures};
use crate::net::world::Bed;
use crate::support::ca::{Authority, Issued, Key};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s8-certificates",
        what: "RSA, ECDSA and Ed25519 on both sides, in fragments",
        run: keys,
    },
    Scenario {
        name: "s8-signatures",
        what: "the methods 1, 9 and 10 on both sides, and RSA by PSS",
        run: signatures,
    },
    Scenario {
        name: "s8-strangers",
        what: "a wrong authority, an expired certificate, another's identity",
        run: strangers,
    },
];

/// Every IPv4 path carries such packets; a certificate needs several.
fn small() -> Settings {
    Settings { fragment_size: 576, ..Settings::default() }
}

fn gateway(bed: &Bed, root: &Authority, key: Key) -> Result<Gateway> {
    let own = root.issue("gateway", &["gw"], key);
    let certified = Certified::new(bed.path("certificates"), &own, root)?;
    Ok(Gateway { certified: Some(certified), ..Gateway::default() })
}

fn keys(bed: &Bed) -> Result {
    let root = Authority::root("test");
    let middle = root.below("clients", |_| {});
    let first = gateway(bed, &root, Key::Rsa)?;
    let connected = Connected::loaded(bed, &first, &small(), |connection| connection)?;
    for (ours, clients) in
        [(Key::Rsa, Key::P256), (Key::P256, Key::P384), (Key::P384, Key::Ed25519), (Key::Ed25519, Key::Rsa)]
    {
        let what = format!("{ours:?} of the gateway, {clients:?} of the client");
        let gateway = gateway(bed, &root, ours)?;
        let mut own = middle.issue("alice", &[ALICE], clients);
        own.certificate.push_str(&middle.certificate);
        connected.node.apply(&gateway.toml())?;
        connected.client.load(&Connection::client(ALICE).certified(&own, &root))?;
        connect(&connected).context(&what)?;
    }
    let log = connected.client.log();
    for part in ["splitting IKE message", "reassembled fragmented IKE message"] {
        ensure!(log.contains(part), "the client never logged \"{part}\"");
    }
    one_side(bed, &root, &connected)
}

fn signatures(bed: &Bed) -> Result {
    let root = Authority::root("test");
    for (signatures, key, clients, ours) in [
        (Signatures::Classic, Key::Rsa, "RSA signature", "RSA signature"),
        (Signatures::Classic, Key::P256, "ECDSA-256 signature", "ECDSA-256 signature"),
        (Signatures::Classic, Key::P384, "ECDSA-384 signature", "ECDSA-384 signature"),
        (Signatures::Pss, Key::Rsa, "RSA_EMSA_PSS", "RSA_EMSA_PKCS1"),
    ] {
        let (gateway, settings) = (gateway(bed, &root, key)?, Settings { signatures, ..small() });
        let own = root.issue("alice", &[ALICE], key);
        let connected = Connected::loaded(bed, &gateway, &settings, |it| it.certified(&own, &root))?;
        connect(&connected).context(clients)?;
        let log = connected.client.log();
        for part in [format!("(myself) with {clients}"), format!("'gw' with {ours}")] {
            ensure!(log.contains(&part), "the client never logged \"{part}\"");
        }
    }
    Ok(())
}

/// One side by certificate, the other by the key that both know.
fn one_side(bed: &Bed, root: &Authority, connected: &Connected) -> Result {
    let alice = root.issue("alice", &[ALICE], Key::P256);
    for clients in [false, true] {
        let mut gateway = gateway(bed, root, Key::Rsa)?;
        let mut connection = Connection::client(ALICE).certified(&alice, root);
        if let Some(certified) = &mut gateway.certified {
            (certified.ours, certified.clients) = (!clients, clients);
        }
        match clients {
            true => connection.authority = None,
            false => connection.own = None,
        }
        connected.node.apply(&gateway.toml())?;
        connected.client.load(&connection)?;
        connect(connected).context(if clients { "only the client" } else { "only the gateway" })?;
    }
    Ok(())
}

fn connect(connected: &Connected) -> Result {
    connected.client.initiate(ALICE)?;
    connected.ping()?;
    connected.client.terminate(ALICE)
}

fn strangers(bed: &Bed) -> Result {
    let (root, other) = (Authority::root("test"), Authority::root("test"));
    let gateway = gateway(bed, &root, Key::P256)?;
    let connected = Connected::loaded(bed, &gateway, &small(), |connection| connection)?;
    let expired = root.issue_with("alice", &[ALICE], Key::P256, |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });
    let refused: [(&str, Issued); 3] = [
        ("of another authority", other.issue("alice", &[ALICE], Key::P256)),
        ("expired", expired),
        ("of somebody else", root.issue("bob", &["bob"], Key::P256)),
    ];
    for (what, own) in refused {
        let mark = connected.client.log_length();
        let mut connection = Connection::client(ALICE).certified(&own, &root);
        // charon would take the name out of the certificate where that does not have it; a liar says it all the same.
        connection.local_id = format!("fqdn:{ALICE}");
        connected.client.load(&connection)?;
        ensure!(connected.client.initiate(ALICE).is_err(), "{what}: it got in");
        let log = connected.client.log_since(mark);
        ensure!(log.contains("received AUTHENTICATION_FAILED"), "{what}: the client was not told:\n{log}");
        ensure!(connected.node.sas()?.is_empty(), "{what}: the gateway has an SA");
    }
    let own = root.issue("alice", &[ALICE], Key::P256);
    connected.client.load(&Connection::client(ALICE).certified(&own, &root))?;
    connect(&connected)
}
