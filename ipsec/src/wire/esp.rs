//! The ESP packet (RFC 4303, 2) as a view over its octets.
//!
//! ```text
//!   SPI (4) | sequence number, low half (4) | IV | ciphertext of: inner packet, padding, pad length, next header | ICV
//! ```
//!
//! The lengths of IV and ICV depend on the SA, so `Packet` stops at the sequence number and `ParsedTrailer` parses the
//! decrypted plaintext.

use super::DropReason;
use crate::spec::{ESP_HEADER_LEN, ESP_TRAILER_LEN};
use crate::types::ChildSpi;

/// The minimum packet length over all supported suites: header, 8-octet IV, one 4-octet block, 16-octet ICV.
pub const PACKET_LEN_MIN: usize = ESP_HEADER_LEN + 8 + 4 + 16;

/// The cleartext header of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    spi: ChildSpi,
    seq_low: u32,
}

impl Packet {
    //= ES-1
    pub fn new(packet: &[u8]) -> Result<Packet, DropReason> {
        if packet.len() < PACKET_LEN_MIN {
            return Err(DropReason::EspTruncated);
        }
        let word =
            |at: usize| u32::from_be_bytes([packet[at], packet[at + 1], packet[at + 2], packet[at + 3]]);
        let (spi, seq_low) = (word(0), word(4));
        if spi < ChildSpi::FIRST {
            return Err(DropReason::EspReservedSpi);
        }
        Ok(Packet { spi: ChildSpi(spi), seq_low })
    }

    pub fn spi(&self) -> ChildSpi {
        self.spi
    }

    /// Returns the low half of the sequence number.
    pub fn seq_low(&self) -> u32 {
        self.seq_low
    }

    /// Writes SPI and sequence number to the front of `packet`.
    pub fn write(spi: ChildSpi, seq_low: u32, packet: &mut [u8; ESP_HEADER_LEN]) {
        packet[..4].copy_from_slice(&spi.0.to_be_bytes());
        packet[4..].copy_from_slice(&seq_low.to_be_bytes());
    }
}

/// The parsed ESP trailer: the length and the protocol of the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParsedTrailer {
    /// The payload length without padding. The payload starts the plaintext.
    pub len: usize,
    pub next_header: u8,
}

impl ParsedTrailer {
    /// Parses the trailer of a decrypted packet. Returns `None` unless the padding is 1, 2, 3 … (RFC 4303, 2.4) and
    /// fits in the plaintext. The packet is already authenticated, so that is an error by the peer.
    //= ES-2
    pub fn parse(plain: &[u8]) -> Option<ParsedTrailer> {
        let (rest, &[pad_len, next_header]) = plain.split_last_chunk::<ESP_TRAILER_LEN>()?;
        let len = rest.len().checked_sub(usize::from(pad_len))?;
        let counts = rest[len..].iter().zip(1..=u8::MAX).all(|(&octet, count)| octet == count);
        counts.then_some(ParsedTrailer { len, next_header })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test ES-2
    #[test]
    fn trailer_padding_is_validated() {
        let longest: Vec<u8> = (1..=u8::MAX).chain([u8::MAX, 4]).collect();
        for (plain, expected) in [
            (&[9, 9, 1, 2, 2, 4][..], Some((2, 4))),
            (&[9, 9, 0, 41], Some((2, 41))),
            (&[1, 2, 2, 59], Some((0, 59))),
            (&[0, 4], Some((0, 4))),
            (&longest[..], Some((0, 4))),
            (&[9, 9, 1, 3, 2, 4], None),
            (&[9, 9, 0, 0, 2, 4], None),
            (&[1, 2, 3, 4], None),
            (&[4], None),
            (&[], None),
        ] {
            let trailer = ParsedTrailer::parse(plain).map(|trailer| (trailer.len, trailer.next_header));
            assert_eq!(trailer, expected, "{plain:?}");
        }
    }

    #[test]
    fn header_round_trips() {
        let mut packet = [0; PACKET_LEN_MIN];
        let (front, _) = packet.split_first_chunk_mut().unwrap();
        Packet::write(ChildSpi(0xdead_beef), 7, front);
        let view = Packet::new(&packet).unwrap();
        assert_eq!((view.spi(), view.seq_low()), (ChildSpi(0xdead_beef), 7));
    }
}
