//! EAP-MSCHAPv2 against strongSwan: valid and invalid credentials, and the owner killed between any two messages.

use crate::certificates;
use crate::crash_in_exchange::node_of_new_client;
use crate::prelude::*;

scenarios! {
    /// EAP-MSCHAPv2: a valid password, a wrong one, an unknown user
    "eap::mschapv2" => passwords,
    /// wrong passwords delay their source on every node, and the user still connects from another address
    "eap::guessing" => guessing,
    /// the owner is killed between two IKE_AUTH messages of EAP-MSCHAPv2
    "eap::mschapv2_kill" => kill,
}

pub(crate) const PASSWORD: &str = "through the looking-glass";
/// Time allowed for all of the client's retransmissions.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Returns client settings with which the gateway's certificate is fragmented.
pub(crate) fn settings() -> Settings {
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

fn guessing(env: &TestEnv) -> Result {
    const ELSEWHERE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);
    const BURST: u64 = 10;
    let root = Ca::root("test");
    let gateway = password_gateway(env, &root, Key::P256, PASSWORD)?;
    let fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &settings())?;
    let ClusterFixture { client, cluster } = &fixture;
    let [first, second, third] = edges(cluster)?.map(|edge| cluster.node(edge));
    let alice = |password| Connection::client(ALICE).with_password(ALICE, password, &root);
    // Returns the number of passwords that the node has checked.
    let guess_until_delayed = |node: &Pontoon| -> Result<u64> {
        let count = |cause| node.metric("pontoon_ike_refusals_total", cause).map(|it| it as u64);
        for _ in 0..4 * BURST {
            ensure!(
                client.initiate_within(ALICE, Duration::from_secs(2)).is_err(),
                "a wrong password was accepted"
            );
            client.force_terminate(ALICE)?;
            if count("password-throttled")? > 0 {
                return count("password-wrong");
            }
        }
        Err("no attempt was delayed".into())
    };
    client.load_exclusively(&alice("wonderland"))?;
    second.cli_ok(&["drain"])?;
    third.cli_ok(&["drain"])?;
    let applied = cluster.digests()?[0].1;
    let checked = guess_until_delayed(first)?;
    // The leader may still be assigning standbys.
    let entries = cluster.digests()?[0].1 - applied;
    ensure!(checked >= BURST && entries < BURST / 2, "{checked} guesses, {entries} log entries");
    expect_diagnosis(third, "password-throttled")?;

    second.cli_ok(&["undrain"])?;
    first.cli_ok(&["drain"])?;
    let further = guess_until_delayed(second)?;
    ensure!(further < BURST, "the next owner has checked {further} more guesses");
    env.note(format_args!(
        "{checked} guesses and {entries} log entries, then {further} guesses on another node"
    ));

    cluster.client.address("eth0", &format!("{ELSEWHERE}/24"))?;
    client.load_exclusively(&Connection { local_address: Some(ELSEWHERE.into()), ..alice(PASSWORD) })?;
    client.initiate(ALICE)?;
    let attempts = &third.json(&["diagnose", &ELSEWHERE.to_string()])?["attempts"];
    ensure!(!attempts.to_string().contains("password-throttled"), "alice was delayed: {attempts}");
    fixture.ping()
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

pub(crate) fn kill_after(fixture: &mut ClusterFixture, answered: u32) -> Result {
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
