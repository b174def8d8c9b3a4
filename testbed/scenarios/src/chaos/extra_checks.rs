//! Checks of `cargo chaos` beyond I1 to I11: the properties that they rest on, and those not visible in packets.
//!
//! ```text
//!   S4   sequence number blocks are disjoint   S20  terms and commit indexes never decrease
//!   S7   message IDs are consecutive           S21  node IDs are never reused
//!   I12  no key on a disk, a log or a link     S24  no node panics or exits unexpectedly
//! ```

use testbed_checkers::history::{Absence, MembersReport};
use testbed_checkers::s22_secrets::Search;
use testbed_checkers::{s4_blocks, s7_message_ids, s20_never_back, s21_node_ids, s24_no_crash};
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
    s4_blocks::check(&grants(&fixture.cluster)?, &seen.outside, SERVICE.into()).must_hold("S4")?;
    s7_message_ids::check(&seen.outside, SERVICE.into()).must_hold("S7")?;
    s20_never_back::check(pages, absences).must_hold("S20")?;
    s21_node_ids::check(pages, absences).must_hold("S21")?;
    s24_no_crash::check(&fixture.cluster.histories()).must_hold("S24")?;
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
