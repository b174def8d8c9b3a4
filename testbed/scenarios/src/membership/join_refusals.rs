//! Unauthorized nodes cannot join a cluster. The reason appears in the command's output, in the log of the joining
//! node, and in the log of the member that it contacted.

use raft::join::JoinToken;

use crate::prelude::*;

scenarios! {
    /// bad token, wrong cluster, removed member: the join is refused and both sides log it
    "membership::join_refusals" => join_refusals,
}

const TIMEOUT: Duration = Duration::from_secs(20);
const SHORT_TTL: &str = "1s";

fn join_refusals(env: &TestEnv) -> Result {
    let mut cluster = Cluster::build(env, ClusterSpec { nodes: 4, ..ClusterSpec::default() })?;
    let [first, second, third, other] = edges(&cluster)?;
    let token = |options: &[&str]| -> Result<String> {
        let words: Vec<&str> = ["token", "create"].iter().chain(options).copied().collect();
        Ok(cluster.node(first).cli_ok(&words)?.trim().to_owned())
    };
    cluster.node(first).cli_ok(&["init", "--name", "test"])?;
    cluster.node(other).cli_ok(&["init", "--name", "another"])?;

    let good = token(&[])?;
    cluster.node(second).cli_ok(&["join", &first.link().to_string(), "--token", &good])?;
    let third_node = cluster.node(third);
    expect_refused(third_node, first, &good, "used up")?;
    expect_refused(third_node, first, &forged(&token(&[])?)?, "is unknown to the cluster")?;
    let short = token(&["--ttl", SHORT_TTL])?;
    std::thread::sleep(Duration::from_millis(1_200));
    expect_refused(third_node, first, &short, "expired")?;
    for why in ["the token is used up", "the token is unknown to the cluster", "the token has expired"] {
        expect_logged(cluster.node(first), "refused a join", why)?;
    }
    // The token pins the CA, so the joining node itself aborts.
    expect_refused(third_node, other, &token(&[])?, "does not belong to the cluster")?;
    expect_logged(cluster.node(other), "", "handshake")?;
    let members = cluster.node(first).json(&["members"])?;
    ensure!(
        members["members"].as_array().is_some_and(|list| list.len() == 2),
        "an unauthorized node joined: {members}"
    );

    let (spare, last) = (token(&[])?, token(&[])?);
    rename(&mut cluster, third, third, second)?;
    let join = ["join", &first.advertised(), "--token", &spare];
    expect_exit(cluster.node(third), &join, 1, "give this node another `name`")?;
    rename(&mut cluster, third, second, third)?;

    // A valid join still works after these failures.
    cluster.node(third).cli_ok(&["join", &first.advertised(), "--token", &last])?;

    // A member removed while it was down is refused, although the cluster's CA issued its certificate.
    cluster.kill(third)?;
    eventually(TIMEOUT, || cluster.node(first).cli_ok(&["members", "remove", &third.to_string()]).map(drop))?;
    cluster.restart(third)?;
    expect_logged(cluster.node(first), "refused a connection", "is no member any more")?;
    expect_logged(cluster.node(third), "", "no member any more")
}

/// Restarts `edge`, which has the name of `old`, with the name of `new`.
fn rename(cluster: &mut Cluster, edge: Edge, old: Edge, new: Edge) -> Result {
    cluster.restart_with_node_toml(edge, |text| text.replace(&format!("\"{old}\""), &format!("\"{new}\"")))
}

/// Checks that the join fails, with `why` in the command's output and in the node's log.
fn expect_refused(node: &Pontoon, at: Edge, token: &str, why: &str) -> Result {
    expect_exit(node, &["join", &at.advertised(), "--token", token], 1, why)?;
    expect_logged(node, "cannot join the cluster", why)
}

fn expect_logged(node: &Pontoon, what: &str, why: &str) -> Result {
    eventually(TIMEOUT, || {
        let log = node.log();
        let found = log.lines().any(|line| line.contains(what) && line.contains(why));
        ensure!(found, "no line of {}'s log contains \"{what}\" and \"{why}\"", node.name());
        Ok(())
    })
}

/// Returns the token with a different secret, as guessed by an attacker that knows the token ID.
fn forged(token: &str) -> Result<String> {
    let token: JoinToken = token.parse().context("token")?;
    Ok(JoinToken { secret: JoinToken::generate(token.ca_fingerprint).secret, ..token }.reveal())
}
