//! Tests of the path MTU of a Child SA: reports, their ageing, and the configured limit.

use ipsec::esp::pmtu::REPORT_LIFETIME_MS;
use ipsec::policy::{OuterDf, Sizing};
use node_io::Fragmentation::{self, Allowed, Forbidden, Required};

use super::relay::{OTHER, deliver_frames};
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
        let sizing = Sizing { mtu: Some(mtu), df: OuterDf::Copy };
        env.install(Install { sizing, ..install(child(block(1_000)), path()) });
        report(&mut env, 1_400);
        assert!(fits(&mut env, payload) && !fits(&mut env, payload + 1), "{mtu}");
    }
}

/// Sends three packets with DF and this payload, and returns the fragmentation of the outer packets.
fn outer_df(env: &mut TestWorker, payload: usize) -> [Fragmentation; 3] {
    std::array::from_fn(|_| {
        let core = &mut env.event_loop.core;
        core.send_single(env.clock.now(), &downstream(payload), false);
        let fragmentation = core.ports[1].batch.runs()[0].fragmentation;
        core.flush();
        fragmentation
    })
}

#[test]
fn outer_df_follows_the_setting_before_and_after_a_report() {
    for (df, expected) in [
        (OuterDf::Clear, [Allowed; 3]),
        (OuterDf::Probe, [Allowed, Forbidden, Allowed]),
        (OuterDf::Copy, [Forbidden; 3]),
    ] {
        let mut env = TestWorker::serving(1_000);
        env.install(Install { sizing: Sizing { mtu: None, df }, ..install(child(block(1_000)), path()) });
        assert_eq!(outer_df(&mut env, 1_372), expected, "{df:?}");
        report(&mut env, 1_300);
        assert_eq!(outer_df(&mut env, 1_210), expected, "{df:?} after a report");
        report(&mut env, 576);
        assert_eq!(outer_df(&mut env, 548), [Required; 3], "{df:?}: the outer packet must be fragmented");
    }
}

#[test]
fn configured_mtu_requires_fragments_only_after_a_report() {
    let sizing = Sizing { mtu: Some(600), df: OuterDf::Copy };
    for (reported, expected) in [(1_500, Allowed), (700, Allowed), (620, Required), (600, Required)] {
        let mut env = TestWorker::serving(1_000);
        env.install(Install { sizing, ..install(child(block(1_000)), path()) });
        report(&mut env, reported);
        assert_eq!(outer_df(&mut env, 548), [expected; 3], "{reported}");
    }
}

#[test]
fn sending_node_fragments_as_the_owner_has_chosen() {
    let mut owner = TestWorker::serving(1_000);
    let sizing = Sizing { mtu: None, df: OuterDf::Probe };
    owner.install(Install { sizing, ..install(child(block(1_000)), path()) });
    let (mut detour, mut sender) = (TestWorker::new(), TestWorker::new());
    let [from_owner, from_detour] = [&mut owner, &mut detour].map(|env| {
        env.execute(vec![WorkerCommand::Senders(vec![(path().local.ip(), OTHER)])]);
        env.link()
    });
    for (mtu, payload, expected) in [(1_500, 1_372, Allowed), (1_500, 1_372, Forbidden), (576, 548, Required)]
    {
        report(&mut owner, mtu);
        owner.receive_inner(&downstream(payload));
        deliver_frames(&from_owner, &mut detour);
        sender.inlet.push(&from_detour.take()[0]);
        sender.inlet.flush();
        sender.event_loop.process_inlet(sender.clock.now(), true).unwrap();
        assert_eq!(sender.event_loop.core.ports[1].batch.runs()[0].fragmentation, expected);
        sender.event_loop.core.flush();
    }
}
