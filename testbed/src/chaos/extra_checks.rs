//! What `cargo chaos` judges beyond the invariants of the design: what these rest on, and what has no packet to show for it.
//!
//! ```text
//!   S4   blocks of numbers are disjoint       S20  terms never fall, nor what is committed
//!   S7   message IDs follow each other        S21  a node id is given once
//!   I12  no key on a disk, a log or a link    S24  nothing panics, nobody ends by himself
//! ```

use crate::checkers::history::{Absence, Page};
use crate::checkers::s22_secrets::Search;
use crate::checkers::{s4_blocks, s7_message_ids, s20_never_back, s21_node_ids, s24_no_crash};
use crate::fixtures::cluster::{Bridge, Seen, grants};
use crate::net::world::pontoon::PSK;
use crate::net::world::{Bed, SERVICE};
use crate::support::keys;
use crate::support::outcome::Result;

/// `absences`: who began anew meanwhile.
pub fn judge(bed: &Bed, bridge: &Bridge, seen: &Seen, pages: &[Page], absences: &[Absence]) -> Result {
    s4_blocks::check(&grants(&bridge.cluster)?, &seen.outside, SERVICE.into()).must_hold("S4")?;
    s7_message_ids::check(&seen.outside, SERVICE.into()).must_hold("S7")?;
    s20_never_back::check(pages, absences).must_hold("S20")?;
    s21_node_ids::check(pages, absences).must_hold("S21")?;
    s24_no_crash::check(&bridge.cluster.lives()).must_hold("S24")?;
    no_secret(bed, bridge, seen)
}

/// I12: the keys that the client tells of are on no disk and no link of the gateway.
fn no_secret(bed: &Bed, bridge: &Bridge, seen: &Seen) -> Result {
    let secrets = keys::all_in(&bridge.client.log())?;
    let count = secrets.len();
    let mut search =
        Search::new(secrets.into_iter().chain([("the PSK".to_owned(), PSK.as_bytes().to_vec())]));
    for edge in bridge.cluster.edges() {
        let node = bridge.cluster.node(edge);
        search.look(&format!("the log of {edge}"), node.log().as_bytes());
        search.look_below(&node.data_dir());
    }
    seen.for_each_link(bridge, |frame| search.look("a frame between nodes", frame.ip))?;
    let report = search.finish();
    report.must_hold("I12")?;
    bed.note(format_args!(
        "none of {count} keys in {} MB of logs, files and frames",
        report.judged / 1_000_000
    ));
    Ok(())
}
