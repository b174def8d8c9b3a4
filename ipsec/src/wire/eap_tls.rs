//! EAP-TLS type data (RFC 5216, 3.1 and 3.2): `flags (1) | [total length (4)] | TLS data`.

use super::error::Malformed;
use super::reader::Reader;

const LENGTH: u8 = 0x80;
const MORE: u8 = 0x40;
const START: u8 = 0x20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fragment {
    /// The Start flag, with which the server begins EAP-TLS.
    pub start: bool,
    /// More fragments follow once this one is acknowledged.
    pub more: bool,
    /// The total length of all fragments, sent in the first one.
    pub length: Option<u32>,
    pub data: Vec<u8>,
}

impl Fragment {
    /// Returns whether this is a bare acknowledgement.
    pub fn is_empty(&self) -> bool {
        self.data.is_empty() && !self.more
    }

    /// Parses the data after the EAP type octet. Some peers omit the flags in an acknowledgement.
    //= TL-1
    pub fn parse(content: &[u8]) -> Result<Fragment, Malformed> {
        let mut reader = Reader::new(content);
        let flags = if content.is_empty() { 0 } else { reader.u8()? };
        let length = if flags & LENGTH != 0 { Some(reader.u32()?) } else { None };
        let data = reader.rest().to_vec();
        if length.is_some_and(|length| u32::try_from(data.len()).is_ok_and(|here| here > length)) {
            return Err(Malformed("TLS fragment exceeds the total length"));
        }
        Ok(Fragment { start: flags & START != 0, more: flags & MORE != 0, length, data })
    }

    pub fn emit(&self) -> Vec<u8> {
        let flag = |set, flag| if set { flag } else { 0 };
        let flags = flag(self.length.is_some(), LENGTH) | flag(self.more, MORE) | flag(self.start, START);
        let length = self.length.map(u32::to_be_bytes);
        [&[flags][..], length.as_ref().map_or(&[], |length| &length[..]), &self.data].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test TL-1
    #[test]
    fn flags_and_lengths_round_trip() {
        let fragment =
            |start, more, length, data: &[u8]| Some(Fragment { start, more, length, data: data.to_vec() });
        for (content, expected) in [
            ("", fragment(false, false, None, b"")),
            ("00", fragment(false, false, None, b"")),
            ("20", fragment(true, false, None, b"")),
            ("c0000000050102", fragment(false, true, Some(5), b"\x01\x02")),
            ("80000000020102", fragment(false, false, Some(2), b"\x01\x02")),
            ("40010203", fragment(false, true, None, b"\x01\x02\x03")),
            // Reserved bits.
            ("1f07", fragment(false, false, None, b"\x07")),
            ("80000000010102", None),
            ("80000000", None),
        ] {
            let content = hex::decode(content).unwrap();
            let fragment = Fragment::parse(&content).ok();
            assert_eq!(fragment, expected, "{content:02x?}");
            if let Some(fragment) = fragment {
                assert_eq!(Fragment::parse(&fragment.emit()), Ok(fragment));
            }
        }
    }
}
