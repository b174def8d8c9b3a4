//! Benchmark measurement: the median of this thread's CPU time over several rounds.
//!
//! CPU time excludes other load on the machine. Each round measures every case, so a slow period affects all cases
//! alike. A case that fails reports its error once, and the others continue.

use std::time::{Duration, Instant};

use node_io::clock::thread_time;
use serde::Serialize;

/// CPU time to accumulate for one result in one round.
const MEASURE_TIME: Duration = Duration::from_millis(20);
/// Maximum samples per result, so that measuring ends even if the clock does not advance.
const SAMPLES_MAX: u32 = 1_000_000;

/// A number of repetitions and their total CPU time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    pub times: u64,
    pub took: Duration,
}

/// The cost of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Cost {
    pub cpu_us: f64,
    /// Operations per second on a dedicated core.
    pub per_second: f64,
}

/// A case with its costs or its error.
#[derive(Clone, Debug)]
pub struct CaseResult<C, const N: usize> {
    pub case: C,
    pub costs: Result<[Cost; N], String>,
    /// The deadline passed before the case's last round.
    pub timed_out: bool,
}

/// The time at which a benchmark must stop.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    pub fn after(time: Duration) -> Deadline {
        let now = Instant::now();
        // If the addition overflows, about thirty years serves as no deadline.
        Deadline(now.checked_add(time).unwrap_or(now + Duration::from_secs(1_000_000_000)))
    }

    pub fn has_passed(&self) -> bool {
        Instant::now() >= self.0
    }
}

impl Cost {
    /// Returns the cost for the median of `rounds_us`, or `None` if it is empty.
    pub fn from_rounds(rounds_us: &[f64]) -> Option<Cost> {
        let cpu_us = quantile(&sorted(rounds_us), 0.5)?;
        Some(Cost { cpu_us, per_second: 1e6 / cpu_us.max(1e-3) })
    }
}

/// Times `work`, which performs `times` operations.
pub fn timed<T>(times: u64, work: impl FnOnce() -> T) -> (T, Sample) {
    let started = thread_time();
    let result = work();
    (result, Sample { times, took: thread_time().saturating_sub(started) })
}

/// Returns the mean microseconds per operation, sampling for `MEASURE_TIME`.
pub fn mean_us(mut next: impl FnMut() -> Result<Sample, String>) -> Result<f64, String> {
    let mut all = Sample::default();
    for _ in 0..SAMPLES_MAX {
        let Sample { times, took } = next()?;
        all = Sample { times: all.times + times, took: all.took + took };
        if all.took >= MEASURE_TIME {
            break;
        }
    }
    Ok(all.took.as_secs_f64() * 1e6 / all.times.max(1) as f64)
}

/// Measures all cases, interleaved by round. `measure` returns microseconds.
pub fn measure_cases<C, const N: usize>(
    cases: impl IntoIterator<Item = C>,
    rounds: u32,
    deadline: Deadline,
    measure: impl Fn(&C) -> Result<[f64; N], String>,
) -> Vec<CaseResult<C, N>> {
    let nothing = || std::array::from_fn::<Vec<f64>, N, _>(|_| Vec::new());
    let mut found: Vec<_> = cases.into_iter().map(|case| (case, Ok(nothing()))).collect();
    for _ in 0..rounds {
        for (case, results) in &mut found {
            let Ok(series) = results else { continue };
            if deadline.has_passed() {
                break;
            }
            match measure(case) {
                Ok(taken) => series.iter_mut().zip(taken).for_each(|(series, value)| series.push(value)),
                Err(why) => *results = Err(why),
            }
        }
    }
    let taken = |(case, results): (C, Result<[Vec<f64>; N], String>)| {
        let timed_out =
            results.as_ref().is_ok_and(|series| series.iter().any(|it| it.len() < rounds as usize));
        let costs = results.and_then(|series| {
            let costs: Option<Vec<Cost>> = series.iter().map(|rounds| Cost::from_rounds(rounds)).collect();
            let costs = costs.and_then(|costs| costs.try_into().ok());
            costs.ok_or_else(|| "not measured before the deadline".to_owned())
        });
        CaseResult { case, costs, timed_out }
    };
    found.into_iter().map(taken).collect()
}

/// Returns the finite values in ascending order.
pub fn sorted(values: &[f64]) -> Vec<f64> {
    let mut sorted: Vec<f64> = values.iter().copied().filter(|value| value.is_finite()).collect();
    sorted.sort_by(f64::total_cmp);
    sorted
}

/// Returns the `q` quantile (0 to 1) of sorted values: the smallest value that a fraction `q` of them do not exceed.
/// The median of an even count is the mean of the two middle values.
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
    fn failed_case_is_reported_once_and_others_continue() {
        let calls = RefCell::new(Vec::new());
        let measure = |case: &&'static str| {
            let mut calls = calls.borrow_mut();
            calls.push(*case);
            if *case == "broken" { Err("it is broken".to_owned()) } else { Ok([calls.len() as f64]) }
        };
        let cases = ["one", "broken", "two"];
        let taken = measure_cases(cases, 3, Deadline::after(Duration::from_secs(60)), measure);
        assert_eq!(*calls.borrow(), ["one", "broken", "two", "one", "two", "one", "two"]);
        assert_eq!(taken[0].costs, Ok([Cost { cpu_us: 4.0, per_second: 250_000.0 }]));
        assert_eq!(taken[1].costs, Err("it is broken".to_owned()));
        assert!(taken.iter().all(|taken| !taken.timed_out));
        let none = measure_cases(cases, 3, Deadline::after(Duration::ZERO), measure);
        let timed_out = |taken: &CaseResult<_, 1>| {
            taken.timed_out && taken.costs == Err("not measured before the deadline".into())
        };
        assert!(none.iter().all(timed_out));
    }

    /// Measuring ends even if samples take no CPU time.
    #[test]
    fn measurement_always_terminates() {
        let mut samples = 0;
        let stalled = || {
            samples += 1;
            Ok(Sample { times: 1, took: Duration::ZERO })
        };
        assert_eq!(mean_us(stalled), Ok(0.0));
        assert_eq!(samples, SAMPLES_MAX);
        let slow = || Ok(Sample { times: 2, took: Duration::from_millis(30) });
        assert_eq!(mean_us(slow), Ok(15_000.0));
        let (sum, sample) =
            timed(7, || (0..1_000_000u64).fold(0, |sum, next| std::hint::black_box(sum ^ next)));
        assert!(sample.times == 7 && sample.took > Duration::ZERO, "{sum}");
    }
}
