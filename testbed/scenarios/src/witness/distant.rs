//! A witness 25 ms away, in profile `lan`: either gateway takes over with its vote, and keeps its lease. The times of
//! set-ups and takeovers are only printed; `cargo sim --witness` checks them in simulated time.

use crate::prelude::*;

scenarios! {
    /// a witness 25 ms away: the tunnel outlives either gateway, and the survivor keeps its lease
    "witness::distant" => distant,
}

const ROUND_TRIP: Duration = Duration::from_millis(25);
const SETUPS: usize = 9;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);

/// The time for which the survivor depends on the witness: eight leases of a Raft leader.
const ALONE_FOR: Duration = Duration::from_secs(1);

const SUSPENDED: Fault = Fault::Stopped(ALONE_FOR);

/// Each fault, and whether it hits the leader.
const TAKEOVERS: [(Fault, bool); 4] =
    [(Fault::Killed, false), (Fault::Killed, true), (SUSPENDED, false), (SUSPENDED, true)];

fn distant(env: &TestEnv) -> Result {
    let spec = ClusterSpec { witness: true, impairment_seed: Some(1), ..ClusterSpec::default() };
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let near = median_setup(&fixture)?;
    fixture.cluster.delay_witness(ROUND_TRIP)?;
    let far = median_setup(&fixture)?;
    env.note(format_args!("set-up: {near:.1?} with a near witness, {far:.1?} with a distant one"));

    let before = fixture.client.only_sa(ALICE)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    for (fault, leads) in TAKEOVERS {
        let outage = take_over(&mut fixture, &probe, fault, leads)?;
        env.note(format_args!(
            "{} {fault}: {} ms",
            if leads { "leader" } else { "follower" },
            outage.as_millis()
        ));
    }
    ensure!(fixture.client.only_sa(ALICE)?.spi_r == before.spi_r, "the client has a new IKE SA");
    Ok(())
}

fn median_setup(fixture: &ClusterFixture) -> Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..SETUPS {
        fixture.client.terminate(ALICE)?;
        let started = Instant::now();
        fixture.client.initiate(ALICE)?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times[SETUPS / 2])
}

/// Moves the tunnel to the leading or the following gateway, injects the fault there, and returns the outage.
fn take_over(fixture: &mut ClusterFixture, probe: &EchoProbe, fault: Fault, leads: bool) -> Result<Duration> {
    let ClusterFixture { client, cluster } = fixture;
    cluster.wait_rebalanced()?;
    let leader = cluster.leader()?;
    let victim = cluster.gateways().find(|edge| (*edge == leader) == leads).context("the witness leads")?;
    let survivor = cluster.gateways().find(|edge| *edge != victim).context("no second gateway")?;
    cluster.move_segment(cluster.segment_of(&client.only_sa(ALICE)?)?, victim)?;
    cluster.wait_no_moves()?;

    let (mark, started) = (cluster.node(survivor).log().len(), Instant::now());
    fault.inject(cluster, victim)?;
    std::thread::sleep(ALONE_FOR);
    probe.wait_for(Instant::now(), 10, TIMEOUT)?;
    let outage = probe.longest_silence(started);
    // The survivor still commits, long after the failed gateway's last acknowledgement.
    client.rekey_child(ALICE)?;
    ensure!(cluster.leader()? == survivor, "the survivor does not lead");
    let log = cluster.node(survivor).log().split_off(mark);
    let lapsed = log.contains("lease expired") || log.contains("lease regained");
    ensure!(!lapsed, "the lease of {survivor} lapsed:\n{log}");
    fault.repair(cluster, victim)?;
    cluster.wait_ready()?;
    Ok(outage)
}
