//! Tests of the path MTU of a Child SA: reports, their ageing, and the configured limit.

use ipsec::esp::pmtu::REPORT_LIFETIME_MS;
use ipsec::policy::Sizing;

use super::*;

/// Returns whether a packet with DF and this payload is sent.
fn fits(env: &mut TestWorker, payload: usize) -> bool {
    env.receive_inner(&downstream(payload));
    !env.nat_t.take().is_empty()
}

fn report(env: &mut TestWorker, octets: usize) {
    env.execute(vec![WorkerCommand::PathMtu { ike: IKE, octets }]);
}

//= test ES-24
#[test]
fn reported_mtu_only_falls_until_it_expires() {
    let mut env = TestWorker::serving(1_000);
    report(&mut env, 1_000);
    report(&mut env, 1_400);
    assert!(fits(&mut env, 900) && !fits(&mut env, 1_000));
    let index = env.event_loop.core.table.select(&Flow::of(&downstream(1)).unwrap()).unwrap();
    let later = env.clock.now().after(REPORT_LIFETIME_MS);
    assert_eq!(env.event_loop.core.table.sealer(index, later).unwrap().child().inner_mtu(), 1_438);
}

#[test]
fn reported_mtu_survives_grant_and_rekey_but_not_move() {
    let mut env = TestWorker::serving(1_000);
    report(&mut env, 1_000);
    env.install(install(child(block(2_000)), path()));
    assert!(!fits(&mut env, 1_000));
    let successor = ChildRecord { spi_in: ChildSpi(OURS.0 + 1), replaces: Some(OURS), ..child(block(1_000)) };
    env.install(install(successor, path()));
    env.execute(vec![WorkerCommand::Remove { child: OURS }]);
    assert!(fits(&mut env, 900) && !fits(&mut env, 1_000));
    let path = Path { peer: address("203.0.113.9:4500"), ..path() };
    env.execute(vec![WorkerCommand::Moved { ike: IKE, path }]);
    assert!(fits(&mut env, 1_000));
}

#[test]
fn configured_mtu_limits_outer_packets_except_those_of_minimum_size() {
    let mut env = TestWorker::serving(1_000);
    for (mtu, payload) in [(1_300, 1_210), (576, 548)] {
        let sizing = Sizing { mtu: Some(mtu), copy_df: true };
        env.install(Install { sizing, ..install(child(block(1_000)), path()) });
        report(&mut env, 1_400);
        assert!(fits(&mut env, payload) && !fits(&mut env, payload + 1), "{mtu}");
    }
}
