//! The format of the probes that test whether large frames pass. They are sent as `Kind::Answer`.
//!
//! ```text
//!   tag (2) | number (8) | zeros
//! ```

/// The UDP payload that every IPv6 path carries. Bundles fall back to it, so a link that loses it is faulty.
pub const LARGE_LEN: usize = 1_232;

/// No other answer is as long.
const LEN_MIN: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Padded {
    /// Has `LARGE_LEN`, and follows the heartbeat with this number.
    Large(u64),
    /// Has the size of the route's MTU, and is returned as a response of the same size.
    Request,
    Response,
}

impl Padded {
    pub fn encode(self, len: usize) -> Vec<u8> {
        let (tag, number) = match self {
            Padded::Large(number) => (b"L.", number),
            Padded::Request => (b"L?", 0),
            Padded::Response => (b"L!", 0),
        };
        let mut octets = [&tag[..], &number.to_be_bytes()].concat();
        octets.resize(len, 0);
        octets
    }

    pub fn decode(answer: &[u8]) -> Option<Padded> {
        let (tag, rest) = answer.split_first_chunk().filter(|_| answer.len() >= LEN_MIN)?;
        match tag {
            b"L." => Some(Padded::Large(u64::from_be_bytes(*rest.first_chunk()?))),
            b"L?" => Some(Padded::Request),
            b"L!" => Some(Padded::Response),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_answer_is_a_padded_probe() {
        for probe in [Padded::Large(260), Padded::Request, Padded::Response] {
            assert_eq!(Padded::decode(&probe.encode(LEN_MIN)), Some(probe));
            assert_eq!(Padded::decode(&probe.encode(LEN_MIN - 1)), None);
        }
        assert_eq!(Padded::Large(260).encode(11), b"L.\0\0\0\0\0\0\x01\x04\0");
    }
}
