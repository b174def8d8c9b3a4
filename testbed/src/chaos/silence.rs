//! Who has no majority falls silent: by what was on the cables, not by what a node says of itself.

use super::Round;
use super::nemesis::Nemesis;
use crate::ensure;
use crate::fixtures::cluster::Seen;
use crate::net::world::cluster::{Cluster, Edge};
use crate::net::world::fabric::Net;
use crate::net::world::{Bed, SERVICE};
use crate::support::outcome::Result;

/// How long a node without a majority may go on: its lease, which is 200 ms in the profile of these runs, and what a busy
/// machine adds.
const SILENT_WITHIN_US: u64 = 500_000;

/// Before a fault: in this time an owner sends many packets.
const SHORTLY_US: u64 = 500_000;

/// Who was cut off from the others sent nothing to clients once its lease had ended. An owner that was cut off must have
/// sent something before, or nothing is shown.
pub fn check(bed: &Bed, cluster: &Cluster, seen: &Seen, rounds: &[Round]) -> Result {
    let ports = cluster.fabric.ports()?;
    for Round { strike, healed_us, .. } in rounds.iter().filter(|round| !round.strike.silent.is_empty()) {
        let of_silent = |via: u32| {
            let port = ports.get(&via).filter(|port| port.net == Net::Outside)?;
            strike.silent.iter().find(|edge| edge.to_string() == port.machine).copied()
        };
        let ours = seen.outside.iter().filter(|packet| packet.source == SERVICE);
        let theirs: Vec<(u64, Edge)> =
            ours.filter_map(|packet| Some((packet.at_us, of_silent(packet.via)?))).collect();
        let name = strike.nemesis.word();
        let before =
            theirs.iter().any(|(at_us, _)| (strike.begun_us - SHORTLY_US..strike.begun_us).contains(at_us));
        ensure!(
            before || strike.nemesis != Nemesis::OwnerAlone,
            "rejected: {name}: the owner sent nothing before"
        );
        let under_way = strike.begun_us..*healed_us;
        let last = theirs.iter().filter(|(at_us, _)| under_way.contains(at_us)).max();
        if let Some((at_us, edge)) = last {
            let after_us = at_us - strike.begun_us;
            let text = format!("{name}: {edge} was silent after {} ms", after_us / 1_000);
            ensure!(after_us < SILENT_WITHIN_US, "{text}");
            bed.note(format_args!("{text}"));
        } else {
            bed.note(format_args!("{name}: who was cut off sent nothing more"));
        }
    }
    Ok(())
}
