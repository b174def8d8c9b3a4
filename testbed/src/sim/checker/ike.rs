//! IKE messages to clients: what belongs to an authenticated IKE SA was committed before, octet for octet.
//!
//! A stale IKE SA is the exception: it sends probes for the peer's message ID without a commit, and answers no request.

use std::collections::HashMap;
use std::net::SocketAddr;

use ipsec::spec::NON_ESP_MARKER;
use ipsec::types::{MessageId, Spi};
use ipsec::wire::{ExchangeType, Header, PayloadType};
use raft::state::{NodeId, Outcome, Touched};

use super::history::Position;
use super::{Invariant, Judge, name_of};

/// Where the IV of an encrypted payload stands in a message that begins with one, and its length.
const IV_AT: usize = 32;
const IV_LEN: usize = 8;

#[derive(Default)]
pub struct Book {
    /// Replies and requests of ours, by our SPI and message ID.
    committed: HashMap<(Spi, MessageId, bool), u64>,
    ivs: HashMap<(Spi, Spi, bool, [u8; IV_LEN]), u64>,
    /// IKE SAs that have been stale, and the position from which they must not answer.
    stale: HashMap<Spi, Position>,
}

impl Judge {
    /// The current branch has reached its discontinuity: all IKE SAs so far are stale in it.
    pub(super) fn retire_ike_sas(&mut self) {
        for record in self.current.state.records() {
            self.ike.stale.entry(record.spi).or_insert(self.history.current(0));
            // The response to this request cannot be used any more, although the client may have acted on it.
            if record.outstanding.is_some() {
                self.restores.damaged.insert(record.spi);
            }
        }
    }

    pub(super) fn replies(&mut self, outcome: &Outcome) {
        for touched in &outcome.touched {
            let Touched::Ike(spi) = *touched else { continue };
            if let Some(record) = self.current.state.record(spi) {
                let reply =
                    record.last_reply.iter().map(|reply| (reply.message_id, true, name_of(&reply.octets)));
                let asked =
                    record.outstanding.iter().map(|asked| (asked.message_id, false, name_of(&asked.octets)));
                for (id, is_reply, octets) in reply.chain(asked) {
                    self.ike.committed.insert((spi, id, is_reply), octets);
                }
            }
            if let Some(farewell) = self.current.state.farewell(spi) {
                let octets = name_of(&farewell.octets);
                self.ike.committed.insert((spi, farewell.message_id, true), octets);
            }
        }
    }

    /// An IKE message leaves for a client, without its marker.
    pub(super) fn ike(&mut self, node: NodeId, to: SocketAddr, message: &[u8]) {
        let Ok((header, first)) = Header::parse(message) else {
            return self.object(
                Invariant::I8,
                format!("node {node} sends {} octets that are no IKE to {to}", message.len()),
            );
        };
        // Without protection it belongs to no SA: INVALID_IKE_SPI, for a message of one that is gone (RFC 7296, 2.21.4).
        // IKE_INTERMEDIATE is in no log either, and each of its messages has keys of its own.
        let before = [ExchangeType::IKE_SA_INIT, ExchangeType::IKE_INTERMEDIATE].contains(&header.exchange);
        if before || first != PayloadType::SK {
            return;
        }
        let mut octets = name_of(message);
        if let Some(iv) = message.get(IV_AT..).and_then(|rest| rest.first_chunk::<IV_LEN>()) {
            let key = (header.spi_i, header.spi_r, header.initiator, *iv);
            if self.ike.ivs.insert(key, octets).is_some_and(|before| before != octets) {
                self.object(
                    Invariant::I1,
                    format!("node {node}: the IV of an IKE message once more with another content"),
                );
            }
        }
        if self.is_planted(Invariant::I3) {
            octets = !octets;
        }
        let ours = header.sender_spi();
        let (state, retired) = (&self.current.state, self.ike.stale.get(&ours).copied());
        let was_stale = retired.is_some() || state.stale().has_ike(ours);
        if was_stale && !header.response && header.exchange == ExchangeType::INFORMATIONAL {
            return;
        }
        if header.response
            && state.record(ours).is_some()
            && retired.is_some_and(|it| self.knows_of(node, it))
        {
            self.object(Invariant::I3, format!("node {node} answers on {ours}, which it knows to be stale"));
        }
        let committed = self.ike.committed.get(&(ours, header.message_id, header.response));
        // A refusal in IKE_AUTH belongs to no SA.
        let is_refusal = header.exchange == ExchangeType::IKE_AUTH && committed.is_none();
        if !is_refusal && committed != Some(&octets) {
            let (id, exchange) = (header.message_id, header.exchange);
            self.object(
                Invariant::I3,
                format!("node {node}: message {id} of {ours}, {exchange:?}, is not what was committed"),
            );
        }
    }

    /// A datagram leaves the service address.
    pub fn outer(&mut self, node: NodeId, port: u16, to: SocketAddr, datagram: &[u8]) {
        self.packets += 1;
        self.note(node.0, datagram);
        self.overhear(datagram);
        if self.tells(datagram) {
            self.object(Invariant::I8, format!("node {node}: an inner packet in clear to {to}"));
        }
        let is_nat_t = port == ipsec::spec::PORT_NAT_T;
        match datagram.strip_prefix(&NON_ESP_MARKER) {
            Some(message) if is_nat_t => self.ike(node, to, message),
            None if is_nat_t && datagram.len() > IV_AT => self.esp(node, to.ip(), datagram),
            _ => self.ike(node, to, datagram),
        }
    }
}
