//! Checks of `cargo chaos` beyond I1 to I11: the properties that they rest on, and those not visible in packets.
//!
//! ```text
//!   sequence number blocks are disjoint       terms and commit indexes never decrease
//!   message IDs are consecutive               node IDs are never reused
//!   no key on a disk, a log or a link (I12)   no node panics or exits unexpectedly
//! ```

use testbed_checkers::history::{Absence, MembersReport};
use testbed_checkers::i12_secrets::Search;
use testbed_checkers::{disjoint_blocks, message_ids, no_crash, node_ids, raft_progress};
use testbed_net::fixtures::cluster::grants;
use testbed_net::keys;

use crate::prelude::*;

/// Runs these checks. `absences` lists the nodes that restarted or rejoined during the run.
pub fn check(
    env: &TestEnv,
    fixture: &ClusterFixture,
    seen: &CapturedTraffic,
    pages: &[MembersReport],
    absences: &[Absence],
) -> Result {
    disjoint_blocks::check(&grants(&fixture.cluster)?, &seen.outside, SERVICE.into())
        .must_hold("disjoint_blocks")?;
    message_ids::check(&seen.outside, SERVICE.into()).must_hold("message_ids")?;
    raft_progress::check(pages, absences).must_hold("raft_progress")?;
    node_ids::check(pages, absences).must_hold("node_ids")?;
    no_crash::check(&fixture.cluster.histories()).must_hold("no_crash")?;
    check_no_key_leak(env, fixture, seen)
}

/// I12: no key from the client's log appears on any disk or cluster link of the gateway.
fn check_no_key_leak(env: &TestEnv, fixture: &ClusterFixture, seen: &CapturedTraffic) -> Result {
    let secrets = keys::all_in(&fixture.client.log())?;
    let count = secrets.len();
    let mut search =
        Search::new(secrets.into_iter().chain([("the PSK".to_owned(), PSK.as_bytes().to_vec())]));
    for edge in fixture.cluster.edges() {
        let node = fixture.cluster.node(edge);
        search.scan(&format!("the log of {edge}"), node.log().as_bytes());
        search.scan_dir(&node.data_dir());
    }
    seen.for_each_link(fixture, |frame| search.scan("a frame between nodes", frame.ip))?;
    let report = search.finish();
    report.must_hold("I12")?;
    env.note(format_args!(
        "none of {count} keys in {} MB of logs, files and frames",
        report.checked / 1_000_000
    ));
    Ok(())
}
