//! Steps and checks that several scenarios share.

use crate::prelude::*;

/// The name and identity of a second client.
pub const BOB: &str = "bob";
/// What strongSwan logs when the gateway refuses its credentials.
pub const REFUSED: &str = "received AUTHENTICATION_FAILED";

/// Exit codes (docs/reference/commands.md).
pub const FAILED: i32 = 1;
pub const USAGE: i32 = 2;
pub const NO_QUORUM: i32 = 4;
pub const NOT_FOUND: i32 = 5;
pub const DANGEROUS: i32 = 6;
pub const TIMED_OUT: i32 = 7;

/// Returns a gateway that has a certificate from `root` and accepts the certificates that `root` issues.
pub fn certified_gateway(env: &TestEnv, root: &Ca, key: Key) -> Result<Gateway> {
    let certified =
        CertificateAuth::new(env.path("certificates"), &root.issue("gateway", &["gw"], key), root)?;
    Ok(Gateway { certified: Some(certified), ..Gateway::default() })
}

/// Returns a gateway that has a certificate from `root` and accepts alice with `password`.
pub fn password_gateway(env: &TestEnv, root: &Ca, key: Key, password: &str) -> Result<Gateway> {
    Charon::require_passwords()?;
    let gateway = certified_gateway(env, root, key)?;
    Ok(Gateway { certified: gateway.certified.map(|it| it.with_password(password)).transpose()?, ..gateway })
}

/// Returns the machines of a cluster that has exactly `N`.
pub fn edges<const N: usize>(cluster: &Cluster) -> Result<[Edge; N]> {
    cluster.edges().collect::<Vec<_>>().try_into().ok().context(format!("expected {N} machines"))
}

/// Checks that a command exits with `code` (docs/reference/commands.md) and that its error output contains `reason`.
pub fn expect_exit(node: &Pontoon, arguments: &[&str], code: i32, reason: &str) -> Result {
    let output = node.cli(arguments)?;
    let as_expected = output.code == Some(code) && output.stderr.contains(reason);
    ensure!(as_expected, "{arguments:?} on {}: expected code {code} and {reason:?}: {output:?}", node.name());
    Ok(())
}

/// Checks that `pontoon diagnose` gives `cause` for alice's latest attempt.
pub fn expect_diagnosis(node: &Pontoon, cause: &str) -> Result {
    eventually(Duration::from_secs(40), || {
        let attempts = &node.json(&["diagnose", ALICE])?["attempts"];
        ensure!(attempts[0]["cause"] == cause, "expected {cause}: {attempts}");
        Ok(())
    })
}

/// Checks that alice cannot connect, that her client logs `logged`, and that the gateway has no SA.
pub fn expect_login_refused(client: &Charon, node: &Pontoon, logged: &str) -> Result {
    let mark = client.log_length();
    ensure!(client.initiate(ALICE).is_err(), "the client was admitted");
    let log = client.log_since(mark);
    ensure!(log.contains(logged), "the client did not log {logged:?}:\n{log}");
    ensure!(node.sas()?.is_empty(), "the gateway has an SA");
    Ok(())
}

/// Checks that `pontoon status --check` fails.
pub fn expect_check_fails(node: &Pontoon) -> Result {
    let output = node.cli(&["status", "--check"])?;
    ensure!(output.code != Some(0), "`status --check` passes on {}: {}", node.name(), output.stdout);
    Ok(())
}

/// Checks that alice still has the IKE SA and the Child SA of `before`.
pub fn expect_same_sas(client: &Charon, before: &IkeSa) -> Result {
    let after = client.only_sa(ALICE)?;
    ensure!(before.spi_i == after.spi_i && before.spi_r == after.spi_r, "the IKE SA changed");
    ensure!(before.child()?.spi_in == after.child()?.spi_in, "the Child SA changed");
    Ok(())
}

/// Checks that `text` contains each of `parts`.
pub fn expect_text(text: &str, parts: &[&str]) -> Result {
    let missing: Vec<_> = parts.iter().filter(|part| !text.contains(**part)).collect();
    ensure!(missing.is_empty(), "expected {missing:?} in a text that ends with:\n{}", exec::tail(text, 40));
    Ok(())
}

/// Waits until `read` returns `wanted`. `what` names the value in the error.
pub fn wait_eq<T>(limit: Duration, what: &str, wanted: T, read: impl Fn() -> Result<T>) -> Result
where
    T: PartialEq + std::fmt::Debug,
{
    eventually(limit, || {
        let found = read()?;
        ensure!(found == wanted, "{what}: {found:?} instead of {wanted:?}");
        Ok(())
    })
}

/// Waits until neither the client nor the gateway has an SA.
pub fn wait_no_sas(client: &Charon, node: &Pontoon, limit: Duration) -> Result {
    wait_eq(limit, "SAs of the client and the gateway", (0, 0), || {
        Ok((client.sas()?.len(), node.sas()?.len()))
    })
}

/// Waits until a present node has an event that satisfies `wanted`, and returns it.
pub fn wait_event(cluster: &Cluster, limit: Duration, wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    eventually(limit, || {
        let events: Vec<Value> = cluster.events()?.into_iter().map(|(_, event)| event).collect();
        events.iter().find(|event| wanted(event)).cloned().context(format!("no such event in {events:?}"))
    })
}

/// Pings the server, transfers `bytes` in each direction, and notes the rates.
pub fn measure_transfers(env: &TestEnv, world: &World, ipv6: bool, bytes: u64) -> Result {
    world.ping(server(ipv6), 3)?;
    let (down, up) = transfer_both_ways(&world.client, server(ipv6), bytes)?;
    let (down, up) = (down.megabits_per_second(), up.megabits_per_second());
    env.note(format_args!("{}: down {down:.0} Mbit/s, up {up:.0} Mbit/s", server(ipv6)));
    Ok(())
}

/// Returns the wall-clock time in seconds since 1970.
pub fn now_s() -> u64 {
    testbed_support::now_us() / 1_000_000
}

/// Returns the first code block in this language after a heading of the manual. `page` is relative to `docs`.
pub fn manual_block(page: &str, heading: &str, language: &str) -> Result<String> {
    let text = std::fs::read_to_string(testbed_support::root().join("docs").join(page)).context(page)?;
    let (_, section) = text.split_once(&format!("# {heading}\n")).context(format!("no section {heading}"))?;
    let (_, block) =
        section.split_once(&format!("```{language}\n")).context(format!("no {language} block"))?;
    Ok(block.split("```").next().unwrap_or_default().to_owned())
}
