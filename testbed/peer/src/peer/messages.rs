//! Composes the peer's IKE messages from the gateway's record of the IKE SA.
//!
//! The public values are constant. The peer needs no shared secret, because the record has the resulting keys.

use crypto::Secret;
use crypto::cipher::{Cipher, Protection, SealKey};
use crypto::kex::Group;
use crypto::prf::Prf;
use crypto::rng::Rng;
use ipsec::ike::keys::{self, IntAuth};
use ipsec::policy::{EspProposal, IkeProposal, Selector};
use ipsec::record::{IkeRecord, Purpose, Side};
use ipsec::types::{ChildSpi, MessageId, Spi};
use ipsec::wire::{
    Auth, AuthMethod, ExchangeType, Header, Id, Ke, Message, MessageIdSync, Nonce, Notify, NotifyType,
    Payload, Payloads, Proposal, Sa, Ts,
};

use crate::random::Random;

/// Returns the header of the peer's next request.
pub fn header(record: &IkeRecord, exchange: ExchangeType) -> Header {
    let (spi_i, spi_r) = record.spis();
    let initiator = record.initiator == Side::Peer;
    Header { spi_i, spi_r, exchange, initiator, response: false, message_id: record.expected }
}

/// Encrypts a message, sometimes in fragments.
pub fn seal(record: &IkeRecord, header: Header, payloads: Payloads, random: &mut Random) -> Vec<u8> {
    let keys = &record.keys;
    let (encr, integ) = if header.initiator { keys.sent_by_initiator() } else { keys.sent_by_responder() };
    // The epoch is the upper part of the IV.
    let epoch = random.u32() >> 8;
    let key = SealKey::new(record.suite.protection, encr.as_bytes(), integ.as_bytes(), epoch, random);
    let message = Message { header, payloads, encrypted: None };
    let sealed = message.seal_within(random.pick(&[576, 16_384]), &mut key.expect("the keys fit the suite"));
    sealed.expect("the message fits into 64 fragments")
}

/// Returns SA, Nonce and KE of IKE_SA_INIT, or of an IKE rekey that creates `spi`. They suit a response too.
pub fn ike_sa(spi: Option<Spi>, ke: Ke, nonce: Nonce) -> Payloads {
    let suite =
        IkeProposal::new(protection(), Prf::HmacSha256, ke.group.group().expect("the group is known"));
    Payloads::default().with(Sa::new(vec![Proposal::ike(1, spi, &suite)])).with(nonce).with(ke)
}

pub fn ike_rekey(random: &mut Random) -> Payloads {
    ike_sa(Some(Spi(random.u64() | 1)), public_value(Group::Curve25519), nonce(random))
}

/// Returns the payloads that request or accept a Child SA with these TSi and TSr.
pub fn child_sa([ts_i, ts_r]: [Vec<Selector>; 2], group: Option<Group>, random: &mut Random) -> Payloads {
    // The peer's SPIs need not be distinct.
    let spi = ChildSpi(ChildSpi::FIRST + random.below(1_000) as u32);
    let proposal =
        Proposal::esp(1, spi, &EspProposal::new(protection(), group, Some(false)), group.is_some());
    let mut payloads = Payloads::default().with(Sa::new(vec![proposal])).with(nonce(random));
    group.into_iter().for_each(|group| payloads.push(public_value(group)));
    payloads.with(Payload::TsI(Ts::new(ts_i))).with(Payload::TsR(Ts::new(ts_r)))
}

/// Returns the payloads of a request with the message ID 0 that moves both windows (RFC 6311, 5.1).
pub fn synchronise(record: &IkeRecord, random: &mut Random) -> Payloads {
    let lowest = record.expected.max(record.synchronised.unwrap_or_default());
    let next_request = MessageId(lowest.0 + random.pick(&[1, 1, 1_000]));
    let sync =
        MessageIdSync { nonce: random.u32().to_be_bytes(), next_request, expected: record.next_request };
    Payloads::default().with(Notify::from(sync))
}

/// Returns the response that accepts the gateway's request. `selectors` are TSi and TSr of a Child SA.
pub fn accept(
    record: &IkeRecord,
    purpose: &Purpose,
    (selectors, psk): ([Vec<Selector>; 2], &str),
    random: &mut Random,
) -> Payloads {
    match purpose {
        Purpose::Authenticate(request) => {
            let id = Id::new(&record.peer_id);
            let (psk, message) = (Secret::from_slice(psk.as_bytes()), &request.init_response);
            let (prf, nonce) = (record.suite.prf, &request.child.nonce);
            let data =
                keys::auth_psk(prf, &psk, message, nonce, &record.keys.pr, &id.body(), &IntAuth::default());
            child_sa(selectors, None, random)
                .with(Payload::IdR(id))
                .with(Auth { method: AuthMethod::SHARED_KEY, data: data.as_bytes().to_vec() })
                .with(Notify::bare(NotifyType::IKEV2_MESSAGE_ID_SYNC_SUPPORTED))
        }
        Purpose::NewChild(request) => child_sa(selectors, request.private.as_ref().map(|it| it.0), random),
        Purpose::RekeyChild(request) => child_sa(selectors, request.private.as_ref().map(|it| it.0), random),
        Purpose::RekeyIke(_) => ike_rekey(random),
        Purpose::Routability { cookie } => {
            Payloads::default().with(Notify::new(NotifyType::COOKIE2, cookie.clone()))
        }
        _ => Payloads::default(),
    }
}

/// Returns a valid value of Curve25519 or of a MODP group.
pub fn public_value(group: Group) -> Ke {
    let mut value = vec![0; group.public_len()];
    value[0] = 9;
    Ke::new(group, value)
}

/// The lowest and the highest nonce decide a rekey collision.
pub fn nonce(random: &mut Random) -> Nonce {
    match random.below(3) {
        0 => Nonce(vec![0; 16]),
        1 => Nonce(vec![0xff; 256]),
        _ => Nonce::random(random),
    }
}

fn protection() -> Protection {
    Protection::new(Cipher::AesGcm128, None).expect("the cipher is an AEAD")
}
