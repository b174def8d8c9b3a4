//! Steps and checks that several scenarios share.

use crate::prelude::*;

/// Returns a gateway that has a certificate from `root` and accepts the certificates that `root` issues.
pub fn certified_gateway(env: &TestEnv, root: &Ca, key: Key) -> Result<Gateway> {
    let certified =
        CertificateAuth::new(env.path("certificates"), &root.issue("gateway", &["gw"], key), root)?;
    Ok(Gateway { certified: Some(certified), ..Gateway::default() })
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
