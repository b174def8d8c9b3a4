//! Parse errors, and the notifies that may be sent in response (RFC 7296, 2.5 and 2.21).

use std::fmt;

use super::notify::Notify;
use super::registry::{NotifyType, PayloadType};
use crate::spec::IKE_VERSION;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// Shorter than an IKE header.
    Truncated,
    /// The header's Length differs from the number of octets received.
    Length { declared: u32, received: usize },
    /// Longer than `IKE_MESSAGE_LEN_MAX`.
    Oversized,
    /// A major version other than 2.
    UnsupportedVersion(u8),
    /// The initiator's SPI is zero.
    ZeroSpi,
    /// An unknown payload type, marked critical.
    UnsupportedCritical(u8),
    /// A payload contradicts its own lengths, counts or allowed values.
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

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ParseError::Truncated => f.write_str("shorter than an IKE header"),
            ParseError::Length { declared, received } => {
                write!(f, "header length is {declared} octets, received {received}")
            }
            ParseError::Oversized => f.write_str("message too long"),
            ParseError::UnsupportedVersion(major) => write!(f, "IKE version {major}"),
            ParseError::ZeroSpi => f.write_str("the initiator's SPI is zero"),
            ParseError::UnsupportedCritical(kind) => write!(f, "unknown critical payload {kind}"),
            ParseError::InvalidSyntax { payload, what } => write!(f, "{payload} payload: {what}"),
        }
    }
}

impl std::error::Error for ParseError {}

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
