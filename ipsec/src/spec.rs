//! Constants fixed by standards. Implementation limits are in `limits`, and the IANA registries in `wire::registry`.

/// UDP port of IKE (RFC 7296, 2).
pub const PORT_IKE: u16 = 500;
/// UDP port of IKE with a non-ESP marker, and of UDP-encapsulated ESP (RFC 3948, 2; RFC 7296, 2.23).
pub const PORT_NAT_T: u16 = 4500;
/// Four zero octets in place of the ESP SPI (RFC 3948, 2.2).
pub const NON_ESP_MARKER: [u8; 4] = [0; 4];
/// The one octet of a NAT keepalive (RFC 3948, 2.3).
pub const NAT_KEEPALIVE: u8 = 0xff;

/// Octets of the IKE header (RFC 7296, 3.1).
pub const IKE_HEADER_LEN: usize = 28;
/// The offsets of the responder's SPI and the flags, and the Initiator flag. The kernel filter uses them to find the
/// receiver's SPI (RFC 7296, 3.1).
pub const IKE_AT_SPI_R: usize = 8;
pub const IKE_AT_FLAGS: usize = 19;
pub const IKE_FLAG_INITIATOR: u8 = 0x08;
/// Octets of the generic payload header (RFC 7296, 3.2).
pub const PAYLOAD_HEADER_LEN: usize = 4;
/// The supported version: major 2, minor 0.
pub const IKE_MAJOR: u8 = 2;
pub const IKE_VERSION: u8 = IKE_MAJOR << 4;

/// Octets of a nonce (RFC 7296, 3.9).
pub const NONCE_LEN_MIN: usize = 16;
pub const NONCE_LEN_MAX: usize = 256;
/// Octets of the data of a COOKIE notify (RFC 7296, 2.6).
pub const COOKIE_LEN_MIN: usize = 1;
pub const COOKIE_LEN_MAX: usize = 64;
/// The shortest and the longest data of a COOKIE2 notify (RFC 4555, 4.2.5).
pub const COOKIE2_LEN_MIN: usize = 8;
pub const COOKIE2_LEN_MAX: usize = 64;
/// How long a responder should keep retransmitting to a peer that may be changing its address (RFC 4555, 3.11).
pub const MOBIKE_TIMEOUT_MS: u64 = 300_000;
/// The message sizes that an implementation must and should support (RFC 7296, 2).
pub const MESSAGE_LEN_MUST: usize = 1280;
pub const MESSAGE_LEN_SHOULD: usize = 3000;

/// Octets of an IKE SPI and of a Child SA SPI.
pub const IKE_SPI_LEN: usize = 8;
pub const CHILD_SPI_LEN: usize = 4;

/// Octets of the ESP header: SPI and the low half of the sequence number (RFC 4303, 2).
pub const ESP_HEADER_LEN: usize = 8;
/// Octets of the ESP trailer: pad length and next header (RFC 4303, 2.4 to 2.6).
pub const ESP_TRAILER_LEN: usize = 2;
/// The Next Header values of tunnel mode and of dummy packets (RFC 4303, 2.6).
pub const NEXT_HEADER_IPV4: u8 = 4;
pub const NEXT_HEADER_IPV6: u8 = 41;
pub const NEXT_HEADER_NONE: u8 = 59;
/// Octets of the UDP header that precedes encapsulated ESP.
pub const UDP_HEADER_LEN: usize = 8;
