//! One IKE SA of the client: its keys, a window of one in each direction, and its request queue.

use std::collections::VecDeque;

use crypto::cipher::{OpenKey, SealKey};
use crypto::kex::PrivateKey;
use crypto::rng::Rng;

use crate::record::{IkeKeys, IkeSuite};
use crate::types::{ChildSpi, MessageId, Millis, Spi};
use crate::wire::{ExchangeType, Header, Message, OpenError, ParseError, Payloads, Reassembly, Sa};

use super::additional_ke::{NegotiatedSa, PendingFollowUp, PendingIntermediate};
use super::auth::PendingAuth;
use super::eap::EapState;
use super::{Ignored, Retransmit};

/// How long a replaced IKE SA waits for the gateway's Delete before the client sends one. The gateway may be
/// unreachable for a while, and then still needs the old SA to get the response to its rekey.
const REPLACED_MS: u64 = 120_000;

/// The keys of an IKE SA never leave this process, so one epoch is enough.
const EPOCH: u32 = 0;

pub(super) struct IkeSa {
    pub spi: Spi,
    pub peer_spi: Spi,
    /// Whether the client is the original initiator. False after a gateway-initiated rekey.
    pub is_initiator: bool,
    pub suite: IkeSuite,
    pub keys: IkeKeys,
    pub phase: IkePhase,
    /// When to send a Delete for a `Replaced` SA that the gateway has not deleted.
    pub delete_at: Option<Millis>,
    pub outstanding: Option<Outstanding>,
    pub queue: VecDeque<QueuedRequest>,
    /// The length above which messages are fragmented; `None` if the gateway does not support fragmentation.
    pub len_max: Option<usize>,
    /// The link data and state of a gateway-initiated SA that awaits another key exchange.
    pub awaited: Option<(Vec<u8>, NegotiatedSa)>,
    seal: SealKey,
    open: OpenKey,
    /// The message being reassembled: whether it is a response, its message ID, and its fragments.
    partial: Option<(bool, MessageId, Reassembly)>,
    next_request: MessageId,
    expected: MessageId,
    last_reply: Option<(MessageId, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IkePhase {
    Live,
    /// Replaced by a rekey, and awaiting deletion.
    Replaced,
}

/// A request that waits for the window to become free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueuedRequest {
    Liveness,
    RekeyChild(ChildSpi),
    RekeyIke,
    DeleteChild(ChildSpi),
    DeleteIke,
    /// Notifies the gateway of the new address.
    Update,
    /// Notifies the gateway, once, that its authentication failed.
    Reject,
}

impl QueuedRequest {
    pub fn changes_sas(self) -> bool {
        matches!(self, QueuedRequest::RekeyChild(_) | QueuedRequest::RekeyIke | QueuedRequest::DeleteChild(_))
    }
}

/// A request that awaits its response.
pub(super) struct Outstanding {
    pub message_id: MessageId,
    pub state: RequestState,
    pub repeat: Retransmission,
}

/// The purpose of a request, with the state needed to process its response.
pub(super) enum RequestState {
    Authentication(Box<PendingAuth>),
    LogIn(Box<EapState>),
    Exchange(Box<PendingIntermediate>),
    FollowUp(Box<PendingFollowUp>),
    Liveness,
    DeleteIke,
    DeleteChild(ChildSpi),
    RekeyChild(Box<RekeyChild>),
    RekeyIke(Box<RekeyIke>),
    Update { cookie: Vec<u8> },
    Reject,
}

/// The SPI that stands for the old Child SA in a request for a new one. No SA has it.
pub(super) const NO_CHILD: ChildSpi = ChildSpi(0);

pub(super) struct RekeyChild {
    pub old: ChildSpi,
    pub spi_in: ChildSpi,
    pub nonce: Vec<u8>,
    pub private: Option<PrivateKey>,
    pub offer: Sa,
    /// Set on a rekey collision: the lower nonce of the gateway's exchange, and the local SPI of the SA that it
    /// created.
    pub collision: Option<(Vec<u8>, ChildSpi)>,
}

pub(super) struct RekeyIke {
    pub spi: Spi,
    pub nonce: Vec<u8>,
    pub private: PrivateKey,
    pub offer: Sa,
    /// As in `RekeyChild`, with the local SPI of the IKE SA that the gateway's exchange created.
    pub collision: Option<(Vec<u8>, Spi)>,
}

/// A request that is retransmitted unchanged until a response arrives (RFC 7296, 2.1).
pub(super) struct Retransmission {
    pub at: Millis,
    octets: Vec<u8>,
    wait_ms: u64,
    tries: u32,
}

impl Retransmission {
    pub fn new(octets: Vec<u8>, retransmit: &Retransmit, now: Millis) -> Retransmission {
        Retransmission { at: now.after(retransmit.first_ms), octets, wait_ms: retransmit.first_ms, tries: 0 }
    }

    /// Returns the request for retransmission, or `None` once the tries are exhausted.
    //= IK-14
    pub fn retry(&mut self, retransmit: &Retransmit, now: Millis) -> Option<Vec<u8>> {
        if self.tries >= retransmit.tries {
            return None;
        }
        self.tries += 1;
        self.wait_ms = self.wait_ms * retransmit.percent / 100;
        self.at = now.after(self.wait_ms);
        Some(self.octets.clone())
    }
}

/// The classification of a message received on an IKE SA.
pub(super) enum Received {
    /// A new request: its payloads, or the error from parsing them.
    Request(Result<Payloads, ParseError>),
    /// A retransmitted request, with the stored response to resend.
    Repeated(Vec<u8>),
    Response(Outstanding, Result<Payloads, ParseError>),
    /// A fragment of a message that is still incomplete.
    Fragment,
}

impl IkeSa {
    /// Returns `None` if the keys do not match the suite, which would be an internal error.
    pub fn new(
        (spi, peer_spi): (Spi, Spi),
        is_initiator: bool,
        suite: IkeSuite,
        keys: IkeKeys,
        first_request: MessageId,
        rng: &mut dyn Rng,
    ) -> Option<IkeSa> {
        let (sent, received) = if is_initiator {
            (keys.sent_by_initiator(), keys.sent_by_responder())
        } else {
            (keys.sent_by_responder(), keys.sent_by_initiator())
        };
        let protection = suite.protection;
        let seal = SealKey::reference(protection, sent.0.as_bytes(), sent.1.as_bytes(), EPOCH, rng).ok()?;
        let open = OpenKey::reference(protection, received.0.as_bytes(), received.1.as_bytes()).ok()?;
        Some(IkeSa {
            spi,
            peer_spi,
            is_initiator,
            suite,
            keys,
            phase: IkePhase::Live,
            delete_at: None,
            outstanding: None,
            queue: VecDeque::new(),
            len_max: None,
            awaited: None,
            seal,
            open,
            partial: None,
            next_request: first_request,
            expected: MessageId(0),
            last_reply: None,
        })
    }

    /// Marks the SA as replaced, and schedules a Delete in case neither side sends the expected one.
    pub fn mark_replaced(&mut self, now: Millis) {
        self.phase = IkePhase::Replaced;
        self.delete_at.get_or_insert(now.after(REPLACED_MS));
    }

    pub fn enqueue(&mut self, request: QueuedRequest) {
        if !self.queue.contains(&request) {
            self.queue.push_back(request);
        }
    }

    /// Encodes a request with the next message ID and records it as outstanding.
    //= IK-13
    //= IK-16
    pub fn request(
        &mut self,
        exchange: ExchangeType,
        payloads: Payloads,
        state: RequestState,
        (retransmit, now): (&Retransmit, Millis),
    ) -> Option<Vec<u8>> {
        assert!(self.outstanding.is_none(), "the window size is one");
        let message_id = self.next_request;
        let header = self.header(exchange, message_id, false);
        let octets = self.seal(Message { header, payloads, encrypted: None })?;
        self.next_request = message_id.next()?;
        let repeat = Retransmission::new(octets.clone(), retransmit, now);
        self.outstanding = Some(Outstanding { message_id, state, repeat });
        Some(octets)
    }

    /// Encodes the response to the request that `receive` returned last.
    pub fn reply(&mut self, request: &Header, payloads: Payloads) -> Option<Vec<u8>> {
        let octets = self.seal(Message { header: request.reply(), payloads, encrypted: None })?;
        self.last_reply = Some((request.message_id, octets.clone()));
        Some(octets)
    }

    fn seal(&mut self, message: Message) -> Option<Vec<u8>> {
        let octets = match self.len_max {
            Some(len_max) => message.seal_within(len_max, &mut self.seal),
            None => message.seal(&mut self.seal),
        };
        octets.ok()
    }

    /// Checks and opens a message, and advances the window of its direction.
    //= IK-15
    //= IK-17
    //= IK-96
    pub fn receive(&mut self, header: &Header, octets: &[u8], skips_ids: bool) -> Result<Received, Ignored> {
        if header.response {
            let id = self.outstanding.as_ref().map(|outstanding| outstanding.message_id);
            if id != Some(header.message_id) {
                return Err(Ignored::Unsolicited);
            }
            let Some(payloads) = self.open(header, octets)? else { return Ok(Received::Fragment) };
            let outstanding = self.outstanding.take().ok_or(Ignored::Unsolicited)?;
            return Ok(Received::Response(outstanding, payloads));
        }
        if let Some((id, reply)) = &self.last_reply
            && *id == header.message_id
        {
            let reply = reply.clone();
            return self.open(header, octets).map(|_| Received::Repeated(reply));
        }
        if header.message_id < self.expected || header.message_id > self.expected && !skips_ids {
            return Err(Ignored::Window);
        }
        let Some(payloads) = self.open(header, octets)? else { return Ok(Received::Fragment) };
        self.expected = header.message_id.next().ok_or(Ignored::Window)?;
        Ok(Received::Request(payloads))
    }

    /// Opens a message and returns its payloads, or `None` if more fragments are needed.
    fn open(
        &mut self,
        header: &Header,
        octets: &[u8],
    ) -> Result<Option<Result<Payloads, ParseError>>, Ignored> {
        let message = Message::parse(octets).map_err(|_| Ignored::Malformed)?;
        let encrypted = message.encrypted.ok_or(Ignored::Malformed)?;
        let Some(fragment) = encrypted.fragment else {
            return match encrypted.open(octets, &self.open) {
                Ok(payloads) => Ok(Some(Ok(payloads))),
                Err(OpenError::Inner(error)) => Ok(Some(Err(error))),
                Err(OpenError::Integrity | OpenError::Fragment) => Err(Ignored::Integrity),
            };
        };
        let piece = encrypted.open_octets(octets, &self.open).map_err(|_| Ignored::Integrity)?;
        let which = (header.response, header.message_id);
        let known = self.partial.take().filter(|(response, id, _)| (*response, *id) == which);
        let mut reassembly = known.map_or_else(|| Reassembly::new(fragment), |(.., reassembly)| reassembly);
        let whole = match reassembly.accepts(fragment) {
            true => reassembly.insert(fragment, encrypted.first, piece).map_err(|_| Ignored::Malformed)?,
            false => None,
        };
        if whole.is_none() {
            self.partial = Some((which.0, which.1, reassembly));
        }
        Ok(whole.map(|(first, chain)| Payloads::parse(first, &chain)))
    }

    /// Returns the initiator's and the responder's SPI, in header order.
    pub fn spis(&self) -> (Spi, Spi) {
        if self.is_initiator { (self.spi, self.peer_spi) } else { (self.peer_spi, self.spi) }
    }

    pub fn next_request(&self) -> MessageId {
        self.next_request
    }

    pub fn header(&self, exchange: ExchangeType, message_id: MessageId, response: bool) -> Header {
        let (spi_i, spi_r) = self.spis();
        Header { spi_i, spi_r, exchange, initiator: self.is_initiator, response, message_id }
    }
}

impl std::fmt::Debug for IkeSa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "IkeSa({} with {}, {:?})", self.spi, self.peer_spi, self.phase)
    }
}
