//! Tests the faults that the switch injects.

use testbed_checkers::{i1_no_repeats, pcap};

use super::*;

const LEN: usize = 114;

fn draw_outcomes(impairment: Impairment, seed: u64, count: usize) -> Vec<FrameOutcome> {
    let (mut rng, now) = (SeededRng::new(seed), Instant::now());
    let mut free = now;
    (0..count).map(|_| FrameOutcome::draw(&impairment, &mut rng, &mut free, LEN, now)).collect()
}

fn count_faults(outcomes: &[FrameOutcome]) -> FaultCounts {
    let mut counts = FaultCounts::default();
    outcomes.iter().for_each(|outcome| outcome.count(&mut counts));
    counts
}

#[test]
fn unimpaired_path_delivers_immediately() {
    let all = draw_outcomes(Impairment::default(), 1, 1_000);
    assert!(
        all.iter()
            .all(|outcome| *outcome == FrameOutcome { deliveries: vec![None], ..FrameOutcome::default() })
    );
    assert_eq!(count_faults(&all), FaultCounts { passed: 1_000, ..FaultCounts::default() });
}

#[test]
fn fault_rates_match_configuration() {
    let impairment = Impairment { lost: 0.2, duplicated: 0.1, corrupted: 0.05, ..Impairment::default() };
    let all = draw_outcomes(impairment, 7, 20_000);
    let FaultCounts { passed, lost, duplicated, corrupted, .. } = count_faults(&all);
    assert!(lost.abs_diff(4_000) < 300, "{lost}");
    assert_eq!(passed + lost, 20_000);
    assert!(duplicated.abs_diff(1_600) < 200 && corrupted.abs_diff(800) < 150, "{duplicated} {corrupted}");
    for (octet, bit) in all.iter().filter_map(|outcome| outcome.flip) {
        assert!((ETHERNET_LEN..LEN).contains(&octet) && bit.is_power_of_two());
    }
    let cut = draw_outcomes(Impairment { cut: true, ..impairment }, 7, 100);
    assert_eq!(count_faults(&cut), FaultCounts { cut: 100, ..FaultCounts::default() });
}

#[test]
fn seed_determines_outcomes() {
    let impairment = Impairment { lost: 0.3, corrupted: 0.3, duplicated: 0.3, ..Impairment::default() };
    assert_eq!(draw_outcomes(impairment, 3, 500), draw_outcomes(impairment, 3, 500));
    assert_ne!(draw_outcomes(impairment, 3, 500), draw_outcomes(impairment, 4, 500));
    // Enabling one fault does not change the draws of another.
    let lost = |impairment: Impairment| {
        draw_outcomes(impairment, 3, 500).iter().map(|outcome| outcome.lost).collect::<Vec<_>>()
    };
    assert_eq!(lost(impairment), lost(Impairment { duplicated: 0.0, ..impairment }));
}

#[test]
fn jitter_reorders_frames_within_bounds() {
    let (delay, jitter) = (Duration::from_millis(20), Duration::from_millis(10));
    let (mut rng, now) = (SeededRng::new(1), Instant::now());
    let mut free = now;
    let impairment = Impairment { delay, jitter, ..Impairment::default() };
    let at: Vec<Duration> = (0..200)
        .map(|_| FrameOutcome::draw(&impairment, &mut rng, &mut free, LEN, now).deliveries[0].unwrap() - now)
        .collect();
    assert!(at.iter().all(|at| (delay..=delay + jitter).contains(at)));
    assert!(at.windows(2).any(|pair| pair[0] > pair[1]));
}

#[test]
fn rate_limit_queues_then_drops() {
    // 114 octets take 10 ms: one frame is in transit, and ten fit in the queue.
    let all = draw_outcomes(Impairment { rate: Some(11_400), ..Impairment::default() }, 1, 50);
    let FaultCounts { passed, full, delayed, .. } = count_faults(&all);
    assert_eq!((passed, full, delayed), (11, 39, 11));
}

#[test]
fn i1_excuses_only_what_the_switch_corrupted() {
    const TTL: usize = ETHERNET_LEN + 8;
    const NOT_CAPTURED: usize = 300;
    let ip = [0x45, 0, 1, 144, 0, 0, 0, 0, 64, 50, 0, 0, 198, 51, 100, 10, 198, 51, 100, 1];
    let sent = [&[2; 12][..], &[8, 0], &ip, &[7; 380]].concat();
    let flipped = |at: usize| {
        let mut frame = sent.clone();
        frame[at] ^= 1;
        frame
    };
    // The byte that the switch changes, and the byte that differs in the frame that a node then sends.
    for (by_switch, forwarded, holds) in
        [(100, 100, true), (100, 101, false), (TTL, 100, false), (NOT_CAPTURED, 100, false)]
    {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut recorder = Recorder::create(file.path(), 192).unwrap();
        recorder.write(FIRST_PORT_INDEX, &sent, Instant::now());
        recorder.record_corruption(&sent, &flipped(by_switch));
        recorder.write(FIRST_PORT_INDEX + 1, &flipped(forwarded), Instant::now());
        let (path, corrupted) = recorder.finish().unwrap();
        let report = i1_no_repeats::check_except(&pcap::read(&path).unwrap(), &corrupted);
        assert_eq!(report.must_hold("I1").is_ok(), holds, "{by_switch}, {forwarded}: {report:?}");
    }
}

#[test]
fn capture_is_readable_by_checkers() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("wire.pcap");
    let mut recorder = Recorder::create(&file, 192).unwrap();
    let mut frame = vec![2; ETHERNET_LEN];
    frame[12..14].copy_from_slice(&[8, 0]);
    frame.extend([0x45; 400]);
    recorder.write(FIRST_PORT_INDEX + 3, &frame, Instant::now() - Duration::from_millis(140));
    assert_eq!(recorder.finish().unwrap().0, file);
    let mut seen = Vec::new();
    pcap::for_each_frame(&file, |frame| {
        assert!(frame.queued_ms >= 140, "{}", frame.queued_ms);
        seen.push((frame.via, frame.ip.len(), frame.whole));
        Ok(())
    })
    .unwrap();
    assert_eq!(seen, [(FIRST_PORT_INDEX + 3, 192, false)]);
}
