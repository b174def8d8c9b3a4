//! Three simulated nodes without faults and without the checker, and many clients that only respond.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use crypto::rng::OsRng;
use ipsec::client::udp::{self, Incoming};
use ipsec::client::{Client, ClientCommand, Event, Output};
use ipsec::types::Millis;
use raft::state::{Command, Configure, RunningDigest, State};

use super::Counts;
use crate::client::{self, GATEWAY_TOML};
use crate::host::{NAT_T, SERVICE, Sent};
use crate::libc;
use crate::network::{Delivery, PathQuality};
use crate::world::World;

const NODES: usize = 3;
const FIRST_CLIENT: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 1);
const BALANCE_TIMEOUT_MS: u64 = 20_000;

pub struct Load {
    world: World,
    clients: Vec<Client>,
    digests: [RunningDigest; NODES],
    allocations: u64,
    /// The IKE messages that the clients have received.
    pub received: u64,
    /// The Child SAs that they have replaced.
    pub rekeyed: u64,
}

impl Load {
    /// Forms the cluster, and waits until each node owns its share of the segments.
    pub fn start(dir: &Path, dpd_ms: u64) -> Load {
        let mut world = World::with_machines(1, Some((NODES, false)), dir, false);
        world.clients.clear();
        assert!(world.form(), "the cluster forms");
        let dpd = format!("\"{}s\"", dpd_ms / 1_000);
        world.propose(Command::Configure(Configure {
            expected_revision: 1,
            toml: GATEWAY_TOML.replace("10.99.0.0/24", "10.96.0.0/11").replace("\"0s\"", &dpd),
            files: Default::default(),
            comment: String::new(),
            at: Millis(1),
            by: "edge-1".into(),
        }));
        let is_ready = |world: &World| {
            world
                .members()
                .all(|(_, it)| it.node.gateway.load().revision == 2 && it.node.mailboxes.served() >= 85)
        };
        assert!(world.run_until(BALANCE_TIMEOUT_MS, is_ready), "the segments are balanced");
        world.hosts.iter().for_each(|host| host.disk.detach_checker());
        Load {
            world,
            clients: Vec::new(),
            digests: Default::default(),
            allocations: 0,
            received: 0,
            rekeyed: 0,
        }
    }

    pub fn now(&self) -> u64 {
        self.world.now
    }

    pub fn established(&self) -> u64 {
        self.clients.iter().filter(|client| client.is_up()).count() as u64
    }

    /// Returns the totals so far, without instructions.
    pub fn counts(&self) -> Counts {
        let appended = self.world.hosts.iter().map(|host| host.disk.appended());
        let (entries, bytes) = appended.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        let allocations = self.allocations as f64;
        Counts { instructions: 0.0, allocations, log_bytes: bytes as f64, log_entries: entries as f64 }
    }

    /// Starts the set-up of a new client, and runs for a millisecond.
    pub fn connect(&mut self) {
        let index = self.clients.len() as u32;
        let address = SocketAddr::new(Ipv4Addr::from_bits(FIRST_CLIENT.to_bits() + index).into(), NAT_T);
        let config = client::config(index.into(), address, SERVICE.into(), true);
        let (client, output) = Client::new(config, Millis(self.now()), &mut OsRng);
        self.clients.push(client);
        self.send(output);
        self.run(1);
    }

    /// Starts an exchange of a client, and runs for a millisecond.
    pub fn command(&mut self, index: u64, command: impl FnOnce(&Client) -> ClientCommand) {
        let (now, client) = (Millis(self.now()), &mut self.clients[index as usize]);
        let (_, output) = client.command(command(client), now, &mut OsRng);
        self.send(output);
        self.run(1);
    }

    /// Computes each node's digest, as the daemon does every 10 s.
    pub fn digest(&mut self) {
        for (host, member) in self.world.members() {
            let state = member.cluster.state();
            self.allocations += counted(&mut || _ = self.digests[host].follow(&state));
        }
    }

    pub fn run(&mut self, ms: u64) {
        let mut sent = Vec::new();
        for _ in 0..ms {
            let World { now, hosts, network, .. } = &mut self.world;
            *now += 1;
            network.lock().now = *now;
            network.lock().update_connections();
            network.lock().tapped.clear();
            self.allocations += counted(&mut || hosts.iter_mut().for_each(|host| host.step(*now, &mut sent)));
            sent.drain(..).for_each(|sent| self.receive(sent));
        }
    }

    fn receive(&mut self, sent: Sent) {
        let Sent::Outer { port, to, octets } = sent else { panic!("no client sends inner packets") };
        let (IpAddr::V4(ip), Some(Incoming::Ike(message))) =
            (to.ip(), udp::decode(to, (SERVICE, port).into(), &octets))
        else {
            panic!("the clients get only IKE messages")
        };
        let (now, index) = (Millis(self.now()), ip.to_bits() - FIRST_CLIENT.to_bits());
        let output = self.clients[index as usize].handle(&message, now, &mut OsRng);
        self.received += 1;
        self.send(output.expect("no message is lost or repeated"));
    }

    /// Delivers a client's messages to the owner of their segment, as forwarding in the kernel does.
    fn send(&mut self, output: Output) {
        self.rekeyed +=
            output.events.iter().filter(|it| matches!(it, Event::ChildDown { .. })).count() as u64;
        let state: &State = &self.world.hosts[0].member().expect("the node runs").cluster.state();
        let mut network = self.world.network.lock();
        for datagram in output.datagrams {
            let (port, from) = (datagram.peer.port(), datagram.local);
            let segment = ipsec::ike::segment_of(from, &datagram.octets).expect("it has an IKE header");
            let owner = state.segment(segment).owner.map(|owner| owner.node);
            let host = network.nodes.iter().position(|node| *node == owner).expect("it has an owner");
            network.datagram(PathQuality::GOOD, host, || Delivery::Outer {
                port,
                from,
                octets: udp::encode(&datagram),
            });
        }
    }
}

/// Runs work of the nodes, and returns its number of allocations. callgrind counts only within this function.
#[inline(never)]
fn counted(work: &mut dyn FnMut()) -> u64 {
    let before = libc::allocations();
    work();
    libc::allocations() - before
}
