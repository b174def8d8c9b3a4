//! Encryption and decryption of protected messages, with fragmentation and reassembly (RFC 7383).
//!
//! ```text
//!   whole     decrypt ───────────────────────────────────> Decrypted
//!   fragment  needed? ─> decrypt ─> store ─> complete? ──> Decrypted
//! ```
//!
//! Reassembly state is bounded per segment, in bytes and in time. It is lost with the owner, which is safe because the
//! peer retransmits all fragments until it gets a response. The fragments of a reply are committed concatenated, so any
//! node can retransmit them unchanged.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crypto::cipher::{OpenKey, SealKey};
use crypto::kex::Group;

use crate::limits;
use crate::rate::source_prefix;
use crate::spec::{NON_ESP_MARKER, PORT_NAT_T, UDP_HEADER_LEN};
use crate::types::{MessageId, Millis, Spi};
use crate::wire::{Header, Message, OpenError, ParseError, PayloadType, Payloads, Reassembly, in_clear};

use super::DropReason;

const IPV4_HEADER_LEN: usize = 20;
const IPV6_HEADER_LEN: usize = 40;

/// The content of an authenticated message.
pub(super) struct Decrypted {
    /// A parse error here may be reported to the peer.
    pub payloads: Result<Payloads, ParseError>,
    /// The length of the longest fragment, if the message was fragmented.
    pub longest: Option<usize>,
    /// The type of the first payload, and the plaintext of all payloads.
    chain: (PayloadType, Vec<u8>),
}

impl Decrypted {
    fn new(chain: (PayloadType, Vec<u8>), longest: Option<usize>) -> Decrypted {
        Decrypted { payloads: Payloads::parse(chain.0, &chain.1), longest, chain }
    }

    /// Estimates the CPU time of handling the message, in microseconds: its length, its key exchange and its certificates.
    pub fn work_us(&self) -> u64 {
        let Ok(payloads) = &self.payloads else { return limits::work::MESSAGE_US };
        let exchange_us = payloads.ke().and_then(|ke| ke.group.group()).map_or(0, Group::cost_us);
        let certificates = payloads.certs().count().min(limits::CERTIFICATES_MAX) as u64;
        limits::work::of_message(self.chain.1.len())
            + exchange_us
            + certificates * limits::work::CERTIFICATE_US
    }

    /// Returns the whole message in the form that AUTH covers. `octets` is the datagram that completed it.
    pub fn in_clear(&self, octets: &[u8]) -> Vec<u8> {
        in_clear(octets, self.chain.0, &self.chain.1)
    }
}

/// Partly received messages, by our SPI and the response flag: one request and one response per IKE SA.
#[derive(Default)]
pub(super) struct Fragments(BTreeMap<(Spi, bool), Partial>);

struct Partial {
    message_id: MessageId,
    source: IpAddr,
    started: Millis,
    longest: usize,
    reassembly: Reassembly,
}

impl Fragments {
    /// Verifies and decrypts a message. Returns `None` if more fragments are needed. `peer` is the address of
    /// the IKE SA, since the source of a fragment is only claimed.
    //= IK-96
    //= IK-108
    pub fn open(
        &mut self,
        header: &Header,
        octets: &[u8],
        (key, peer): (&OpenKey, SocketAddr),
        now: Millis,
    ) -> Result<Option<Decrypted>, DropReason> {
        let message = Message::parse(octets).map_err(|_| DropReason::Malformed)?;
        let encrypted = message.encrypted.ok_or(DropReason::Malformed)?;
        let slot = (header.receiver_spi(), header.response);
        let Some(fragment) = encrypted.fragment else {
            let decrypted = match encrypted.open_octets(octets, key) {
                Ok(chain) => Decrypted::new((encrypted.first, chain), None),
                Err(OpenError::Inner(error)) => {
                    Decrypted { payloads: Err(error), longest: None, chain: (encrypted.first, Vec::new()) }
                }
                Err(OpenError::Integrity | OpenError::Fragment) => return Err(DropReason::Integrity),
            };
            //= IK-110
            self.0.remove(&slot);
            return Ok(Some(decrypted));
        };
        let known = self.0.get(&slot).filter(|partial| partial.message_id == header.message_id);
        if known.is_some_and(|partial| !partial.reassembly.accepts(fragment)) {
            return Err(DropReason::Fragment);
        }
        let is_new = known.is_none();
        let piece = encrypted.open_octets(octets, key).map_err(|error| match error {
            OpenError::Integrity | OpenError::Fragment => DropReason::Integrity,
            OpenError::Inner(_) => DropReason::Malformed,
        })?;
        if is_new {
            self.0.remove(&slot);
        }
        let partial = self.0.entry(slot).or_insert_with(|| Partial {
            message_id: header.message_id,
            source: source_prefix(peer.ip()),
            started: now,
            longest: 0,
            reassembly: Reassembly::new(fragment),
        });
        partial.longest = partial.longest.max(octets.len());
        let longest = Some(partial.longest);
        match partial.reassembly.insert(fragment, encrypted.first, piece) {
            Ok(None) => {
                self.make_room(slot);
                Ok(None)
            }
            Ok(Some(chain)) => {
                self.0.remove(&slot);
                Ok(Some(Decrypted::new(chain, longest)))
            }
            Err(_) => {
                self.0.remove(&slot);
                Err(DropReason::Malformed)
            }
        }
    }

    /// While over the limit, evicts the oldest partial message of the source that holds the most bytes, but never `kept`.
    fn make_room(&mut self, kept: (Spi, bool)) {
        while self.bytes() > limits::REASSEMBLY_PER_SEGMENT {
            let mut held: BTreeMap<IpAddr, usize> = BTreeMap::new();
            self.0.values().for_each(|it| *held.entry(it.source).or_default() += it.reassembly.cost());
            let others = self.0.iter().filter(|(slot, _)| **slot != kept);
            let Some((&slot, _)) = others.min_by_key(|(_, it)| (Reverse(held[&it.source]), it.started))
            else {
                return;
            };
            self.0.remove(&slot);
        }
    }

    pub fn bytes(&self) -> usize {
        self.0.values().map(|partial| partial.reassembly.cost()).sum()
    }

    pub fn expire(&mut self, now: Millis) {
        self.0.retain(|_, partial| now.since(partial.started) < limits::HALF_OPEN_MS);
    }

    pub fn next_expiry(&self) -> Option<Millis> {
        self.0.values().map(|partial| partial.started.after(limits::HALF_OPEN_MS)).min()
    }
}

/// Seals a message, fragmenting it if it is long and the peer supports that. `longest` is the peer's longest fragment;
/// anything longer may not get through.
//= IK-106
//= IK-109
//= EX-1
pub(super) fn seal(
    message: &Message,
    local: SocketAddr,
    fragmentation: bool,
    longest: Option<usize>,
    key: &mut SealKey,
) -> Option<Vec<u8>> {
    if !fragmentation {
        return message.seal(key).ok();
    }
    let headers = headers_len(local);
    let len_max = longest.unwrap_or(usize::MAX).min(limits::FRAGMENT_PACKET_LEN - headers);
    message.seal_within(len_max.max(limits::FRAGMENT_PACKET_LEN_MIN - headers), key).ok()
}

/// Returns the length of the headers that precede the IKE header in a packet.
fn headers_len(local: SocketAddr) -> usize {
    let ip = match local.ip().to_canonical() {
        IpAddr::V4(_) => IPV4_HEADER_LEN,
        IpAddr::V6(_) => IPV6_HEADER_LEN,
    };
    ip + UDP_HEADER_LEN + if local.port() == PORT_NAT_T { NON_ESP_MARKER.len() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Fragment;

    #[test]
    fn source_that_fills_the_table_loses_its_own_messages() {
        for (count, len) in [(9, 31_000), (32, 7_900)] {
            let mut fragments = Fragments::default();
            let mut receive = |spi: u64, host: u8, len: usize| {
                let (fragment, slot) = (Fragment { number: 1, total: 2 }, (Spi(spi), false));
                let mut reassembly = Reassembly::new(fragment);
                reassembly.insert(fragment, PayloadType::NONE, vec![0; len]).unwrap();
                let (source, started) = ([203, 0, 113, host].into(), Millis(spi));
                fragments.0.insert(
                    slot,
                    Partial { message_id: MessageId(1), source, started, longest: 0, reassembly },
                );
                fragments.make_room(slot);
            };
            receive(1, 1, 16_000);
            (0..count).for_each(|n| receive(2 + n, 9, len));
            receive(100, 2, 16_000);
            assert!([1, 100].iter().all(|spi| fragments.0.contains_key(&(Spi(*spi), false))));
            assert!(fragments.bytes() <= limits::REASSEMBLY_PER_SEGMENT);
        }
    }
}
