//! Probes the addresses on one side, and turns the replies into outcomes.
//!
//! Each round sends one full-sized probe to each address. After a loss it sends several, to measure the loss rate, and a
//! small one. Rounds are counted instead of time, so a pause of this process fails no check.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use super::congestion::Congestion;
use super::{Echo, Size};
use crate::proto::CheckOutcome;

/// Rounds without a reply after which a check fails.
const SILENT_ROUNDS: usize = 4;
/// The same while another address on the side responds. The port then works, and a router may limit its replies.
const SILENT_ALONE_ROUNDS: usize = 15;
/// Rounds without a loss after which a check passes. A repair reaches the nodes up to one neighbour solicitation apart, and
/// the first node must not pass while the last still fails.
const CLEAN_ROUNDS: usize = 10;
/// Heavy loss is `LOSS_PERCENT` of the probes of the last `LOSS_WINDOW` rounds, spread over `LOSSY_ROUNDS` of them.
const LOSS_PERCENT: u32 = 15;
const LOSS_WINDOW: usize = 5;
const LOSSY_ROUNDS: usize = 3;
/// Rounds between probes of a size that has never returned.
const TRIAL_ROUNDS: u8 = 8;
/// Replies that are read from one address in a round.
const REPLIES_MAX: usize = 64;

/// A sequence number has the round in its high byte, and one of these bits in its low byte.
const SINGLE: u8 = 0b1;
const BURST: u8 = 0b11_1111;
const EXTRA_SMALL: u8 = 1 << 6;
const EXTRA_FULL: u8 = 1 << 7;

#[derive(Debug, Default)]
pub struct Probes {
    pub targets: BTreeMap<IpAddr, Target>,
    /// The rounds that remain of a measurement of the loss rate.
    burst_left: usize,
    congestion: Congestion,
    /// `read_prompt_replies` has found none in this round.
    is_slow: bool,
}

#[derive(Debug)]
pub struct Target {
    echo: Box<dyn Echo>,
    /// The largest probe that has ever returned.
    pub proven: Option<Size>,
    /// Its replies show that the port is on the right network.
    pub is_reference: bool,
    /// The address answers another gateway on the same subnet.
    pub answers_others: bool,
    pub outcome: CheckOutcome,
    next_round: u8,
    /// Rounds that have been sent since a reply arrived, however late that was.
    unheard: usize,
    /// The latest first.
    rounds: VecDeque<Round>,
}

/// The probes of one round, as bit masks.
#[derive(Clone, Copy, Debug)]
struct Round {
    sent: u8,
    returned: u8,
}

impl Probes {
    pub fn is_measuring(&self) -> bool {
        self.burst_left > 0
    }

    /// Returns whether no reference has ever answered, as on a network that filters pings, or behind a miswired port.
    pub fn is_unproven(&self) -> bool {
        self.targets.values().all(|target| !target.is_reference || target.proven.is_none())
    }

    /// To be called shortly after `round`, while measuring. If every reply arrives later, the probes wait in a queue.
    pub fn read_prompt_replies(&mut self) {
        self.targets.values_mut().for_each(Target::receive);
        self.is_slow =
            self.targets.values().flat_map(|target| target.latest(1)).all(|round| round.returned == 0);
    }

    /// Evaluates the replies so far, and sends the next round. `traffic` reads the device's byte counters.
    pub fn round(&mut self, traffic: impl FnOnce() -> Option<[u64; 2]>) {
        self.targets.values_mut().for_each(Target::receive);
        let any = |test: fn(&Target) -> bool| self.targets.values().any(test);
        let port_works = any(|target| target.is_clean() && target.proven == Some(Size::Full));
        let has_replies = any(Target::has_replies);
        let has_loss = any(|target| target.latest(1).any(Round::has_loss));
        let is_new_loss = any(|target| target.outcome.has_passed() && !target.is_clean());
        if std::mem::take(&mut self.is_slow) && any(|target| target.unheard == 0) {
            self.congestion.on_queueing();
        }
        let is_congested = self.congestion.round(has_loss && !port_works, self.burst_left > 0, traffic);
        self.burst_left = match is_new_loss || (has_loss && has_replies && !port_works) {
            true => CLEAN_ROUNDS,
            false => self.burst_left.saturating_sub(1),
        };
        let is_unproven = self.is_unproven();
        for target in self.targets.values_mut() {
            // After the first reply, a silent address is more likely to filter this node's probes.
            target.answers_others &= is_unproven;
            target.outcome = match target.evaluate(port_works) {
                outcome if outcome.has_failed() && is_congested && has_replies => CheckOutcome::Congested,
                outcome => outcome,
            };
            target.send(self.burst_left > 0);
        }
    }
}

impl Target {
    pub fn new(echo: Box<dyn Echo>, proven: Option<Size>) -> Target {
        Target {
            echo,
            proven,
            is_reference: true,
            answers_others: false,
            outcome: CheckOutcome::Unknown,
            next_round: 0,
            unheard: SILENT_ROUNDS,
            rounds: VecDeque::new(),
        }
    }

    fn receive(&mut self) {
        for sequence in std::iter::from_fn(|| self.echo.receive()).take(REPLIES_MAX) {
            let [number, bit] = sequence.to_be_bytes();
            let age = self.next_round.wrapping_sub(number).wrapping_sub(1);
            let Some(round) = self.rounds.get_mut(age.into()).filter(|it| it.sent & bit != 0) else {
                continue;
            };
            round.returned |= bit;
            self.unheard = 0;
            self.proven = self.proven.max(Some(if bit == EXTRA_FULL { Size::Full } else { Size::Small }));
        }
    }

    fn send(&mut self, is_burst: bool) {
        let regular = if is_burst && self.has_replies() { BURST } else { SINGLE };
        let trial = if self.next_round.is_multiple_of(TRIAL_ROUNDS) { EXTRA_SMALL | EXTRA_FULL } else { 0 };
        let sent = match self.proven {
            None if !self.answers_others => trial,
            None => regular,
            Some(Size::Small) => regular | (trial & EXTRA_FULL),
            Some(Size::Full) if self.latest(1).any(Round::has_loss) => regular | EXTRA_SMALL,
            Some(Size::Full) => regular,
        };
        for bit in (0..u8::BITS).map(|at| 1 << at).filter(|bit| sent & bit != 0) {
            let is_full = bit == EXTRA_FULL || (bit != EXTRA_SMALL && self.proven == Some(Size::Full));
            self.echo.send(
                u16::from_be_bytes([self.next_round, bit]),
                if is_full { Size::Full } else { Size::Small },
            );
        }
        self.next_round = self.next_round.wrapping_add(1);
        self.unheard = self.unheard.saturating_add(1);
        self.rounds.truncate(SILENT_ALONE_ROUNDS - 1);
        self.rounds.push_front(Round { sent, returned: 0 });
    }

    fn evaluate(&self, port_works: bool) -> CheckOutcome {
        let silent = self.rounds.iter().take_while(|it| it.has_loss() && it.returned & BURST == 0).count();
        if silent >= if port_works { SILENT_ALONE_ROUNDS } else { SILENT_ROUNDS } {
            if self.has_replies() { CheckOutcome::LargeLost } else { CheckOutcome::Failed }
        } else if self.is_clean() {
            if self.proven == Some(Size::Full) { CheckOutcome::Passed } else { CheckOutcome::PassedSmall }
        } else if !port_works && self.is_lossy() {
            CheckOutcome::Lossy
        } else {
            CheckOutcome::Unknown
        }
    }

    /// The latest round does not count, because its replies may only be late. An outage that has ended does not either.
    fn is_lossy(&self) -> bool {
        let window = || self.latest(1 + LOSS_WINDOW).skip(1);
        let sent: u32 = window().map(|round| (round.sent & BURST).count_ones()).sum();
        100 * window().map(Round::lost).sum::<u32>() >= LOSS_PERCENT * sent
            && window().filter(|round| round.has_loss()).count() >= LOSSY_ROUNDS
            && self.latest(1).any(Round::has_loss)
    }

    fn is_clean(&self) -> bool {
        self.has_replies() && !self.latest(CLEAN_ROUNDS).any(Round::has_loss)
    }

    fn has_replies(&self) -> bool {
        self.unheard < SILENT_ROUNDS
    }

    fn latest(&self, count: usize) -> impl Iterator<Item = Round> {
        self.rounds.iter().copied().take(count)
    }
}

impl Round {
    fn lost(self) -> u32 {
        (self.sent & !self.returned & BURST).count_ones()
    }

    fn has_loss(self) -> bool {
        self.lost() > 0
    }
}

#[cfg(test)]
mod tests {
    use CheckOutcome::{Congested, Failed, LargeLost, Lossy, Passed, PassedSmall, Unknown};

    use super::*;

    /// Decides from the round, the number of the probe and its size whether it is lost.
    type Loss = fn(u8, usize, Size) -> bool;

    const FAULT_AT: u8 = 20;
    const NONE: Loss = |_, _, _| false;
    const ALL: Loss = |round, _, _| round >= FAULT_AT;
    const THIRD: Loss = |round, probe, _| round >= FAULT_AT && probe % 3 == 0;

    #[derive(Debug)]
    struct Path(Loss, usize, Vec<u16>);

    impl Echo for Path {
        fn send(&mut self, sequence: u16, size: Size) {
            self.1 += 1;
            self.2.extend((!self.0(sequence.to_be_bytes()[0], self.1, size)).then_some(sequence));
        }

        fn receive(&mut self) -> Option<u16> {
            self.2.pop()
        }
    }

    /// Returns the first path's outcomes from `FAULT_AT`. The device receives `bytes` in each round before and after it.
    fn outcomes(paths: &[Loss], proven: Option<Size>, bytes: [u64; 2]) -> Vec<CheckOutcome> {
        let target = |(host, loss): (u8, &Loss)| {
            (IpAddr::from([192, 0, 2, host]), Target::new(Box::new(Path(*loss, 0, Vec::new())), proven))
        };
        let mut probes = Probes { targets: (1..).zip(paths).map(target).collect(), ..Probes::default() };
        let mut received = 0;
        let all = (0..3 * FAULT_AT).map(|round| {
            received += bytes[usize::from(round > FAULT_AT)];
            probes.round(|| Some([received, 0]));
            probes.read_prompt_replies();
            probes.targets.values().next().unwrap().outcome
        });
        all.collect::<Vec<_>>().split_off(FAULT_AT.into())
    }

    #[test]
    fn faults_are_found_in_time() {
        let large: Loss = |round, _, size| round >= FAULT_AT && size == Size::Full;
        for (paths, bytes, round, expected) in [
            (&[NONE][..], [0, 0], 0, Passed),
            (&[ALL, ALL], [0, 0], 4, Failed),
            (&[large, large], [0, 0], 4, LargeLost),
            (&[THIRD, THIRD], [0, 0], 7, Lossy),
            (&[ALL, NONE], [0, 0], 15, Failed),
            (&[THIRD, THIRD], [9_000_000, 6_000_000], 7, Lossy),
            (&[THIRD, THIRD], [9_000_000, 9_000_000], 7, Congested),
            (&[ALL, ALL], [9_000_000, 9_000_000], 4, Failed),
        ] {
            let seen = outcomes(paths, None, bytes);
            assert_eq!(seen[round], expected, "{seen:?}");
        }
    }

    #[test]
    fn brief_outage_light_loss_rate_limit_and_saturation_fail_nothing() {
        let brief: Loss = |round, _, _| (FAULT_AT..FAULT_AT + 3).contains(&round);
        let light: Loss = |_, probe, _| probe % 20 == 0;
        for (paths, bytes) in [([brief; 2], 0), ([light; 2], 0), ([THIRD, NONE], 0), ([THIRD; 2], 9_000_000)]
        {
            let seen = outcomes(&paths, None, [0, bytes]);
            assert!(!seen.iter().any(|it| it.has_failed()), "{seen:?}");
        }
    }

    /// A path whose queue, from `FAULT_AT`, drops a third of the probes and grows to a delay of this many rounds.
    #[derive(Debug)]
    struct Queue {
        depth: u8,
        now: u8,
        path: Path,
    }

    impl Echo for Queue {
        fn send(&mut self, sequence: u16, size: Size) {
            self.now = sequence.to_be_bytes()[0];
            self.path.send(sequence, size);
        }

        fn receive(&mut self) -> Option<u16> {
            let sent = self.path.2.first()?.to_be_bytes()[0];
            (sent + sent.saturating_sub(FAULT_AT).min(self.depth) <= self.now).then(|| self.path.2.remove(0))
        }
    }

    #[test]
    fn loss_behind_a_queue_is_congestion_at_any_rate() {
        for depth in [1, 3, 8] {
            let target =
                Target::new(Box::new(Queue { depth, now: 0, path: Path(THIRD, 0, Vec::new()) }), None);
            let mut probes =
                Probes { targets: [(IpAddr::from([192, 0, 2, 1]), target)].into(), ..Probes::default() };
            let mut seen = Vec::new();
            for _ in 0..3 * FAULT_AT {
                probes.round(|| None);
                probes.read_prompt_replies();
                seen.extend(probes.targets.values().map(|target| target.outcome));
            }
            assert!(
                seen.ends_with(&[Congested]) && !seen.iter().any(|it| it.has_failed()),
                "{depth}: {seen:?}"
            );
        }
    }

    #[test]
    fn only_a_check_that_has_succeeded_can_fail() {
        let (closed, narrow): (Loss, Loss) = (|_, _, _| true, |_, _, size| size == Size::Full);
        for (path, proven, expected) in [
            (closed, None, Unknown),
            (narrow, None, PassedSmall),
            (closed, Some(Size::Small), Failed),
            (narrow, Some(Size::Full), LargeLost),
        ] {
            assert!(outcomes(&[path], proven, [0, 0]).iter().all(|it| *it == expected), "{expected:?}");
        }
    }
}
