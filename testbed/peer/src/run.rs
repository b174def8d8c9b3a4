//! One run: advances the virtual time, carries datagrams without loss or delay, and acts as the administrator.

use crypto::rng::Rng;
use ipsec::ike::SaCommand;
use ipsec::record::Phase;
use ipsec::types::Millis;

use crate::bystander::Bystander;
use crate::config::{self, BYSTANDER, NEIGHBOURS};
use crate::fault::Fault;
use crate::gateway::Gateway;
use crate::neighbours::Neighbours;
use crate::peer::Peer;
use crate::random::Random;
use crate::report;

/// Long enough for an SA to expire and then to exceed the time for closing.
const END: Millis = Millis(300_000);
const TICK_MS: u64 = 1_000;

/// The ticks between two occasions for a takeover or a `terminate`. A takeover would lose an uncommitted command.
const INTERVENTION_TICKS: u64 = 10;

/// The rounds within one millisecond that count as a busy loop.
const ROUNDS_MAX: u32 = 10_000;

pub fn run(seed: u64) {
    let random = &mut Random::new(seed);
    let mut peer = Peer::new(random);
    let policy = config::gateway(peer.is_dialled(), random);
    let gateway = &mut Gateway::new(policy, Random::new(random.u64()));
    let mut bystander = Bystander::new(Random::new(random.u64()));
    let (has_takeovers, terminates) = (random.one_in(2), random.one_in(2));
    let mut neighbours = Neighbours::new(Random::new(random.u64()));
    let (mut tick, mut rounds) = (1, 0);
    while gateway.now < END && rounds < ROUNDS_MAX {
        let tick_at = Millis(tick * TICK_MS);
        let deadlines = [
            gateway.next_timeout(),
            peer.next_timeout(),
            bystander.next_timeout(),
            neighbours.next_timeout(),
        ];
        let now = deadlines.into_iter().flatten().fold(tick_at, Millis::min).max(gateway.now);
        rounds = if now == gateway.now { rounds + 1 } else { 0 };
        report::set_time(now);
        gateway.advance(now);
        peer.timeout(gateway);
        bystander.timeout(gateway);
        neighbours.timeout(gateway);
        if now == tick_at {
            gateway.check();
            peer.probe_overdue(gateway);
            bystander.tick(gateway);
            neighbours.tick(gateway);
            if tick.is_multiple_of(INTERVENTION_TICKS) {
                match random.below(12) {
                    0 if has_takeovers => gateway.take_over(),
                    1 | 2 if terminates => terminate(gateway, random),
                    _ => {}
                }
            }
            tick += 1;
        }
        while let Some(datagram) = gateway.sent.pop_front() {
            if datagram.peer.ip() == BYSTANDER {
                bystander.receive(&datagram.reversed(), gateway);
            } else if datagram.peer.ip() == NEIGHBOURS {
                neighbours.receive(&datagram.reversed(), gateway);
            } else if !config::is_spoofed(datagram.peer) {
                peer.receive(&datagram.reversed(), gateway);
            }
        }
    }
    report::require(rounds < ROUNDS_MAX, "I14: no timer stays due", format_args!("{rounds} rounds"));
}

/// Terminates one tunnel of the peer through its engine, or all of one identity through the log.
fn terminate(gateway: &mut Gateway, random: &mut Random) {
    let hits_bystander = Fault::TerminatedBystander.is_planted();
    let records = gateway.state.records().filter(|it| (it.connection == "bystander") == hits_bystander);
    let records = records.filter(|it| it.path.peer.ip() != NEIGHBOURS);
    let tunnels: Vec<_> =
        records.filter(|it| it.phase == Phase::Established && !it.children.is_empty()).cloned().collect();
    let Some(record) = random.any(&tunnels) else { return };
    if random.one_in(2) {
        gateway.command(record.spi, SaCommand::Terminate(record.spi));
    } else {
        gateway.terminate(&record.peer_id);
    }
}
