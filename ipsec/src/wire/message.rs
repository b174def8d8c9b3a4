//! A complete IKE message: header and payloads. The Encrypted payload is opened separately, once its keys are known.

use crypto::cipher::{SealError, SealKey};

use super::chain::{self, Payload, Payloads};
use super::encrypted::{self, Encrypted};
use super::error::ParseError;
use super::fragment::Fragment;
use super::header::{self, Header};
use super::notify::Notify;
use super::registry::PayloadType;
use crate::limits::FRAGMENTS_MAX;
use crate::spec::IKE_HEADER_LEN;

/// ```text
///   Message::parse(octets)?            parses cleartext payloads; SK becomes `encrypted`
///     .encrypted → open(octets, key)?  the payloads inside
///   Message::new(header).with(payload)….emit()          in clear (IKE_SA_INIT)
///   Message::new(header).with(payload)….seal(&mut key)  everything inside SK
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    pub header: Header,
    /// The cleartext payloads, which are unauthenticated.
    pub payloads: Payloads,
    /// The final SK or SKF payload, if any.
    pub encrypted: Option<Encrypted>,
}

impl Message {
    /// Creates a message without payloads.
    pub fn new(header: Header) -> Message {
        Message { header, payloads: Payloads::default(), encrypted: None }
    }

    /// Creates a response to `request` that contains only `notify`.
    pub fn notification(request: &Header, notify: Notify) -> Message {
        Message::new(request.reply()).with(notify)
    }

    #[must_use]
    pub fn with(mut self, payload: impl Into<Payload>) -> Message {
        self.payloads.push(payload);
        self
    }

    /// Parses a message from the IKE header on (no marker). The length of `octets` must match the header.
    pub fn parse(octets: &[u8]) -> Result<Message, ParseError> {
        let (header, first) = Header::parse(octets)?;
        let (payloads, encrypted) = chain::parse_clear(first, octets)?;
        Ok(Message { header, payloads, encrypted })
    }

    /// Encodes the message in cleartext, from the IKE header on.
    pub fn emit(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(512);
        self.header.emit(self.payloads.first_type(), &mut out);
        self.payloads.emit(&mut out);
        header::set_length(&mut out);
        out
    }

    /// Encodes the message in the form that AUTH covers; see `encrypted::in_clear`.
    pub fn in_clear(&self) -> Vec<u8> {
        let (mut header, mut inner) = (Vec::new(), Vec::new());
        self.header.emit(PayloadType::SK, &mut header);
        self.payloads.emit(&mut inner);
        encrypted::in_clear(&header, self.payloads.first_type(), &inner)
    }

    /// Encodes the message with all payloads inside SK. Each call uses a new IV from `key`, so keep the result for
    /// retransmission instead of sealing again (RFC 7296, 2.1).
    pub fn seal(&self, key: &mut SealKey) -> Result<Vec<u8>, SealError> {
        let mut inner = Vec::with_capacity(512);
        self.payloads.emit(&mut inner);
        encrypted::emit_sealed(&self.header, self.payloads.first_type(), None, &inner, key)
    }

    /// Like `seal`, for a peer that supports fragmentation (RFC 7383). A message longer than `len_max` octets becomes
    /// several concatenated fragments, which `split_messages` separates.
    //= IK-106
    pub fn seal_within(&self, len_max: usize, key: &mut SealKey) -> Result<Vec<u8>, SealError> {
        let mut inner = Vec::with_capacity(512);
        self.payloads.emit(&mut inner);
        let first = self.payloads.first_type();
        if inner.len() <= encrypted::capacity(key.protection(), len_max, false) {
            return encrypted::emit_sealed(&self.header, first, None, &inner, key);
        }
        let pieces = inner.chunks(encrypted::capacity(key.protection(), len_max, true).max(1));
        let total = u16::try_from(pieces.len()).ok().filter(|total| *total <= FRAGMENTS_MAX);
        let total = total.ok_or(SealError::Layout)?;
        let mut octets = Vec::with_capacity(inner.len() + usize::from(total) * 64);
        for (number, piece) in (1..=total).zip(pieces) {
            let first = if number == 1 { first } else { PayloadType::NONE };
            let fragment = Some(Fragment { number, total });
            octets.extend(encrypted::emit_sealed(&self.header, first, fragment, piece, key)?);
        }
        Ok(octets)
    }
}

/// Splits concatenated messages by the Length field of each header.
pub fn split_messages(octets: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = octets;
    std::iter::from_fn(move || {
        let len = header::declared_length(rest).filter(|len| (IKE_HEADER_LEN..rest.len()).contains(len));
        let (message, after) = rest.split_at(len.unwrap_or(rest.len()));
        rest = after;
        (!message.is_empty()).then_some(message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{MessageId, Spi};
    use crate::wire::{ExchangeType, Reassembly, Vendor, in_clear};
    use crypto::cipher::{OpenKey, Protection};
    use crypto::rng::SeededRng;

    const HEADER: Header = Header::initiator_request(Spi(1), Spi(2), ExchangeType::IKE_AUTH, MessageId(1));

    //= test IK-106
    //= test IK-109
    #[test]
    fn long_message_is_fragmented_within_limit() {
        for protection in Protection::all() {
            let encr = vec![0x11; protection.encr_key_len()];
            let integ = vec![0x22; protection.integ_key_len()];
            let mut seal = SealKey::reference(protection, &encr, &integ, 3, &mut SeededRng::new(7)).unwrap();
            let open = OpenKey::reference(protection, &encr, &integ).unwrap();
            for (payload_len, len_max) in [(10, 500), (440, 500), (500, 500), (5_000, 548), (20_000, 1_248)] {
                let message = Message::new(HEADER).with(Vendor(vec![7; payload_len]));
                let octets = message.seal_within(len_max, &mut seal).unwrap();
                let parts: Vec<&[u8]> = split_messages(&octets).collect();
                assert!(parts.iter().all(|part| part.len() <= len_max), "{protection} {payload_len}");
                if let [whole] = parts[..] {
                    let encrypted = Message::parse(whole).unwrap().encrypted.unwrap();
                    assert_eq!(encrypted.open(whole, &open).as_ref(), Ok(&message.payloads));
                    let inner = encrypted.open_octets(whole, &open).unwrap();
                    assert_eq!(in_clear(whole, encrypted.first, &inner), message.in_clear());
                    continue;
                }
                let mut reassembly: Option<Reassembly> = None;
                let mut whole = None;
                let last = *parts.last().unwrap();
                for part in parts {
                    let encrypted = Message::parse(part).unwrap().encrypted.unwrap();
                    let fragment = encrypted.fragment.unwrap();
                    let piece = encrypted.open_octets(part, &open).unwrap();
                    let reassembly = reassembly.get_or_insert_with(|| Reassembly::new(fragment));
                    whole = reassembly.insert(fragment, encrypted.first, piece).unwrap();
                }
                let (first, inner) = whole.unwrap();
                assert_eq!(Payloads::parse(first, &inner).as_ref(), Ok(&message.payloads));
                assert_eq!(
                    in_clear(last, first, &inner),
                    message.in_clear(),
                    "same as the unfragmented message"
                );
            }
            let oversized = Message::new(HEADER).with(Vendor(vec![7; 40_000]));
            assert!(oversized.seal_within(500, &mut seal).is_err(), "more than FRAGMENTS_MAX fragments");
        }
    }

    /// Checks the exact octets: IKE header, generic header of the Encrypted payload, inner payloads.
    //= test KE-5
    #[test]
    fn in_clear_produces_expected_octets() {
        let octets = Message::new(HEADER).with(Vendor(vec![7, 8])).in_clear();
        let header = "00000000000000010000000000000002 2e 20 23 08 00000001 00000026";
        let expected = format!("{header} 2b 00 000a 00 00 0006 0708").replace(' ', "");
        assert_eq!(hex::encode(octets), expected);
    }

    #[test]
    fn concatenated_messages_are_split_by_length() {
        let one = Message::new(HEADER).with(Vendor(vec![1])).emit();
        let two = Message::new(HEADER).with(Vendor(vec![1, 2])).emit();
        assert_eq!(split_messages(&[&one[..], &two].concat()).collect::<Vec<_>>(), [&one[..], &two]);
        assert_eq!(
            split_messages(&one[..20]).collect::<Vec<_>>(),
            [&one[..20]],
            "a truncated header is returned unchanged"
        );
        assert_eq!(split_messages(&[]).count(), 0);
    }
}
