//! EAP-MSCHAPv2 against strongSwan: valid and invalid credentials, and the owner killed between any two messages.

use super::certificates;
use super::crash_per_exchange::node_of_new_client;
use crate::prelude::*;

scenarios! {
    /// EAP-MSCHAPv2: a valid password, a wrong one, an unknown user
    "eap::mschapv2" => passwords,
    /// the owner is killed between two IKE_AUTH messages of EAP-MSCHAPv2
    "eap::mschapv2_kill" => kill,
}

pub(super) const PASSWORD: &str = "through the looking-glass";
/// Time allowed for all of the client's retransmissions.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Returns client settings with which the gateway's certificate is fragmented.
pub(super) fn settings() -> Settings {
    let quick = Settings { retransmit_timeout: 0.4, retransmit_tries: 7, ..Settings::default() };
    Settings { fragment_size: 576, passwords: true, ..quick }
}

fn passwords(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = password_gateway(env, &root, Key::Rsa, PASSWORD)?;
    let connected = Connected::loaded(env, &gateway, &settings(), |connection| connection)?;
    let user = |name: &str, password: &str| Connection::client(ALICE).with_password(name, password, &root);
    let connect =
        |connection| connected.client.load(&connection).and_then(|()| certificates::connect(&connected));
    connect(user(ALICE, PASSWORD))?;
    for (what, name, password) in
        [("a wrong password", ALICE, "wonderland"), ("an unknown user", "mallory", PASSWORD)]
    {
        connected.client.load(&user(name, password))?;
        expect_login_refused(&connected.client, &connected.node, "ERROR_AUTHENTICATION_FAILURE")
            .context(what)?;
    }
    // Windows sends its address in IDi, and the user name only in EAP.
    let windows = Connection { local_id: CLIENT.to_string(), ..user("WONDER\\Alice", PASSWORD) };
    connect(windows).context("with a Windows-style identity")
}

/// Lets the first few of the client's five messages through, then drops the rest until the responding node is killed.
fn kill(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = password_gateway(env, &root, Key::Rsa, PASSWORD)?;
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::default(), &gateway, &settings())?;
    fixture.client.load(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    for answered in env.choose(&[1, 3][..], &[1, 2, 3, 4]) {
        kill_after(&mut fixture, *answered).context(format!("after {answered} messages"))?;
    }
    Ok(())
}

pub(super) fn kill_after(fixture: &mut ClusterFixture, answered: u32) -> Result {
    fixture.cluster.wait_settled()?;
    let mark = fixture.client.log_length();
    let ClusterFixture { client, cluster } = &mut *fixture;
    // IKE on port 4500, after the non-ESP marker. Each client message is one packet.
    let matching = "iifname out-client udp dport 4500 @th,64,32 0 numgen inc mod 1000";
    cluster.fabric.add_rule(&format!("{matching} >= {answered} counter drop"))?;
    let victim = std::thread::scope(|scope| -> Result<_> {
        let running = scope.spawn(|| client.initiate_within(ALICE, TIMEOUT));
        wait_until!(TIMEOUT, cluster.fabric.matched_frames()? > 0, "the client sent too few messages")?;
        let victim = node_of_new_client(cluster)?;
        cluster.kill(victim)?;
        cluster.heal()?;
        running.join().map_err(|_| "the client panicked")??;
        Ok(victim)
    })?;
    let initiations = fixture.client.log_since(mark).matches("initiating IKE_SA").count();
    ensure!(initiations == 1, "the client initiated {initiations} times");
    fixture.ping()?;
    fixture.client.terminate(ALICE)?;
    fixture.cluster.restart_and_rebalance(victim)
}
