//! What a figure is made of: processor time of this thread, taken in several rounds, and the middle of them.
//!
//! Processor time, since the machine may have other things to do. All cases are measured in turn, round by round, so that
//! a slow minute is every case's. A case that does not work says why once, and the others go on.

use std::time::{Duration, Instant};

use serde::Serialize;

use crate::io::clock::thread_time;

/// One figure of one round is taken over so much processor time...
const ENOUGH: Duration = Duration::from_millis(20);
/// ...and in no more laps than that: where the clock stands still it ends all the same.
const LAPS_MAX: u32 = 1_000_000;

/// Something done so many times, and the processor time of all of them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lap {
    pub times: u64,
    pub took: Duration,
}

/// What one of a kind costs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Cost {
    pub cpu_us: f64,
    /// On one core that does nothing else.
    pub per_second: f64,
}

/// A case with its figures, or why there are none.
#[derive(Clone, Debug)]
pub struct Taken<C, const N: usize> {
    pub case: C,
    pub costs: Result<[Cost; N], String>,
    /// The deadline came before its last round.
    pub cut_off: bool,
}

/// How long a benchmark may go on.
#[derive(Clone, Copy, Debug)]
pub struct Limit(Instant);

impl Limit {
    pub fn after(time: Duration) -> Limit {
        let now = Instant::now();
        // More than the clock can count is for ever, and so are thirty years.
        Limit(now.checked_add(time).unwrap_or(now + Duration::from_secs(1_000_000_000)))
    }

    pub fn left(&self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    pub fn is_over(&self) -> bool {
        self.left().is_zero()
    }
}

impl Cost {
    /// Of the median of several rounds, in microseconds; `None` when there was none.
    pub fn of(rounds_us: &[f64]) -> Option<Cost> {
        let cpu_us = quantile(&sorted(rounds_us), 0.5)?;
        Some(Cost { cpu_us, per_second: 1e6 / cpu_us.max(1e-3) })
    }
}

/// Does something `times` times within one look at the clock.
pub fn lap<T>(times: u64, work: impl FnOnce() -> T) -> (T, Lap) {
    let begun = thread_time();
    let result = work();
    (result, Lap { times, took: thread_time().saturating_sub(begun) })
}

/// Microseconds of one, over as many laps as it takes to know.
pub fn each_us(mut next: impl FnMut() -> Result<Lap, String>) -> Result<f64, String> {
    let mut all = Lap::default();
    for _ in 0..LAPS_MAX {
        let Lap { times, took } = next()?;
        all = Lap { times: all.times + times, took: all.took + took };
        if all.took >= ENOUGH {
            break;
        }
    }
    Ok(all.took.as_secs_f64() * 1e6 / all.times.max(1) as f64)
}

/// Measures all cases in turn. `measure` gives microseconds.
pub fn in_turn<C, const N: usize>(
    cases: impl IntoIterator<Item = C>,
    rounds: u32,
    limit: Limit,
    measure: impl Fn(&C) -> Result<[f64; N], String>,
) -> Vec<Taken<C, N>> {
    let nothing = || std::array::from_fn::<Vec<f64>, N, _>(|_| Vec::new());
    let mut found: Vec<_> = cases.into_iter().map(|case| (case, Ok(nothing()))).collect();
    for _ in 0..rounds {
        for (case, figures) in &mut found {
            let Ok(series) = figures else { continue };
            if limit.is_over() {
                break;
            }
            match measure(case) {
                Ok(taken) => series.iter_mut().zip(taken).for_each(|(series, figure)| series.push(figure)),
                Err(why) => *figures = Err(why),
            }
        }
    }
    let taken = |(case, figures): (C, Result<[Vec<f64>; N], String>)| {
        let cut_off = figures.as_ref().is_ok_and(|series| series.iter().any(|it| it.len() < rounds as usize));
        let costs = figures.and_then(|series| {
            let costs: Option<Vec<Cost>> = series.iter().map(|rounds| Cost::of(rounds)).collect();
            let costs = costs.and_then(|costs| costs.try_into().ok());
            costs.ok_or_else(|| "the deadline came first".to_owned())
        });
        Taken { case, costs, cut_off }
    };
    found.into_iter().map(taken).collect()
}

/// In order, without what is not a number.
pub fn sorted(values: &[f64]) -> Vec<f64> {
    let mut sorted: Vec<f64> = values.iter().copied().filter(|value| value.is_finite()).collect();
    sorted.sort_by(f64::total_cmp);
    sorted
}

/// The `q` quantile (0 to 1) of what is in order: the smallest value that `q` of all do not exceed; the median of an
/// even number is the mean of the two in the middle.
pub fn quantile(sorted: &[f64], q: f64) -> Option<f64> {
    let middle = sorted.len() / 2;
    if q == 0.5 && !sorted.is_empty() && sorted.len().is_multiple_of(2) {
        return Some((sorted[middle - 1] + sorted[middle]) / 2.0);
    }
    let rank = (q * sorted.len() as f64).ceil().max(1.0) as usize;
    sorted.get(rank - 1).copied()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn quantiles() {
        let values: Vec<f64> = (1..=100).rev().map(f64::from).collect();
        let sorted = sorted(&values);
        for (q, value) in [(0.0, 1.0), (0.5, 50.5), (0.95, 95.0), (0.99, 99.0), (1.0, 100.0)] {
            assert_eq!(quantile(&sorted, q), Some(value), "{q}");
        }
        assert_eq!(quantile(&[], 0.5), None);
    }

    #[test]
    fn what_does_not_work_is_told_once_and_the_others_go_on() {
        let asked = RefCell::new(Vec::new());
        let measure = |case: &&'static str| {
            let mut asked = asked.borrow_mut();
            asked.push(*case);
            if *case == "broken" { Err("it is broken".to_owned()) } else { Ok([asked.len() as f64]) }
        };
        let cases = ["one", "broken", "two"];
        let taken = in_turn(cases, 3, Limit::after(Duration::from_secs(60)), measure);
        assert_eq!(*asked.borrow(), ["one", "broken", "two", "one", "two", "one", "two"]);
        assert_eq!(taken[0].costs, Ok([Cost { cpu_us: 4.0, per_second: 250_000.0 }]));
        assert_eq!(taken[1].costs, Err("it is broken".to_owned()));
        assert!(taken.iter().all(|taken| !taken.cut_off));
        let none = in_turn(cases, 3, Limit::after(Duration::ZERO), measure);
        let cut_off =
            |taken: &Taken<_, 1>| taken.cut_off && taken.costs == Err("the deadline came first".into());
        assert!(none.iter().all(cut_off));
    }

    /// However little a lap takes, and even where no time passes for the thread.
    #[test]
    fn a_figure_ends_by_itself() {
        let mut laps = 0;
        let standing = || {
            laps += 1;
            Ok(Lap { times: 1, took: Duration::ZERO })
        };
        assert_eq!(each_us(standing), Ok(0.0));
        assert_eq!(laps, LAPS_MAX);
        let slow = || Ok(Lap { times: 2, took: Duration::from_millis(30) });
        assert_eq!(each_us(slow), Ok(15_000.0));
        let (sum, lap) = lap(7, || (0..1_000_000u64).fold(0, |sum, next| std::hint::black_box(sum ^ next)));
        assert!(lap.times == 7 && lap.took > Duration::ZERO, "{sum}");
    }
}
