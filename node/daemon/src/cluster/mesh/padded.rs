//! The probes that test whether large frames pass, and their schedule. They are sent as `Kind::Answer`.
//!
//! ```text
//!   tag (2) | number (8) | zeros
//! ```

/// The UDP payload that every IPv6 path carries. Bundles fall back to it, so a link that loses it is faulty.
pub const LARGE_LEN: usize = 1_232;

/// No other answer is as long. A response has this size unless it tests one of several paths.
pub const LEN_MIN: usize = 256;

/// The rounds between two probes of the route's MTU, and between two large probes while those are frequent.
const FULL_SIZE_ROUNDS: u64 = 16;
pub const LARGE_ROUNDS: u64 = 4;

/// The rounds for which large probes stay frequent.
const FREQUENT_ROUNDS: u64 = 128;

/// The first rounds of a link, which all have a large probe, so that a join need not wait long for its proof.
const FIRST_ROUNDS: u64 = 24;

/// Decides which padded probes a peer gets. Only frequent ones show partial loss in time, but they take 165 kbit/s. So they
/// are sent only on a new link, between the owners of segments while tunnels exist, and while large probes are lost.
#[derive(Debug, Default)]
pub struct Schedule {
    rounds: u64,
    frequent_until: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Due {
    pub large: bool,
    pub full_size: bool,
}

impl Schedule {
    /// `is_needed` asks for frequent probes, and `fits` says that the last probe of the route's MTU was answered. The link has
    /// room for one probe in `interval` rounds, a power of two. That does not delay the search for a loss.
    pub fn on_round(&mut self, round: u64, is_needed: bool, fits: bool, interval: u64) -> Due {
        self.rounds += 1;
        let is_new = self.rounds <= FIRST_ROUNDS;
        if is_needed || is_new {
            self.frequent_until = round + FREQUENT_ROUNDS;
        }
        let is_regular = round.is_multiple_of(FULL_SIZE_ROUNDS);
        let is_frequent = round < self.frequent_until && round.is_multiple_of(LARGE_ROUNDS);
        let has_room = round.is_multiple_of(interval);
        Due {
            large: (is_new || is_frequent) && has_room || is_regular && !fits,
            full_size: is_regular && has_room,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Padded {
    /// Has `LARGE_LEN`, and follows the heartbeat with this number.
    Large(u64),
    /// Confirms a large probe on one of several paths.
    Received,
    /// Has the size of the route's MTU, and is answered.
    Request,
    Response,
}

impl Padded {
    pub fn encode(self, len: usize) -> Vec<u8> {
        let (tag, number) = match self {
            Padded::Large(number) => (b"L.", number),
            Padded::Received => (b"L+", 0),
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
            b"L+" => Some(Padded::Received),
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
    fn proven_link_that_carries_its_mtu_gets_large_probes_only_when_needed() {
        for (is_needed, fits, expected) in [(false, true, 0), (false, false, 4), (true, true, 16)] {
            let mut schedule = Schedule::default();
            let mut has_large =
                |round: &u64| schedule.on_round(*round, is_needed && *round == 201, fits, 1).large;
            let counts = [1..=24, 25..=200, 201..=264].map(|rounds| rounds.filter(&mut has_large).count());
            assert_eq!([counts[0], counts[2]], [24, expected]);
        }
    }

    #[test]
    fn slow_link_gets_fewer_probes_unless_one_is_lost() {
        for (interval, fits, expected) in [(4, true, [32, 8]), (64, true, [2, 2]), (64, false, [8, 2])] {
            let mut schedule = Schedule::default();
            let due = Vec::from_iter((1..=256).map(|round| schedule.on_round(round, true, fits, interval)));
            let count = |is_due: fn(&&Due) -> bool| due[128..].iter().filter(is_due).count();
            assert_eq!([count(|it| it.large), count(|it| it.full_size)], expected, "{interval}, {fits}");
        }
    }

    #[test]
    fn only_a_long_answer_is_a_padded_probe() {
        for probe in [Padded::Large(260), Padded::Received, Padded::Request, Padded::Response] {
            assert_eq!(Padded::decode(&probe.encode(LEN_MIN)), Some(probe));
            assert_eq!(Padded::decode(&probe.encode(LEN_MIN - 1)), None);
        }
        assert_eq!(Padded::Large(260).encode(11), b"L.\0\0\0\0\0\0\x01\x04\0");
    }
}
