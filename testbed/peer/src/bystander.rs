//! The well-behaved client, which the gateway must serve whatever the generated peer does.
//!
//! It logs in again from time to time. In between, it sends datagrams of two fragments in reverse order, one fragment
//! in each tick, and the server answers each datagram.

use std::net::SocketAddr;

use ipsec::client::{Client, ClientCommand, EndReason, Output};
use ipsec::datagram::Datagram;
use ipsec::types::{Millis, Spi};

use crate::checker::Sender;
use crate::config::{self, BYSTANDER, PSK, SERVER};
use crate::gateway::Gateway;
use crate::packet::{self, Part};
use crate::random::Random;
use crate::report::require;

/// The longest time without an answer from the server. It allows four refused commits in a row, and a takeover.
const UNSERVED_MS_MAX: u64 = 20_000;

pub struct Bystander {
    random: Random,
    client: Option<Client>,
    /// The gateway's takeovers at the last tick.
    takeovers: u32,
    /// The IKE SA for which the gateway holds the last fragment of the current datagram.
    held: Option<Spi>,
    identification: u16,
    served_at: Millis,
}

impl Bystander {
    pub fn new(random: Random) -> Bystander {
        Bystander { random, client: None, takeovers: 0, held: None, identification: 0, served_at: Millis(0) }
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.client.as_ref()?.next_timeout()
    }

    pub fn timeout(&mut self, gateway: &mut Gateway) {
        if let Some(client) = self.client.as_mut().filter(|client| client.is_due(gateway.now)) {
            send(client.timeout(gateway.now, &mut self.random), gateway);
        }
    }

    pub fn receive(&mut self, datagram: &Datagram, gateway: &mut Gateway) {
        let Some(client) = &mut self.client else { return };
        send(client.handle(datagram, gateway.now, &mut self.random).unwrap_or_default(), gateway);
        let end = client.ended().filter(|end| *end != EndReason::WeDeleted);
        require(end.is_none(), "the bystander keeps its tunnel", format_args!("{end:?}"));
    }

    pub fn tick(&mut self, gateway: &mut Gateway) {
        let now = gateway.now;
        if std::mem::replace(&mut self.takeovers, gateway.takeovers) != gateway.takeovers {
            // The new owner has neither half-open SAs nor held fragments.
            self.client.take_if(|client| !client.is_up());
            self.held = None;
        }
        self.client.take_if(|it| it.ended().is_some() || it.is_up() && it.children().is_empty());
        match &mut self.client {
            None => {
                let config = config::client(BYSTANDER, "bystander.test", PSK);
                let (client, output) = Client::new(config, now, &mut self.random);
                self.client = Some(client);
                self.held = None;
                send(output, gateway);
            }
            Some(client) if self.served_at.after(1_000) >= now && self.random.one_in(20) => {
                send(client.command(ClientCommand::Delete, now, &mut self.random).1, gateway);
            }
            Some(_) => {
                if self.exchange_packets(gateway).is_some() {
                    self.served_at = now;
                }
            }
        }
        let unserved_ms = now.since(self.served_at);
        require(
            unserved_ms <= UNSERVED_MS_MAX,
            "the bystander is served",
            format_args!("not for {unserved_ms} ms"),
        );
    }

    /// Sends the next fragment. Returns `Some` if it completes a datagram and the server's answer arrives.
    fn exchange_packets(&mut self, gateway: &mut Gateway) -> Option<()> {
        let client = self.client.as_mut()?;
        let own = SocketAddr::new(*client.addresses().first()?, 7);
        let server = SocketAddr::new(SERVER, 7);
        let held = self.held.take();
        self.identification += u16::from(held.is_none());
        let part = if held.is_some() { Part::First } else { Part::Last };
        let mut esp = Vec::new();
        client.seal(&packet::udp(own, server, part(self.identification))?, &mut esp).then_some(())?;
        let (ike, delivered) = gateway.receive_esp(esp, client.path().0)?;
        let Some(held) = held else {
            self.held = Some(ike);
            return None;
        };
        // Fragments are held for one IKE SA, which a rekey may have replaced.
        let is_complete = delivered == 2 || held != ike;
        require(
            is_complete,
            "I14: held fragments are shared fairly",
            format_args!("{delivered} of 2 delivered"),
        );
        let answer = packet::udp(server, own, Part::Whole)?;
        let mut esp = gateway.send_inner(&answer)?;
        (delivered > 0 && client.open(&mut esp, gateway.now)? == answer).then_some(())
    }
}

fn send(output: Output, gateway: &mut Gateway) {
    for datagram in output.datagrams {
        gateway.receive(&datagram.reversed(), Sender::Keyed);
    }
}
