//! The chain of payloads (RFC 7296, 3.2), in clear or inside SK.
//!
//! ```text
//!   next payload (1) | critical (1 bit), reserved | length (2), these four octets included | body
//! ```
//!
//! Each payload gives the type of the next one; the IKE header or SK gives the first. Payloads may appear in any order,
//! but SK must be last. Unknown payloads are skipped unless marked critical. Duplicates of single-instance payloads are
//! rejected, because two parsers could interpret them differently.

use super::encrypted::Encrypted;
use super::error::{Malformed, ParseError, TRUNCATED};
use super::fragment::Fragment;
use super::reader::{Reader, put_length};
use super::registry::{NotifyType, PayloadType};
use super::{Auth, Cert, CertReq, Config, Delete, Eap, Id, Ke, Nonce, Notify, Sa, Ts, Vendor};
use crate::limits::PAYLOADS_MAX;
use crate::spec::{IKE_HEADER_LEN, PAYLOAD_HEADER_LEN};

const CRITICAL: u8 = 0x80;

/// Declares `Payload` from `TYPE => Variant(Body)` rows. Each body has `parse` and `emit`.
macro_rules! payloads {
    ($($kind:ident => $variant:ident($body:ident),)*) => {
        /// A parsed payload.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Payload { $($variant($body),)* }

        impl Payload {
            pub fn kind(&self) -> PayloadType {
                match self { $(Payload::$variant(_) => PayloadType::$kind,)* }
            }

            /// Parses the body of one payload. Returns `None` for an unknown type.
            pub fn parse(kind: PayloadType, body: &[u8]) -> Result<Option<Payload>, Malformed> {
                Ok(Some(match kind {
                    $(PayloadType::$kind => Payload::$variant($body::parse(body)?),)*
                    _ => return Ok(None),
                }))
            }

            /// Appends the body, without the generic header.
            pub fn emit_body(&self, out: &mut Vec<u8>) {
                match self { $(Payload::$variant(inner) => inner.emit(out),)* }
            }
        }
    };
}

payloads! {
    SA => Sa(Sa),
    KE => Ke(Ke),
    IDi => IdI(Id),
    IDr => IdR(Id),
    CERT => Cert(Cert),
    CERTREQ => CertReq(CertReq),
    AUTH => Auth(Auth),
    NONCE => Nonce(Nonce),
    NOTIFY => Notify(Notify),
    DELETE => Delete(Delete),
    VENDOR => Vendor(Vendor),
    TSi => TsI(Ts),
    TSr => TsR(Ts),
    CP => Config(Config),
    EAP => Eap(Eap),
}

/// The payloads of a message, in wire order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Payloads(Vec<Payload>);

macro_rules! one_of_a_kind {
    ($($(#[$doc:meta])* $method:ident: $variant:ident($type:ty))*) => {
        $($(#[$doc])* pub fn $method(&self) -> Option<&$type> {
            self.0.iter().find_map(|payload| match payload {
                Payload::$variant(inner) => Some(inner),
                _ => None,
            })
        })*
    };
}

macro_rules! any_number {
    ($($(#[$doc:meta])* $method:ident: $variant:ident($type:ty))*) => {
        $($(#[$doc])* pub fn $method(&self) -> impl Iterator<Item = &$type> {
            self.0.iter().filter_map(|payload| match payload {
                Payload::$variant(inner) => Some(inner),
                _ => None,
            })
        })*
    };
}

impl Payloads {
    one_of_a_kind! {
        sa: Sa(Sa)
        ke: Ke(Ke)
        id_i: IdI(Id)
        id_r: IdR(Id)
        auth: Auth(Auth)
        nonce: Nonce(Nonce)
        ts_i: TsI(Ts)
        ts_r: TsR(Ts)
        config: Config(Config)
        eap: Eap(Eap)
    }

    any_number! {
        notifies: Notify(Notify)
        deletes: Delete(Delete)
        certs: Cert(Cert)
        cert_reqs: CertReq(CertReq)
        vendors: Vendor(Vendor)
    }

    /// Returns the first notify of this type.
    pub fn notify(&self, kind: NotifyType) -> Option<&Notify> {
        self.notifies().find(|notify| notify.kind == kind)
    }

    pub fn has_notify(&self, kind: NotifyType) -> bool {
        self.notify(kind).is_some()
    }

    /// Returns the first error notify, known or not. In a response it means that the request failed (RFC 7296, 3.10.1).
    //= IK-10
    pub fn error(&self) -> Option<&Notify> {
        self.notifies().find(|notify| notify.kind.is_error())
    }

    pub fn push(&mut self, payload: impl Into<Payload>) {
        self.0.push(payload.into());
    }

    #[must_use]
    pub fn with(mut self, payload: impl Into<Payload>) -> Payloads {
        self.push(payload);
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Payload> {
        self.0.iter()
    }

    pub fn first_type(&self) -> PayloadType {
        self.0.first().map_or(PayloadType::NONE, Payload::kind)
    }

    /// Parses the decrypted contents of SK; `first` is SK's Next Payload. A nested SK is rejected.
    pub fn parse(first: PayloadType, octets: &[u8]) -> Result<Payloads, ParseError> {
        let mut payloads = Payloads::default();
        let mut walk = Walk::new(first, octets);
        while let Some(part) = walk.step()? {
            if matches!(part.kind, PayloadType::SK | PayloadType::SKF) {
                return Err(invalid(part.kind, Malformed("nested Encrypted payload")));
            }
            payloads.push_parsed(&part)?;
        }
        walk.end()?;
        Ok(payloads)
    }

    /// Appends the chain. Reserved octets and the critical bit are zero (RFC 7296, 2.5).
    //= IK-7
    pub fn emit(&self, out: &mut Vec<u8>) {
        for (index, payload) in self.0.iter().enumerate() {
            let next = self.0.get(index + 1).map_or(PayloadType::NONE, Payload::kind);
            let from = out.len();
            out.extend([next.0, 0, 0, 0]);
            payload.emit_body(out);
            put_length(out, from, from + 2);
        }
    }

    /// Parses one payload and appends it.
    //= IK-8
    fn push_parsed(&mut self, part: &Part<'_>) -> Result<(), ParseError> {
        let Some(payload) = Payload::parse(part.kind, part.body).map_err(|why| invalid(part.kind, why))?
        else {
            return if part.critical { Err(ParseError::UnsupportedCritical(part.kind.0)) } else { Ok(()) };
        };
        if payload.is_single() && self.0.iter().any(|earlier| earlier.kind() == part.kind) {
            return Err(invalid(part.kind, Malformed("duplicate")));
        }
        self.0.push(payload);
        Ok(())
    }
}

impl FromIterator<Payload> for Payloads {
    fn from_iter<I: IntoIterator<Item = Payload>>(payloads: I) -> Self {
        Payloads(payloads.into_iter().collect())
    }
}

impl<'a> IntoIterator for &'a Payloads {
    type Item = &'a Payload;
    type IntoIter = std::slice::Iter<'a, Payload>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl Payload {
    /// Returns whether a message may contain at most one payload of this type.
    fn is_single(&self) -> bool {
        !matches!(
            self,
            Payload::Cert(_)
                | Payload::CertReq(_)
                | Payload::Notify(_)
                | Payload::Delete(_)
                | Payload::Vendor(_)
        )
    }
}

macro_rules! into_payload {
    ($($type:ident),*) => {
        $(impl From<$type> for Payload {
            fn from(inner: $type) -> Payload {
                Payload::$type(inner)
            }
        })*
    };
}
into_payload!(Sa, Ke, Cert, CertReq, Auth, Nonce, Notify, Delete, Vendor, Config, Eap);

/// Parses the cleartext payloads of a message; `first` comes from its header. Stops at SK or SKF, which must be last.
//= IK-9
pub(crate) fn parse_clear(
    first: PayloadType,
    message: &[u8],
) -> Result<(Payloads, Option<Encrypted>), ParseError> {
    let mut payloads = Payloads::default();
    let mut walk = Walk::new(first, message.get(IKE_HEADER_LEN..).unwrap_or_default());
    while let Some(part) = walk.step()? {
        let fragment = match part.kind {
            PayloadType::SK => None,
            PayloadType::SKF => {
                Some(Fragment::parse(part.next, part.body).map_err(|why| invalid(part.kind, why))?)
            }
            _ => {
                payloads.push_parsed(&part)?;
                continue;
            }
        };
        if !walk.rest.is_empty() {
            return Err(invalid(part.kind, Malformed("is not the last payload")));
        }
        let body_at = message.len() - part.body.len();
        return Ok((payloads, Some(Encrypted::new(part.next, fragment, body_at))));
    }
    walk.end()?;
    Ok((payloads, None))
}

fn invalid(payload: PayloadType, Malformed(what): Malformed) -> ParseError {
    ParseError::InvalidSyntax { payload, what }
}

/// Splits a chain into payloads without parsing their bodies.
struct Walk<'a> {
    next: PayloadType,
    rest: &'a [u8],
    left: usize,
}

struct Part<'a> {
    kind: PayloadType,
    next: PayloadType,
    critical: bool,
    body: &'a [u8],
}

impl<'a> Walk<'a> {
    fn new(first: PayloadType, octets: &'a [u8]) -> Self {
        Walk { next: first, rest: octets, left: PAYLOADS_MAX }
    }

    //= IK-6
    //= IK-7
    fn step(&mut self) -> Result<Option<Part<'a>>, ParseError> {
        let kind = self.next;
        if kind == PayloadType::NONE {
            return Ok(None);
        }
        let fail = |why| invalid(kind, why);
        if self.left == 0 {
            return Err(fail(Malformed("too many payloads")));
        }
        self.left -= 1;
        let mut reader = Reader::new(self.rest);
        let [next, flags] = reader.array().map_err(fail)?;
        let length = usize::from(reader.u16().map_err(fail)?);
        let body_len = length.checked_sub(PAYLOAD_HEADER_LEN).ok_or(fail(Malformed("length below four")))?;
        let body = reader.take(body_len).map_err(|_| fail(TRUNCATED))?;
        self.rest = reader.rest();
        self.next = PayloadType(next);
        Ok(Some(Part { kind, next: self.next, critical: flags & CRITICAL != 0, body }))
    }

    fn end(&self) -> Result<(), ParseError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(invalid(PayloadType::NONE, Malformed("trailing octets after the last payload")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Message;

    fn parse(first: u8, chain: &str) -> Result<Payloads, ParseError> {
        Payloads::parse(PayloadType(first), &hex::decode(chain.replace(' ', "")).unwrap())
    }

    fn syntax<T: std::fmt::Debug>(result: Result<T, ParseError>) -> PayloadType {
        match result {
            Err(ParseError::InvalidSyntax { payload, .. }) => payload,
            other => panic!("{other:?}"),
        }
    }

    //= test IK-8
    #[test]
    fn unknown_payload_is_skipped_unless_critical() {
        // 99, then a notify.
        let chain = |flags: &str| format!("29{flags}0006 abcd 00000008 00004000");
        let skipped = parse(99, &chain("00")).unwrap();
        assert_eq!(skipped.len(), 1);
        assert!(skipped.has_notify(NotifyType::INITIAL_CONTACT));
        assert_eq!(parse(99, &chain("80")), Err(ParseError::UnsupportedCritical(99)));
        assert_eq!(parse(99, &chain("7f")).unwrap().len(), 1, "reserved bits do not mean critical");
        assert_eq!(
            parse(41, "00800008 00004000").unwrap().len(),
            1,
            "critical is ignored for known payloads"
        );
    }

    //= test IK-6
    #[test]
    fn payload_lengths_are_bounded_by_container() {
        assert_eq!(syntax(parse(41, "00000009 00004000")), PayloadType::NOTIFY);
        assert_eq!(syntax(parse(41, "00000003 00004000")), PayloadType::NOTIFY);
        assert_eq!(syntax(parse(41, "00000007 000040")), PayloadType::NOTIFY);
        assert_eq!(syntax(parse(41, "29000008 00004000")), PayloadType::NOTIFY, "the next one is missing");
        assert_eq!(syntax(parse(41, "00000008 00004000 00")), PayloadType::NONE, "trailing octets");
        assert_eq!(syntax(parse(0, "00")), PayloadType::NONE);
        assert_eq!(syntax(parse(41, "0000")), PayloadType::NOTIFY);
        assert!(parse(0, "").unwrap().is_empty());
    }

    #[test]
    fn the_number_of_payloads_is_bounded() {
        let chain = |count: usize| {
            let mut out = Vec::new();
            let payloads: Payloads = std::iter::repeat_n(Payload::Vendor(Vendor(vec![])), count).collect();
            payloads.emit(&mut out);
            Payloads::parse(PayloadType::VENDOR, &out)
        };
        assert_eq!(chain(PAYLOADS_MAX).unwrap().len(), PAYLOADS_MAX);
        assert_eq!(syntax(chain(PAYLOADS_MAX + 1)), PayloadType::VENDOR);
    }

    //= test IK-9
    #[test]
    fn any_order_is_accepted_and_duplicates_are_rejected() {
        let nonce = "0014 000102030405060708090a0b0c0d0e0f";
        let notify = "0008 00004000";
        assert_eq!(parse(40, &format!("2900{nonce} 0000{notify}")).unwrap().len(), 2);
        assert_eq!(parse(41, &format!("2800{notify} 0000{nonce}")).unwrap().len(), 2);
        assert_eq!(parse(41, &format!("2900{notify} 0000{notify}")).unwrap().notifies().count(), 2);
        assert_eq!(syntax(parse(40, &format!("2800{nonce} 0000{nonce}"))), PayloadType::NONCE);
    }

    //= test IK-9
    #[test]
    fn encrypted_payload_is_last_and_never_nested() {
        assert_eq!(syntax(parse(46, "00000004")), PayloadType::SK);
        assert_eq!(syntax(parse(53, "00000008 00010001")), PayloadType::SKF);
        let message = |first: u8, chain: &str| {
            let chain = hex::decode(chain.replace(' ', "")).unwrap();
            let length = IKE_HEADER_LEN + chain.len();
            let header = format!("0102030405060708 0000000000000000 {first:02x}202508 00000001 {length:08x}");
            Message::parse(&[hex::decode(header.replace(' ', "")).unwrap(), chain].concat())
        };
        let sk = message(46, "29000008 01020304").unwrap();
        assert_eq!(sk.encrypted, Some(Encrypted::new(PayloadType::NOTIFY, None, IKE_HEADER_LEN + 4)));
        let after_notify = message(41, "2e000008 00004000 27000008 01020304").unwrap();
        assert_eq!(
            (after_notify.payloads.len(), after_notify.encrypted.map(|sk| sk.first)),
            (1, Some(PayloadType::AUTH))
        );
        assert_eq!(syntax(message(46, "29000008 01020304 00000008 00004000")), PayloadType::SK);
        let skf = message(53, "29000008 00010002").unwrap().encrypted.unwrap();
        assert_eq!(skf.fragment, Some(Fragment { number: 1, total: 2 }));
        assert_eq!(syntax(message(53, "29000008 00030002")), PayloadType::SKF);
    }

    //= test IK-7
    #[test]
    fn emit_clears_reserved_bits() {
        let payloads = Payloads::default().with(Vendor(vec![0xff])).with(Notify::bare(NotifyType::COOKIE));
        let mut out = Vec::new();
        payloads.emit(&mut out);
        assert_eq!(hex::encode(out), "29000005ff0000000800004006");
    }

    //= test IK-7
    #[test]
    fn reserved_fields_are_ignored() {
        let clear = "22000009 02 000000 aa 28000009 0013 0000 01 2c000014 000102030405060708090a0b0c0d0e0f \
                     2f000018 01 000000 07000010 0000ffff 0a000000 0affffff 0000000c 01 000000 00010000";
        let set = "227f0009 02 ffffff aa 287f0009 0013 ffff 01 2c7f0014 000102030405060708090a0b0c0d0e0f \
                   2f7f0018 01 ffffff 07000010 0000ffff 0a000000 0affffff 007f000c 01 ffffff 80010000";
        let [clear, set] = [clear, set].map(|text| parse(39, text).unwrap());
        assert_eq!(clear, set);
        assert_eq!(clear.len(), 5);
    }

    //= test IK-10
    #[test]
    fn unknown_error_notify_is_an_error() {
        let with = |kind: u16| Payloads::default().with(Notify::bare(NotifyType(kind)));
        assert!(with(16384).error().is_none() && with(65535).error().is_none());
        assert_eq!(with(14).error().unwrap().kind, NotifyType::NO_PROPOSAL_CHOSEN);
        assert_eq!(with(12345).error().unwrap().kind, NotifyType(12345), "Microsoft's private error type");
    }

    //= test IK-11
    #[test]
    fn any_vendor_id_is_accepted() {
        assert_eq!(parse(43, "2b000004 00000006 dead").unwrap().vendors().count(), 2);
    }
}
