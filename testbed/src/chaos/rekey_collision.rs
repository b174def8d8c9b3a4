//! Rekeys of one child that both sides begin at once (RFC 7296, 2.8.1), again and again while things break, for S23.
//!
//! ```text
//!   guest     its own request, held back      its answer, held back   both leave ─> one of two new children goes again
//!   gateway              `pontoon rekey`: its request ─┘
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crypto::rng::SeededRng;
use ipsec::client::Order;
use serde_json::Value;

use super::work::Work;
use crate::checkers::s23_rekeys::Rekey;
use crate::ensure;
use crate::net::world::cluster::Cluster;
use crate::net::world::pontoon::{PSK, Tool};
use crate::net::world::test_client::{Guest, Manners};
use crate::support::now_us;
use crate::support::outcome::{Context, Result};

/// Who connects only for this, and stays.
pub const NAME: &str = "visitor-crossing";

const EVERY: Duration = Duration::from_millis(500);
/// In this time the gateway's own request is there, or it does not come.
const ASKED_WITHIN: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(20);

/// Goes on until it is ended, and gives the rekeys that have crossed. The last child stays at the gateway, for all nodes to
/// tell of.
pub fn begin(cluster: &Cluster, tools: Vec<Tool>) -> Result<Work<Vec<Rekey>>> {
    Work::new().and(&cluster.client, move |ending| rekey_until(ending, &tools))
}

fn rekey_until(ending: &AtomicBool, tools: &[Tool]) -> Result<Vec<Rekey>> {
    let mut guest = Guest::begin(NAME, PSK, Manners::default(), SeededRng::new(23))?;
    let come = guest.until(PATIENCE, |guest| guest.client().is_up())?;
    ensure!(come, "{NAME} does not get in: {:?}", guest.client().ended());
    let mut rekeys = Vec::new();
    while !ending.load(Ordering::Relaxed) {
        guest.until(EVERY, |_| false)?;
        ensure!(guest.client().ended().is_none(), "{NAME} has lost its IKE SA: {:?}", guest.client().ended());
        rekeys.extend(rekey(&mut guest, tools)?);
    }
    // Our answer to the gateway's last delete may have been lost, and somebody must be there when it asks again. A child that
    // stays all the same is for S23 to find.
    guest.until(PATIENCE, |_| tools.iter().all(|tool| children_at(tool) == Some(1)))?;
    Ok(rekeys)
}

/// How many children the guest has, by the word of a node.
fn children_at(tool: &Tool) -> Option<usize> {
    let told = tool.tell(&["-o", "json", "sas", "--peer", NAME]).ok()?;
    let document: Value = serde_json::from_str(&told.stdout).ok()?;
    document["sas"][0]["children"].as_array().map(Vec::len)
}

/// `None` when the gateway did not ask: nobody was there to be told.
fn rekey(guest: &mut Guest, tools: &[Tool]) -> Result<Option<Rekey>> {
    let old = guest.client().children().first().context("no child is left")?;
    let (old, theirs) = (old.spi_in, old.spi_out);
    guest.hold();
    if !guest.order(Order::RekeyChild(old)) {
        // The gateway may still wait for the answer that made this child.
        guest.release();
        return Ok(None);
    }
    let theirs = theirs.to_string();
    let asks = |tool: &Tool| {
        tool.tell(&["--timeout", "1s", "rekey", &theirs]).is_ok_and(|told| told.code == Some(0))
    };
    let crossed =
        tools.iter().any(asks) && guest.until(ASKED_WITHIN, |guest| guest.client().children().len() > 1)?;
    let made = spis(guest);
    guest.release();
    let through = guest.until(PATIENCE, |guest| match guest.client().children() {
        [child] => child.spi_in != old,
        _ => false,
    })?;
    ensure!(through, "{PATIENCE:?} after a rekey {NAME} has {:08x?}, and had {old}", spis(guest));
    // A delete of the gateway may be on its way.
    guest.until(ASKED_WITHIN / 4, |_| false)?;
    // So may the answer to our own request: the child that it brings is one too many until we have deleted it.
    guest.until(PATIENCE, |guest| guest.client().children().len() == 1)?;
    let left = spis(guest);
    let gone = made.into_iter().filter(|spi| !left.contains(spi)).collect();
    Ok(crossed.then(|| Rekey { whose: NAME.into(), gone, left, at_us: now_us() }))
}

/// Those that packets of the gateway carry.
fn spis(guest: &Guest) -> Vec<u32> {
    guest.client().children().iter().map(|child| child.spi_in.0).collect()
}
