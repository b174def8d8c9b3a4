//! Splitting and reassembly of bundles, with lost, reordered, replayed and damaged datagrams.

use proptest::prelude::*;

use super::fuzz::{Keys, SESSION, session};
use super::*;
use crate::golden;

const INNER: Class = Class { worker: 0, dscp: 0, encrypted: true };
const OUTER: Class = Class { encrypted: false, ..INNER };

fn split(session: &Outgoing, class: Class, frames: &[Vec<u8>], datagram_len: usize) -> Vec<Vec<u8>> {
    let mut bundle = Vec::new();
    for frame in frames {
        start_frame(&mut bundle, frame.len() as u16);
        bundle.extend(frame);
    }
    let mut splitter = Splitter::new(session, class, &bundle, datagram_len);
    let datagrams = std::iter::from_fn(|| {
        let mut datagram = vec![0; splitter.next_len()?];
        splitter.write(&mut datagram).unwrap();
        Some(datagram)
    });
    datagrams.collect()
}

/// Returns the delivered frames and the errors.
fn open<'a>(
    reassembler: &mut Reassembler,
    datagrams: impl IntoIterator<Item = &'a Vec<u8>>,
) -> (Vec<Vec<u8>>, Vec<MeshDrop>) {
    let (mut frames, mut errors) = (Vec::new(), Vec::new());
    for datagram in datagrams {
        let deliver = &mut |frame: &[u8]| frames.push(frame.to_vec());
        errors.extend(reassembler.open(&Keys(SESSION), &mut datagram.clone(), deliver).err());
    }
    (frames, errors)
}

fn frames(count: u8, len: usize) -> Vec<Vec<u8>> {
    (1..=count).map(|number| vec![number; len]).collect()
}

#[test]
fn full_sized_packets_fill_datagrams_of_equal_size() {
    let sent = frames(10, 1_456);
    let datagrams = split(&session(), OUTER, &sent, 1_472);
    assert_eq!(datagrams.len(), 11);
    assert!(datagrams[..10].iter().all(|datagram| datagram.len() == 1_472));
    assert_eq!(open(&mut Reassembler::new(0, 1), &datagrams), (sent, vec![]));
}

#[test]
fn only_inner_packets_are_encrypted() {
    let is_readable =
        |class| split(&session(), class, &frames(1, 50), 1_472)[0].windows(50).any(|text| text == [1; 50]);
    assert_eq!((is_readable(OUTER), is_readable(INNER)), (true, false));
}

#[test]
fn lost_datagram_costs_only_the_frames_that_it_overlaps() {
    let sent = frames(6, 1_456);
    let mut datagrams = split(&session(), INNER, &sent, 1_472);
    datagrams.remove(2);
    let expected = [0, 3, 4, 5].map(|index| sent[index].clone()).to_vec();
    assert_eq!(open(&mut Reassembler::new(0, 1), &datagrams), (expected, vec![MeshDrop::Incomplete]));
}

#[test]
fn lanes_may_overtake_each_other() {
    let session = session();
    let slow = split(&session, INNER, &frames(1, 2_000), 1_472);
    // More datagrams than a replay window holds.
    let fast = split(&session, Class { dscp: 0xb8, ..INNER }, &frames(250, 100), OVERHEAD + 10);
    let (received, errors) =
        open(&mut Reassembler::new(0, 1), slow[..1].iter().chain(&fast).chain(&slow[1..]));
    assert_eq!((received.len(), received.last(), errors), (251, Some(&vec![1; 2_000]), vec![]));
}

#[test]
fn datagram_opens_once_unmodified_and_on_one_worker() {
    for class in [INNER, OUTER] {
        let datagrams = split(&session(), Class { worker: 3, ..class }, &frames(1, 20), 1_472);
        let mut reassembler = Reassembler::new(1, 2);
        for at in 0..datagrams[0].len() {
            let mut damaged = datagrams[0].clone();
            damaged[at] ^= 2;
            let truncated = datagrams[0][..at].to_vec();
            let (received, errors) = open(&mut reassembler, [&damaged, &truncated]);
            assert_eq!((received.len(), errors.len()), (0, 2), "octet {at}");
        }
        assert_eq!(open(&mut reassembler, &datagrams), (frames(1, 20), vec![]));
        assert_eq!(open(&mut reassembler, &datagrams), (vec![], vec![MeshDrop::Replayed]));
        assert_eq!(open(&mut Reassembler::new(0, 2), &datagrams), (vec![], vec![MeshDrop::Malformed]));
    }
}

#[test]
fn ended_session_opens_nothing() {
    let mut datagrams = split(&session(), INNER, &frames(2, 98), OVERHEAD + 100);
    let mut reassembler = Reassembler::new(0, 1);
    assert_eq!(open(&mut reassembler, &datagrams[..1]), (frames(1, 98), vec![]));
    reassembler.expire(&Keys(0));
    assert_eq!(reassembler.open(&Keys(0), &mut datagrams[1], &mut |_| panic!()), Err(MeshDrop::Session));
}

#[test]
fn golden_bundle() {
    let session = session();
    let sent = [INNER, OUTER].map(|class| split(&session, class, &frames(2, 13), OVERHEAD + 10)).concat();
    let stored = golden::same("mesh/bundle.v1.bin", &sent.concat());
    let datagrams: Vec<_> = stored.chunks(OVERHEAD + 10).map(<[u8]>::to_vec).collect();
    assert_eq!(
        open(&mut Reassembler::new(0, 1), &datagrams),
        ([frames(2, 13), frames(2, 13)].concat(), vec![])
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn frames_arrive_whole_or_not_at_all(
        lens in prop::collection::vec(1usize..90, 1..20),
        payload_len in 1usize..60,
        order in prop::collection::vec(any::<prop::sample::Index>(), 0..40),
    ) {
        let sent: Vec<_> = lens.iter().enumerate().map(|(number, &len)| vec![number as u8; len]).collect();
        let datagrams = split(&session(), INNER, &sent, OVERHEAD + payload_len);
        prop_assert_eq!(open(&mut Reassembler::new(0, 1), &datagrams), (sent.clone(), vec![]));
        let disordered = order.iter().map(|index| index.get(&datagrams)).chain(&datagrams);
        let (mut received, _) = open(&mut Reassembler::new(0, 1), disordered);
        received.sort();
        prop_assert!(received.iter().all(|frame| sent.contains(frame)));
        prop_assert!(received.windows(2).all(|pair| pair[0] != pair[1]));
    }
}
