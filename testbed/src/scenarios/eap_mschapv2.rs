//! A name and a password with the real client: who gets in, who does not, and owners that die between any two messages.

use std::time::Duration;

use super::Scenario;
use super::crash_per_exchange::serves_newcomer;
use crate::ensure;
use crate::fixtures::cluster::Bridge;
use crate::fixtures::single_node::{ALICE, Certified, Connected, Gateway};
use crate::net::charon::{Charon, Connection, Settings};
use crate::net::world::cluster::Shape;
use crate::net::world::{Bed, CLIENT, eventually};
use crate::support::ca::{Authority, Key};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s8-eap",
        what: "a name and a password (EAP-MSCHAPv2), a wrong one, an unknown user",
        run: passwords,
    },
    Scenario {
        name: "s8-eap-kill",
        what: "the owner is killed between two messages of such an IKE_AUTH",
        run: kill,
    },
];

pub(super) const PASSWORD: &str = "through the looking-glass";
/// How long all retransmissions of the client may take.
const PATIENCE: Duration = Duration::from_secs(25);

fn gateway(bed: &Bed, root: &Authority) -> Result<Gateway> {
    let own = root.issue("gateway", &["gw"], Key::Rsa);
    let certified = Certified::new(bed.path("certificates"), &own, root)?.with_password(PASSWORD)?;
    Ok(Gateway { certified: Some(certified), ..Gateway::default() })
}

/// The certificate of the gateway comes in fragments.
pub(super) fn settings() -> Settings {
    let (retransmit_timeout, retransmit_tries) = (0.4, 7);
    Settings {
        retransmit_timeout,
        retransmit_tries,
        fragment_size: 576,
        passwords: true,
        ..Settings::default()
    }
}

fn passwords(bed: &Bed) -> Result {
    Charon::require_passwords()?;
    let root = Authority::root("test");
    let connected = Connected::loaded(bed, &gateway(bed, &root)?, &settings(), |connection| connection)?;
    let user = |name: &str, password: &str| Connection::client(ALICE).with_password(name, password, &root);
    let connect = |connection: &Connection| -> Result {
        connected.client.load(connection)?;
        connected.client.initiate(ALICE)?;
        connected.ping()?;
        connected.client.terminate(ALICE)
    };
    connect(&user(ALICE, PASSWORD))?;
    for (what, name, password) in
        [("a wrong password", ALICE, "wonderland"), ("an unknown user", "mallory", PASSWORD)]
    {
        let mark = connected.client.log_length();
        connected.client.load(&user(name, password))?;
        ensure!(connected.client.initiate(ALICE).is_err(), "{what}: it got in");
        let log = connected.client.log_since(mark);
        ensure!(log.contains("ERROR_AUTHENTICATION_FAILURE"), "{what}: the client was not told:\n{log}");
        ensure!(connected.node.sas()?.is_empty(), "{what}: the gateway has an SA");
    }
    // Windows tells its address in IDi and its user in EAP only.
    let windows = Connection { local_id: CLIENT.to_string(), ..user("WONDER\\Alice", PASSWORD) };
    connect(&windows).context("as Windows does it")
}

/// Of the five messages of the client some get through; the next is lost until the node that has answered them is dead.
fn kill(bed: &Bed) -> Result {
    Charon::require_passwords()?;
    let root = Authority::root("test");
    let mut bridge = Bridge::loaded(bed, Shape::default(), &gateway(bed, &root)?, &settings())?;
    bridge.client.load(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    for answered in bed.choose(&[1, 3][..], &[1, 2, 3, 4]) {
        kill_after(&mut bridge, *answered).context(format!("after {answered} messages"))?;
    }
    Ok(())
}

pub(super) fn kill_after(bridge: &mut Bridge, answered: u32) -> Result {
    bridge.cluster.wait_settled()?;
    let mark = bridge.client.log_length();
    let Bridge { client, cluster } = &mut *bridge;
    // IKE on port 4500, behind its marker. Each message of the client is one packet.
    let matching = "iifname out-client udp dport 4500 @th,64,32 0 numgen inc mod 1000";
    cluster.fabric.rule(&format!("{matching} >= {answered} counter drop"))?;
    let victim = std::thread::scope(|scope| -> Result<_> {
        let running = scope.spawn(|| client.initiate_within(ALICE, PATIENCE));
        eventually(PATIENCE, || {
            ensure!(cluster.fabric.met()? > 0, "the client never sends so many");
            Ok(())
        })?;
        let victim = serves_newcomer(cluster)?;
        cluster.kill(victim)?;
        cluster.heal()?;
        running.join().map_err(|_| "the client panicked")??;
        Ok(victim)
    })?;
    let begun = bridge.client.log_since(mark).matches("initiating IKE_SA").count();
    ensure!(begun == 1, "the client began {begun} times");
    bridge.ping()?;
    bridge.client.terminate(ALICE)?;
    bridge.cluster.restart(victim)?;
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()
}
