//! Logins that the gateway refuses, and the notify that the client receives.

use crate::prelude::*;

scenarios! {
    /// a wrong secret: AUTHENTICATION_FAILED
    "rejected::wrong_psk" => |env| refused(env, "AUTH_FAILED", Connection { psk: "wrong".into(), ..alice() }),
    /// an unknown identity: AUTHENTICATION_FAILED
    "rejected::wrong_identity" => wrong_identity,
    /// no common IKE suite: NO_PROPOSAL_CHOSEN
    "rejected::no_ike_proposal" => |env| refused(env, "NO_PROP", alice().suites("aes128-sha256-modp2048", ESP)),
    /// no common ESP suite: NO_PROPOSAL_CHOSEN
    "rejected::no_esp_proposal" => |env| refused(env, "NO_PROP", alice().suites(IKE, "aes256-sha512")),
    /// selectors outside the configured networks: TS_UNACCEPTABLE
    "rejected::foreign_network" => foreign_network,
    /// no address left: INTERNAL_ADDRESS_FAILURE
    "rejected::empty_pool" => empty_pool,
}

fn wrong_identity(env: &TestEnv) -> Result {
    let gateway = Gateway { remote_id: "*.example.org".to_owned(), ..Gateway::default() };
    expect_refusal(&Connected::without_tunnel(env, &gateway)?, "AUTH_FAILED")
}

fn foreign_network(env: &TestEnv) -> Result {
    refused(env, "TS_UNACCEPT", Connection { remote_ts: vec!["172.16.0.0/16".to_owned()], ..alice() })
}

fn empty_pool(env: &TestEnv) -> Result {
    // The pool has a single address, and bob takes it.
    let gateway = Gateway { pools: vec!["10.99.0.7/32".to_owned()], unique: "never", ..Gateway::default() };
    let connected =
        Connected::loaded(env, &gateway, &Settings::default(), |_| Connection::ipv4_client(ALICE))?;
    connected.client.connect(&Connection::ipv4_client("bob"))?;
    expect_refusal(&connected, "INT_ADDR_FAIL")
}

/// Checks that the connection fails and that the client logs `notify`.
fn refused(env: &TestEnv, notify: &str, client: Connection) -> Result {
    expect_refusal(&Connected::loaded(env, &Gateway::default(), &Settings::default(), |_| client)?, notify)
}

fn expect_refusal(connected: &Connected, notify: &str) -> Result {
    let mark = connected.client.log_length();
    let outcome = connected.client.initiate_within(ALICE, Duration::from_secs(8));
    ensure!(outcome.is_err(), "the client connected");
    let log = connected.client.log_since(mark);
    let answers: Vec<&str> = log.lines().filter(|line| line.contains("parsed IKE_")).collect();
    expect_text(&answers.join("\n"), &[&format!("N({notify})")])
}

fn alice() -> Connection {
    Connection::client(ALICE)
}
