//! Packets without an SA that trigger a connection.

use node_config::{GatewaySource, compile};

use super::*;
use crate::traps::Trap;

const TEXT: &str = r#"
version = 1
[connections.branch]
local  = { id = "gw", auth = "psk" }
remote = { address = "198.51.100.9", id = "branch", auth = "psk" }
start  = "trap"
[connections.branch.children.net]
local_ts  = ["10.1.0.0/16"]
remote_ts = ["10.9.0.0/24"]
[secrets.branch]
ids = ["branch"]
psk = "a pre-shared key in the file"
"#;

fn traps() -> Vec<Trap> {
    let source = GatewaySource { toml: TEXT.to_owned(), ..GatewaySource::default() };
    Trap::from_config(&compile(&source, 1).unwrap())
}

fn worker_with_traps() -> TestWorker {
    TestWorker::serving_all(WorkerCommand::Traps(traps()))
}

fn triggered(env: &mut TestWorker) -> Vec<String> {
    let names = |report| match report {
        WorkerReport::TrapsTriggered(traps) => traps.iter().map(|trap| trap.connection.to_string()).collect(),
        _ => vec![],
    };
    env.reported().into_iter().flat_map(names).collect()
}

#[test]
fn packet_waits_for_connection_it_triggers() {
    let mut env = worker_with_traps();
    for payload in [100, 200] {
        env.receive_inner(&downstream(payload));
    }
    assert_eq!(triggered(&mut env), ["branch"], "reported once for both packets");
    assert!(env.client_opens().is_empty());
    env.execute(vec![install_command(block(1_000))]);
    assert_eq!(env.client_opens(), [downstream(100), downstream(200)], "in order");
    assert_eq!(env.dropped(DropReason::NoPolicy), 0);
}

#[test]
fn unmatched_and_expired_packets_are_dropped() {
    let mut env = worker_with_traps();
    env.receive_inner(&udp([10, 1, 2, 3], [10, 8, 0, 7], 10, true));
    assert_eq!((triggered(&mut env).len(), env.dropped(DropReason::NoPolicy)), (0, 1), "no trap matches");
    env.receive_inner(&downstream(100));
    env.clock.advance(1_000);
    env.run_once();
    assert_eq!((triggered(&mut env).len(), env.dropped(DropReason::NoPolicy)), (1, 2));
    env.receive_inner(&downstream(100));
    assert_eq!(triggered(&mut env).len(), 1, "the next packet triggers the trap again");
}

/// The packet matches a different connection here than on the node that relayed it.
#[test]
fn relayed_packet_is_not_relayed_again_by_trap() {
    let segment = traps()[0].segment;
    let other = Some(Owner { node: Some(relay::OTHER), epoch: EPOCH });
    let mut env = TestWorker::new();
    env.execute(vec![
        WorkerCommand::Serve { segment: SEGMENT, epoch: EPOCH },
        WorkerCommand::Owners(vec![(segment, other)]),
        WorkerCommand::Traps(traps()),
    ]);
    let socket = env.link();
    assert_ne!(segment, SEGMENT);
    env.receive_inner(&downstream(100));
    assert_eq!(socket.take().len(), 1, "local packets are relayed to the initiating node");
    env.inlet.push(&INNER.frame(&downstream(100)));
    env.inlet.flush();
    env.run_once();
    assert_eq!((socket.take().len(), env.relay_dropped(RelayDrop::Hops)), (0, 1));
}

#[test]
fn packets_for_a_narrowed_child_are_sampled_and_dropped() {
    let mut env = TestWorker::serving_all(WorkerCommand::Narrowed(traps()));
    for payload in [100, 200] {
        env.receive_inner(&downstream(payload));
    }
    assert_eq!((triggered(&mut env), env.dropped(DropReason::NoPolicy)), (vec!["branch".to_owned()], 2));
}

#[test]
fn busy_port_does_not_take_the_reports_of_another() {
    let mut env = TestWorker::serving_all(WorkerCommand::Narrowed(traps()));
    for port in [53_u16, 53, 123] {
        let mut packet = downstream(100);
        packet[22..24].copy_from_slice(&port.to_be_bytes());
        env.receive_inner(&packet);
    }
    assert_eq!(triggered(&mut env).len(), 2);
}

#[test]
fn port_scan_does_not_take_the_reports_of_another_host() {
    let mut env = TestWorker::serving_all(WorkerCommand::Narrowed(traps()));
    for port in 1..=20_u16 {
        let mut packet = downstream(100);
        packet[22..24].copy_from_slice(&port.to_be_bytes());
        env.receive_inner(&packet);
    }
    assert_eq!(triggered(&mut env).len(), 13);
    env.receive_inner(&udp([10, 1, 2, 3], [10, 9, 0, 8], 100, true));
    assert_eq!(triggered(&mut env).len(), 1);
}
