//! Crafts messages that a client or gateway would never send, under its keys.

use crypto::cipher::{OpenKey, SealKey};
use crypto::rng::Rng;
use ipsec::client::Client;
use ipsec::datagram::Datagram;
use ipsec::record::Side;
use ipsec::types::MessageId;
use ipsec::wire::{ExchangeType, Header, Message, Payloads};

use crate::common::lab::Lab;

/// Seals a message on the client's newest IKE SA, which the client must have initiated.
pub fn seal(
    lab: &mut Lab,
    client: &Client,
    exchange: ExchangeType,
    (response, message_id): (bool, MessageId),
    payloads: Payloads,
) -> Datagram {
    let (spi_i, spi_r, suite, keys) = client.ike_keys().last().unwrap();
    let (encr, integ) = keys.sent_by_initiator();
    let epoch = lab.rng.u32() >> 8;
    let mut seal =
        SealKey::reference(suite.protection, encr.as_bytes(), integ.as_bytes(), epoch, &mut lab.rng).unwrap();
    let header = Header { spi_i, spi_r, exchange, initiator: true, response, message_id };
    let octets = Message { header, payloads, encrypted: None }.seal(&mut seal).unwrap();
    let (local, gateway) = client.path();
    Datagram::new(local, gateway, octets)
}

/// Decrypts a message from the gateway to the client.
pub fn open(client: &Client, datagram: &Datagram) -> Payloads {
    let (_, _, suite, keys) = client.ike_keys().last().unwrap();
    let (encr, integ) = keys.sent_by_responder();
    let open = OpenKey::reference(suite.protection, encr.as_bytes(), integ.as_bytes()).unwrap();
    Message::parse(&datagram.octets).unwrap().encrypted.unwrap().open(&datagram.octets, &open).unwrap()
}

/// Sends a request with these payloads and returns the single response.
pub fn request(
    lab: &mut Lab,
    client: &Client,
    exchange: ExchangeType,
    message_id: MessageId,
    payloads: Payloads,
) -> Payloads {
    let datagram = seal(lab, client, exchange, (false, message_id), payloads);
    let replies = lab.deliver(&datagram);
    let [reply] = &replies[..] else { panic!("one reply: {:?}", lab.drops) };
    open(client, reply)
}

/// Seals a message as the gateway `lab` would on its only IKE SA.
pub fn seal_as_gateway(
    lab: &mut Lab,
    exchange: ExchangeType,
    (response, message_id): (bool, MessageId),
    payloads: Payloads,
) -> Datagram {
    let record = lab.only();
    let ((spi_i, spi_r), initiator) = (record.spis(), record.initiator == Side::Us);
    let (encr, integ) =
        if initiator { record.keys.sent_by_initiator() } else { record.keys.sent_by_responder() };
    let seal =
        SealKey::reference(record.suite.protection, encr.as_bytes(), integ.as_bytes(), 99, &mut lab.rng);
    let header = Header { spi_i, spi_r, exchange, initiator, response, message_id };
    let octets = Message { header, payloads, encrypted: None }.seal(&mut seal.unwrap()).unwrap();
    Datagram::new(record.path.local, record.path.peer, octets)
}
