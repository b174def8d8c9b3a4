//! The moves of a sender without credentials, which may have recorded the peer's messages.

use std::net::SocketAddr;

use crypto::kex::Group;
use crypto::rng::Rng;
use ipsec::datagram::Datagram;
use ipsec::types::{MessageId, Spi};
use ipsec::wire::{ExchangeType, Header, Ke, Message, Nonce, NotifyType, Payload};

use super::script::{AnonymousMove, Role};
use super::selectors::Shape;
use super::{Peer, WRONG_PSK, messages};
use crate::checker::Sender;
use crate::config::{self, FLOODER, GATEWAY_NAT_T};
use crate::gateway::Gateway;

impl Peer {
    pub(super) fn move_anonymously(&mut self, action: AnonymousMove, role: Role, gateway: &mut Gateway) {
        let random = &mut self.random;
        let spoofed = config::spoofed(random);
        match action {
            AnonymousMove::Retransmit => {
                self.history
                    .back()
                    .into_iter()
                    .for_each(|(datagram, sender)| gateway.receive(datagram, *sender));
            }
            AnonymousMove::Replay => {
                let age = random.pick(&[0, 0, 0, 1, 2, 9]);
                if let Some((datagram, sender)) = self.history.iter().nth_back(age) {
                    gateway.receive(&Datagram { peer: spoofed, ..datagram.clone() }, *sender);
                }
            }
            AnonymousMove::StrayHeader => {
                let (spi_i, spi_r) = (Spi(random.u64() | 1), Spi(random.u64() | 1));
                let header =
                    Header::initiator_request(spi_i, spi_r, ExchangeType::INFORMATIONAL, MessageId(2));
                send(&Message::new(header), spoofed, gateway);
            }
            AnonymousMove::WrongKey => self.log_in(role, Shape::Whole, WRONG_PSK, gateway),
            AnonymousMove::InvalidPublicValue => {
                let group = random.pick(&[Group::Curve25519, Group::Curve25519, Group::Modp4096]);
                self.send_init(Ke::new(group, vec![0; group.public_len()]), spoofed, gateway);
            }
            AnonymousMove::Init { is_spoofed, is_expensive } => {
                let group = if is_expensive { Group::Modp4096 } else { Group::Curve25519 };
                let from = if is_spoofed { spoofed } else { SocketAddr::new(FLOODER, 4_500) };
                self.send_init(messages::public_value(group), from, gateway);
            }
        }
    }

    /// Handles a response to the flooder.
    pub(super) fn return_cookie(&mut self, response: &Datagram, gateway: &mut Gateway) {
        let Ok(Message { header, payloads, .. }) = Message::parse(&response.octets) else { return };
        let Some(request) = self.flood.take_if(|request| request.header.spi_i == header.spi_i) else {
            return;
        };
        let Some(cookie) = payloads.notify(NotifyType::COOKIE) else { return };
        let payloads =
            [Payload::from(cookie.clone())].into_iter().chain(request.payloads.iter().cloned()).collect();
        send(&Message { payloads, ..request }, response.local, gateway);
    }

    fn send_init(&mut self, ke: Ke, from: SocketAddr, gateway: &mut Gateway) {
        let header = Header::ike_sa_init(Spi(self.random.u64() | 1));
        let payloads = messages::ike_sa(None, ke, Nonce::random(&mut self.random));
        let request = Message { header, payloads, encrypted: None };
        send(&request, from, gateway);
        if from.ip() == FLOODER {
            self.flood = Some(request);
        }
    }
}

fn send(message: &Message, from: SocketAddr, gateway: &mut Gateway) {
    gateway.receive(&Datagram::new(GATEWAY_NAT_T, from, message.emit()), Sender::Anonymous);
}
