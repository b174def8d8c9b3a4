//! Checks that nodes without quorum stop sending, using the packet capture and not the nodes' own reports.

use super::Round;
use super::nemesis::Nemesis;
use crate::prelude::*;

/// How long a node without quorum may keep sending beyond its lease, on a busy machine.
const MARGIN_US: u64 = 300_000;

/// Returns the longest lease of the `isolated` nodes, in microseconds. A lease does not grow while its node is isolated.
pub fn longest_lease_us(cluster: &Cluster, isolated: &[Edge]) -> Result<u64> {
    let lease_us = |edge: &Edge| Ok((cluster.node(*edge).metric("pontoon_lease_seconds", "")? * 1e6) as u64);
    isolated.iter().map(lease_us).try_fold(0, |longest, lease: Result<u64>| Ok(lease?.max(longest)))
}

/// Checks that isolated nodes sent nothing to clients after their lease expired. An isolated owner must have sent
/// packets before the fault; otherwise the run is rejected.
pub fn check(env: &TestEnv, cluster: &Cluster, seen: &CapturedTraffic, rounds: &[Round]) -> Result {
    let ports = cluster.fabric.ports()?;
    for Round { injection, prepared_us, injected_us, healed_us, lease_us, .. } in
        rounds.iter().filter(|round| !round.injection.isolated.is_empty())
    {
        let of_silent = |via: u32| {
            let port = ports.get(&via).filter(|port| port.net == Net::Outside)?;
            injection.isolated.iter().find(|edge| edge.to_string() == port.machine).copied()
        };
        let ours = seen.outside.iter().filter(|packet| packet.source == SERVICE);
        let theirs: Vec<_> = ours.filter_map(|packet| Some((packet, of_silent(packet.via)?))).collect();
        let name = injection.nemesis.name();
        // The switch may stamp a packet long after it was sent, so each bound takes the time that it can prove.
        let has_sent = theirs
            .iter()
            .any(|(packet, _)| packet.at_us >= *prepared_us && packet.earliest_us() < *injected_us);
        ensure!(
            has_sent || injection.nemesis != Nemesis::OwnerAlone,
            "rejected: {name}: the owner sent nothing before the fault"
        );
        let earliest = theirs.iter().map(|(packet, edge)| (packet.earliest_us(), edge));
        let last = earliest.filter(|(at_us, _)| (injected_us..healed_us).contains(&at_us)).max();
        if let Some((at_us, edge)) = last {
            let after_us = at_us - injected_us;
            let text = format!("{name}: {edge} stopped sending after {} ms", after_us / 1_000);
            ensure!(after_us < lease_us + MARGIN_US, "{text}, with a lease of {} ms", lease_us / 1_000);
            env.note(format_args!("{text}"));
        } else {
            env.note(format_args!("{name}: the isolated nodes sent nothing during the fault"));
        }
    }
    Ok(())
}
