//! A run with `steering = "own"`. Its workload is MOBIKE clients on every node, which must keep their IKE SAs through
//! every fault and rekey after it. The workload of the other runs depends on one address.

use crypto::rng::SeededRng;
use testbed_checkers::{disjoint_blocks, message_ids, no_crash};
use testbed_net::fixtures::cluster::grants;
use testbed_net::fixtures::own::client_of;
use testbed_support::now_us;

use super::checks::{LATE_MAX, check_at_most_once};
use super::nemesis::{Injection, Roles};
use super::{FAULT_DURATION, Nemesis, PROBE_INTERVAL, Round, TIMEOUT, silence, wait_all_alive};
use crate::prelude::*;

/// Injects each of `faults`, which must leave a majority, into three nodes.
pub fn run(env: &TestEnv, seed: u64, faults: &[Nemesis]) -> Result {
    let spec = ClusterSpec { impairment_seed: Some(seed), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::own(env, spec, &Gateway::default().toml())?;
    let mut check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let (mut rng, mut sas, mut probes, mut rounds) =
        (SeededRng::new(seed), Vec::new(), Vec::new(), Vec::new());
    for &nemesis in faults {
        // Earlier faults have left some nodes without tunnels.
        for edge in fixture.cluster.edges() {
            let name = format!("client{}", sas.len());
            fixture.client.connect(&client_of(edge, &name))?;
            let sa = fixture.client.only_sa(&name)?;
            probes.push(EchoProbe::start(&fixture.cluster.client, sa.inner()?, 2 * PROBE_INTERVAL)?);
            sas.push(sa);
        }
        let round = round(&mut fixture, nemesis, &sas, &probes, &mut rng).context(nemesis.name())?;
        env.note(format_args!("{round}"));
        rounds.push(round);
        check.sample(&fixture.cluster);
    }
    drop(probes);
    let late_max = if faults.iter().any(|nemesis| nemesis.stops_processes()) { LATE_MAX } else { 0 };
    let seen = check.finish(env, &fixture, Allowed { late_max, new_sas: true })?;
    silence::check(env, &fixture.cluster, &seen, &rounds)?;
    disjoint_blocks::check(&grants(&fixture.cluster)?, &seen.outside, SERVICE.into())
        .must_hold("disjoint_blocks")?;
    message_ids::check(&seen.outside, SERVICE.into()).must_hold("message_ids")?;
    no_crash::check(&fixture.cluster.histories()).must_hold("no_crash")?;
    check_at_most_once(env, &fixture, &seen, &rounds)
}

fn round(
    fixture: &mut ClusterFixture,
    nemesis: Nemesis,
    sas: &[IkeSa],
    probes: &[EchoProbe],
    rng: &mut SeededRng,
) -> Result<Round> {
    let cluster = &mut fixture.cluster;
    let prepared_us = now_us();
    wait_all_alive(probes, Instant::now(), TIMEOUT)?;
    let roles = Roles { leader: cluster.leader()?, owner: cluster.owner_of(&sas[0])? };
    let damage = cluster.fabric.fault_counts();
    let mut injection = Injection::start(nemesis, cluster, roles, rng)?;
    let injected_us = now_us();
    std::thread::sleep(FAULT_DURATION);
    wait_all_alive(probes, Instant::now(), TIMEOUT).context("during the fault")?;
    let lease_us = silence::longest_lease_us(cluster, &injection.isolated)?;
    let (healed, healed_us, cut) = (Instant::now(), now_us(), cluster.fabric.fault_counts().cut - damage.cut);
    injection.end(cluster)?;
    cluster.wait_ready()?;
    let converged = healed.elapsed();
    cluster.wait_no_flapping()?;
    cluster.wait_rebalanced()?;
    for old in sas {
        ensure!(fixture.wait_at_owner(&old.name)?.0.spi_r == old.spi_r, "I4: {} has a new IKE SA", old.name);
        fixture.client.rekey_child(&old.name)?;
    }
    wait_all_alive(probes, Instant::now(), TIMEOUT)?;
    let outage =
        probes.iter().map(|probe| probe.longest_silence(injection.started)).max().unwrap_or_default();
    Ok(Round {
        injection,
        prepared_us,
        injected_us,
        healed_us,
        lease_us,
        outage,
        converged,
        during_exchange: None,
        interrupted: Vec::new(),
        cut,
    })
}
