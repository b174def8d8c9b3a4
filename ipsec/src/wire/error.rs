//! Parse errors, and the notifies that may be sent in response (RFC 7296, 2.5 and 2.21).

use super::notify::Notify;
use super::registry::{NotifyType, PayloadType};
use crate::spec::IKE_VERSION;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// Shorter than an IKE header.
    #[error("shorter than an IKE header")]
    Truncated,
    /// The header's Length differs from the number of octets received.
    #[error("header length is {declared} octets, received {received}")]
    Length { declared: u32, received: usize },
    /// Longer than `IKE_MESSAGE_LEN_MAX`.
    #[error("message too long")]
    Oversized,
    /// A major version other than 2.
    #[error("IKE version {0}")]
    UnsupportedVersion(u8),
    /// The initiator's SPI is zero.
    #[error("the initiator's SPI is zero")]
    ZeroSpi,
    /// An unknown payload type, marked critical.
    #[error("unknown critical payload {0}")]
    UnsupportedCritical(u8),
    /// A payload contradicts its own lengths, counts or allowed values.
    #[error("{payload} payload: {what}")]
    InvalidSyntax { payload: PayloadType, what: &'static str },
}

impl ParseError {
    /// Returns the notify to respond with, or `None` if the datagram must be dropped silently.
    //= IK-3
    //= IK-6
    //= IK-8
    pub fn notify(&self) -> Option<Notify> {
        match *self {
            ParseError::UnsupportedVersion(major) if major > IKE_VERSION >> 4 => {
                Some(Notify::new(NotifyType::INVALID_MAJOR_VERSION, vec![IKE_VERSION >> 4]))
            }
            ParseError::UnsupportedCritical(kind) => {
                Some(Notify::new(NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD, vec![kind]))
            }
            ParseError::InvalidSyntax { .. } => Some(Notify::new(NotifyType::INVALID_SYNTAX, vec![])),
            ParseError::Truncated
            | ParseError::Length { .. }
            | ParseError::Oversized
            | ParseError::UnsupportedVersion(_)
            | ParseError::ZeroSpi => None,
        }
    }

    /// Returns the metric label.
    pub fn name(&self) -> &'static str {
        match self {
            ParseError::Truncated => "truncated",
            ParseError::Length { .. } => "length",
            ParseError::Oversized => "oversized",
            ParseError::UnsupportedVersion(_) => "version",
            ParseError::ZeroSpi => "zero_spi",
            ParseError::UnsupportedCritical(_) => "critical",
            ParseError::InvalidSyntax { .. } => "syntax",
        }
    }
}

/// An error from a payload parser. The chain parser adds the payload type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

pub(crate) const TRUNCATED: Malformed = Malformed("truncated");

#[cfg(test)]
mod tests {
    use super::*;

    //= test IK-3
    #[test]
    fn errors_map_to_notifies() {
        let declared = |error: ParseError| error.notify().map(|n| (n.kind, n.data));
        assert_eq!(
            declared(ParseError::UnsupportedVersion(3)),
            Some((NotifyType::INVALID_MAJOR_VERSION, vec![2]))
        );
        assert_eq!(declared(ParseError::UnsupportedVersion(1)), None);
        assert_eq!(
            declared(ParseError::UnsupportedCritical(99)),
            Some((NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD, vec![99]))
        );
        let syntax = ParseError::InvalidSyntax { payload: PayloadType::SA, what: "x" };
        assert_eq!(declared(syntax), Some((NotifyType::INVALID_SYNTAX, vec![])));
        assert_eq!(declared(ParseError::Length { declared: 1, received: 2 }), None);
    }
}
