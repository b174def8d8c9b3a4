//! A client and a gateway, connected by a network that the test controls.

use std::collections::VecDeque;

use crypto::cipher::{OpenKey, SealKey};
use crypto::rng::{Rng, SeededRng};
use ipsec::client::{self, Client};
use ipsec::datagram::Datagram;
use ipsec::ike::SaCommand;
use ipsec::policy::Selector;
use ipsec::record::{ChildRecord, IkeRecord, Phase};
use ipsec::types::{Millis, Segment};
use ipsec::wire::{Header, Message};

use super::gateway;
use super::lab::{Lab, client_config, net};

pub struct World {
    pub client: Client,
    pub gateway: Lab,
    pub rng: SeededRng,
    pub now: Millis,
    /// Both queues hold datagrams as the client sees them.
    pub to_gateway: VecDeque<Datagram>,
    pub to_client: VecDeque<Datagram>,
    pub events: Vec<client::Event>,
    /// Every message sent, for checking that retransmissions are identical.
    pub sent: Vec<Vec<u8>>,
}

pub fn config() -> client::Config {
    client::Config {
        ike: vec![gateway::ike_suite()],
        esp: vec![gateway::esp_suite()],
        ask_ip6: true,
        remote_ts: ["0.0.0.0/0", "::/0"].map(|all| Selector::network(net(all))).into(),
        encapsulate: false,
        initial_contact: true,
        ..client_config("alice")
    }
}

impl World {
    pub fn new(config: client::Config, policy: ipsec::policy::Gateway, seed: u64) -> World {
        let mut rng = SeededRng::new(seed);
        let gateway = Lab::of(policy, Segment(5), seed + 1);
        let now = Millis(gateway.now);
        let (client, output) = Client::new(config, now, &mut rng);
        let mut world = World {
            client,
            gateway,
            rng,
            now,
            to_gateway: VecDeque::new(),
            to_client: VecDeque::new(),
            events: Vec::new(),
            sent: Vec::new(),
        };
        world.take(output);
        world
    }

    /// Creates a world whose client is connected.
    pub fn up(config: client::Config, policy: ipsec::policy::Gateway) -> World {
        let mut world = World::new(config, policy, 11);
        world.settle();
        assert!(world.client.is_up(), "{:?} {:?}", world.events, world.gateway.events);
        world
    }

    /// Delivers messages, and the replies to them, until the network is empty.
    pub fn settle(&mut self) {
        while self.deliver_to_gateway() || self.deliver_to_client() {}
    }

    pub fn deliver_to_gateway(&mut self) -> bool {
        let Some(datagram) = self.to_gateway.pop_front() else { return false };
        let replies = self.gateway.deliver(&datagram);
        self.queue_to_client(replies);
        true
    }

    pub fn deliver_to_client(&mut self) -> bool {
        let Some(datagram) = self.to_client.pop_front() else { return false };
        if let Ok(output) = self.client.handle(&datagram, self.now, &mut self.rng) {
            self.take(output);
        }
        true
    }

    pub fn client_command(&mut self, command: client::ClientCommand) -> bool {
        let (known, output) = self.client.command(command, self.now, &mut self.rng);
        self.take(output);
        known
    }

    /// Passes a command to the client, and settles.
    pub fn run(&mut self, command: client::ClientCommand) {
        self.client_command(command);
        self.settle();
    }

    pub fn gateway_command(&mut self, command: SaCommand) {
        let datagrams = self.gateway.command(command);
        self.queue_to_client(datagrams);
    }

    /// Advances the time on both sides.
    pub fn pass(&mut self, millis: u64) {
        self.now = self.now.after(millis);
        let output = self.client.timeout(self.now, &mut self.rng);
        self.take(output);
        let datagrams = self.gateway.sleep(millis);
        self.queue_to_client(datagrams);
    }

    pub fn take(&mut self, output: client::Output) {
        self.events.extend(output.events);
        self.sent.extend(output.datagrams.iter().map(|datagram| datagram.octets.clone()));
        self.to_gateway.extend(output.datagrams);
    }

    fn queue_to_client(&mut self, datagrams: Vec<Datagram>) {
        self.sent.extend(datagrams.iter().map(|datagram| datagram.octets.clone()));
        self.to_client.extend(datagrams);
    }

    /// Returns the gateway's IKE SAs in phase `Established`.
    pub fn established(&self) -> Vec<std::sync::Arc<IkeRecord>> {
        self.gateway.records.values().filter(|record| record.phase == Phase::Established).cloned().collect()
    }

    /// Asserts that both sides have the same Child SAs and keys, by passing packets in both directions.
    pub fn assert_children_agree(&mut self) {
        let mut theirs: Vec<ChildRecord> =
            self.gateway.records.values().flat_map(|record| record.children.clone()).collect();
        theirs.sort_by_key(|child| child.spi_in);
        let mut ours: Vec<_> =
            self.client.children().iter().map(|child| (child.spi_out, child.spi_in)).collect();
        ours.sort();
        let pairs: Vec<_> = theirs.iter().map(|child| (child.spi_in, child.spi_out)).collect();
        assert_eq!(ours, pairs, "the children of client and gateway");
        let inner = inner_packet();
        for child in &theirs {
            let mut packet = self.seal_as(child, &inner);
            assert_eq!(self.client.open(&mut packet, self.now), Some(&inner[..]), "gateway to client");
        }
        let mut packet = Vec::new();
        assert!(self.client.seal(&inner, &mut packet), "client to gateway");
        let spi = ipsec::wire::esp::Packet::new(&packet).unwrap().spi();
        let child = theirs.iter().find(|child| child.spi_in == spi).expect("an SPI that the gateway knows");
        let keys = (&child.keys.encr_in, &child.keys.integ_in);
        let open = OpenKey::new(child.suite.protection, keys.0.as_bytes(), keys.1.as_bytes()).unwrap();
        let high = child.suite.esn.then_some(0);
        let plain = open.open(high, &mut packet, 8).expect("the gateway's key opens it");
        assert_eq!(&plain[..inner.len()], inner);
    }

    /// Seals a packet as the gateway would on this Child SA. Each call uses a different epoch.
    fn seal_as(&mut self, child: &ChildRecord, inner: &[u8]) -> Vec<u8> {
        let epoch = self.rng.u32() >> 8;
        let (encr, integ) = (child.keys.encr_out.as_bytes(), child.keys.integ_out.as_bytes());
        let protection = child.suite.protection;
        let mut seal = SealKey::new(protection, encr, integ, epoch, &mut self.rng).unwrap();
        let seq = self.client.children().iter().find(|ours| ours.spi_in == child.spi_out);
        let seq = seq.map_or(1, |ours| ours.tunnel.received().0 + 1);
        let pad = (inner.len() + 2).next_multiple_of(protection.align()) - inner.len() - 2;
        let mut packet = child.spi_out.0.to_be_bytes().to_vec();
        packet.extend((seq as u32).to_be_bytes());
        packet.resize(8 + protection.iv_len(), 0);
        packet.extend(inner);
        packet.extend((1..=pad).map(|count| count as u8));
        packet.extend([pad as u8, 4]);
        packet.resize(packet.len() + protection.icv_len(), 0);
        seal.seal(child.suite.esn.then_some((seq >> 32) as u32), &mut packet, 8).unwrap();
        packet
    }

    /// Checks I1 and I3 for IKE: all messages with the same SA, direction and message ID are identical.
    pub fn assert_retransmissions_are_exact(&self) {
        let mut seen = std::collections::BTreeMap::new();
        for octets in &self.sent {
            let header = Header::peek(octets).unwrap();
            // Unencrypted messages precede an SA, or are notifies about an unknown one.
            if Message::parse(octets).unwrap().encrypted.is_none() {
                continue;
            }
            let key = (header.spi_i, header.spi_r, header.initiator, header.response, header.message_id);
            assert_eq!(seen.entry(key).or_insert(octets), &octets, "{header:?}");
        }
    }
}

/// Returns a UDP/IPv4 packet with one byte of payload, from the first pool address to the protected network.
pub fn inner_packet() -> Vec<u8> {
    let ip = [0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0, 10, 99, 0, 1, 10, 10, 0, 1];
    let udp = [0x30, 0x39, 0, 53, 0, 9, 0, 0];
    [&ip[..], &udp, &[0xaa]].concat()
}
