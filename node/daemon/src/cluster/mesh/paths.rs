//! Chooses among the paths to one peer. A path is one of the peer's addresses.
//!
//! Each heartbeat goes to all addresses, and its response returns on the same path. A path is judged only by rounds in
//! which the peer responded on some path, so a slow, stopped or dead peer causes no switch. All other datagrams use the
//! *current* path. A path is also left if another loses far fewer probes, small or large, or else if only another carries its
//! route's MTU. Padded probes are counted in rounds of their own.

use std::net::{IpAddr, SocketAddr};

use raft::transport::PathState;

/// The consecutive missed rounds after which a path is left. A single lost datagram must not move the connections.
const SUSPECT_ROUNDS: u64 = 2;

/// A path is lossy with this many losses among its last 64 probes of each size, and two more for each that the best has.
const LOSSES: u32 = 5;

/// The responses that arrive late count for the next rounds, up to this many.
const LATE_MAX: u8 = 4;

/// The consecutive responses to probes of the route's MTU after which a path that has lost them counts as repaired.
const FULL_SIZE_REPAIR_ROUNDS: u64 = 16;

/// About a second, so that a few lost probes do not shrink the bundles.
const FULL_SIZE_VALID_ROUNDS: u64 = 4;

/// The time without a response after which a path is reported as down.
const DOWN_MS: u64 = 500;

/// The time for which a preferred path must work before datagrams return to it.
const RETURN_MS: u64 = 5_000;

#[derive(Debug)]
pub(super) struct PathSelector {
    paths: Vec<Path>,
    current: usize,
    probe_ms: u64,
}

#[derive(Debug)]
struct Path {
    address: SocketAddr,
    state: PathState,
    /// A response has arrived in this round.
    responded: bool,
    /// Consecutive rounds without a response.
    missed: u64,
    /// The same two for the probes of the route's MTU.
    full_size_responded: bool,
    full_size_missed: u64,
    /// The responses to those that the path must still give in a row.
    full_size_owed: u64,
    /// The rounds of those probes for which the last response to one remains valid.
    full_size_valid_for: u64,
    small: History,
    large: History,
    /// Rounds since the path was last not `Up`.
    good: u64,
}

/// The last 64 rounds of the probes of one size.
#[derive(Debug, Default)]
struct History {
    /// The responses that no round has counted yet.
    received: u8,
    /// A bit for each round, from the latest, which is set if the path has missed it.
    missed: u64,
}

impl PathSelector {
    /// Starts on the first of `addresses`. A round lasts `probe_ms`.
    pub fn new(addresses: &[SocketAddr], probe_ms: u64) -> PathSelector {
        let path = |&address: &SocketAddr| Path {
            address,
            state: PathState::Up,
            responded: false,
            missed: 0,
            full_size_responded: false,
            full_size_missed: 0,
            full_size_owed: 0,
            full_size_valid_for: 0,
            small: History::default(),
            large: History::default(),
            good: 0,
        };
        PathSelector { paths: addresses.iter().map(path).collect(), current: 0, probe_ms }
    }

    pub fn has_choice(&self) -> bool {
        self.paths.len() > 1
    }

    /// Returns the index of the current path.
    pub fn current(&self) -> usize {
        self.current
    }

    pub fn states(&self) -> Vec<(SocketAddr, PathState)> {
        self.paths.iter().map(|path| (path.address, path.state)).collect()
    }

    /// Records a response to a heartbeat.
    pub fn on_response(&mut self, from: SocketAddr) {
        for path in self.paths.iter_mut().filter(|path| path.address == from) {
            path.responded = true;
            path.small.on_response();
        }
    }

    pub fn on_full_size_response(&mut self, from: SocketAddr) {
        for path in self.paths.iter_mut().filter(|path| path.address == from) {
            (path.full_size_responded, path.full_size_valid_for) = (true, FULL_SIZE_VALID_ROUNDS);
        }
    }

    /// Returns whether any path has answered the last probes of the route's MTU.
    pub fn has_full_size_response(&self) -> bool {
        self.paths.iter().any(|path| path.full_size_responded)
    }

    /// Returns whether the current path has recently carried a probe of its route's MTU.
    pub fn carries_full_size(&self) -> bool {
        self.paths.get(self.current).is_some_and(|path| path.full_size_valid_for > 0)
    }

    /// Evaluates the responses to the last probes of the route's MTU.
    pub fn end_full_size_round(&mut self) {
        self.paths
            .iter_mut()
            .for_each(|path| path.full_size_valid_for = path.full_size_valid_for.saturating_sub(1));
        if self.has_full_size_response() {
            for path in &mut self.paths {
                let has_responded = std::mem::take(&mut path.full_size_responded);
                // A path that misses small probes too is left for that, and need not prove more to return.
                if path.missed >= SUSPECT_ROUNDS {
                    (path.full_size_missed, path.full_size_owed) = (0, 0);
                    continue;
                }
                path.full_size_missed = if has_responded { 0 } else { path.full_size_missed + 1 };
                path.full_size_owed = match path.full_size_missed {
                    0 => path.full_size_owed.saturating_sub(1),
                    1 if path.full_size_owed == 0 => 0,
                    _ => FULL_SIZE_REPAIR_ROUNDS,
                };
            }
        }
    }

    pub fn on_large_received(&mut self, from: SocketAddr) {
        for path in self.paths.iter_mut().filter(|path| path.address == from) {
            path.large.on_response();
        }
    }

    /// Evaluates the confirmations of the last large probes.
    pub fn end_large_round(&mut self) {
        if self.paths.iter().any(|path| path.large.received > 0) {
            for path in &mut self.paths {
                // A path that misses small probes too is left for that, and need not prove more to return.
                path.large.end_round(path.missed == 0);
            }
        }
    }

    /// Returns whether a path has missed large probes, so that only more of them can show its repair.
    pub fn has_missed_large(&self) -> bool {
        self.paths.iter().any(|path| path.large.missed.count_ones() >= LOSSES)
    }

    /// Ends a round and chooses the current path. Calls `on_change` for each path whose state changes, with the old and
    /// the new state.
    pub fn end_round(&mut self, mut on_change: impl FnMut(SocketAddr, PathState, PathState)) {
        let responding = self.paths.iter().enumerate().filter(|(_, path)| path.responded);
        let usable = self.paths.iter().filter(|path| path.responded || path.missed + 1 < SUSPECT_ROUNDS);
        let fewest = usable.clone().map(Path::losses).min().unwrap_or(0);
        let defects = |path: &Path| (path.losses() >= LOSSES + 2 * fewest, path.full_size_owed > 0);
        let Some((responding, _)) = responding.min_by_key(|(_, path)| defects(path)) else { return };
        // A path with defects is better than none.
        let least = usable.map(defects).min().unwrap_or_default();
        for path in &mut self.paths {
            path.missed = if std::mem::take(&mut path.responded) { 0 } else { path.missed + 1 };
            let state = match path.missed {
                _ if defects(path) > least => PathState::Down,
                ..SUSPECT_ROUNDS => PathState::Up,
                missed if missed * self.probe_ms >= DOWN_MS => PathState::Down,
                // If all paths lose probes, a few misses in a row are chance.
                missed if missed < SUSPECT_ROUNDS + u64::from(fewest / 3) => PathState::Up,
                _ => PathState::Suspect,
            };
            path.small.end_round(true);
            path.good = if state == PathState::Up { path.good + 1 } else { 0 };
            if state != path.state {
                on_change(path.address, std::mem::replace(&mut path.state, state), state);
            }
        }
        if self.paths[self.current].state != PathState::Up {
            self.current =
                self.paths.iter().position(|path| path.state == PathState::Up).unwrap_or(responding);
        }
        let is_stable = |path: &Path| path.good * self.probe_ms >= RETURN_MS;
        self.current = self.paths[..self.current].iter().position(is_stable).unwrap_or(self.current);
    }
}

impl Path {
    /// A run of missed small probes counts once, so that an outage does not delay the return.
    fn losses(&self) -> u32 {
        (self.small.missed & !(self.small.missed >> 1)).count_ones() + self.large.missed.count_ones()
    }
}

impl History {
    fn on_response(&mut self) {
        self.received = LATE_MAX.min(self.received + 1);
    }

    fn end_round(&mut self, may_miss: bool) {
        self.missed = self.missed << 1 | u64::from(may_miss && self.received == 0);
        self.received = self.received.saturating_sub(1);
    }
}

/// Returns the index of the `local` address from which to send to `to`, the peer's address number `position`.
///
/// That is the `routed` source, so that a path does not depend on a second network and passes reverse path filters.
/// Without one it is the address at the same position, or else the first of the same family.
pub(super) fn source_for(
    local: &[SocketAddr],
    to: SocketAddr,
    position: usize,
    routed: Option<IpAddr>,
) -> usize {
    let same_family = |address: &SocketAddr| address.is_ipv4() == to.is_ipv4();
    let by_route = local.iter().position(|address| Some(address.ip()) == routed);
    let by_position = local.get(position).is_some_and(same_family).then_some(position);
    by_route.or(by_position).or_else(|| local.iter().position(same_family)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use PathState::{Down, Suspect, Up};

    use super::*;

    #[test]
    fn path_is_left_after_two_rounds_and_resumed_when_stable() {
        let addresses: [SocketAddr; 2] = [1, 2].map(|net| ([10, net, 0, 1], 7400).into());
        let mut selector = PathSelector::new(&addresses, 100);
        for (what, rounds, responding, states, current) in [
            ("both respond", 3, &[0, 1][..], [Up, Up], 0),
            ("the peer is silent", 99, &[], [Up, Up], 0),
            ("one lost response", 1, &[1], [Up, Up], 0),
            ("both respond again", 1, &[0, 1], [Up, Up], 0),
            ("two lost responses", 2, &[1], [Suspect, Up], 1),
            ("500 ms without a response", 3, &[1], [Down, Up], 1),
            ("just repaired", 49, &[0, 1], [Up, Up], 1),
            ("stable for 5 s", 1, &[0, 1], [Up, Up], 0),
            ("the unused path fails", 5, &[0], [Up, Down], 0),
            ("it returns as the other fails", 2, &[1], [Suspect, Up], 1),
            ("the last path fails as the first returns", 2, &[0], [Up, Suspect], 0),
        ] {
            let mut reported: Vec<_> = selector.states();
            for _ in 0..rounds {
                responding.iter().for_each(|&path: &usize| selector.on_response(addresses[path]));
                selector.end_round(|address, before, now| {
                    let known = reported.iter_mut().find(|known| **known == (address, before)).unwrap();
                    known.1 = now;
                });
            }
            let expected: Vec<_> = addresses.into_iter().zip(states).collect();
            assert_eq!((selector.states(), selector.current()), (expected.clone(), current), "{what}");
            assert_eq!(reported, expected, "{what}");
        }
    }

    #[test]
    fn path_without_large_frames_is_left_unless_no_other_responds() {
        let addresses: [SocketAddr; 2] = [1, 2].map(|net| ([10, net, 0, 1], 7400).into());
        let mut selector = PathSelector::new(&addresses, 100);
        for (what, small, large, current) in [
            ("no path carries large frames", &[0, 1][..], &[][..], 0),
            ("only the second does", &[0, 1], &[1], 1),
            ("the second fails", &[0], &[], 0),
        ] {
            for _ in 0..10 {
                large.iter().for_each(|&path: &usize| selector.on_full_size_response(addresses[path]));
                selector.end_full_size_round();
                small.iter().for_each(|&path: &usize| selector.on_response(addresses[path]));
                selector.end_round(|_, _, _| {});
            }
            assert_eq!(
                (selector.current(), selector.carries_full_size()),
                (current, !large.is_empty()),
                "{what}"
            );
        }
    }

    #[test]
    fn path_stays_up_once_it_has_returned_from_an_outage() {
        let addresses: [SocketAddr; 2] = [1, 2].map(|net| ([10, net, 0, 1], 7400).into());
        let mut selector = PathSelector::new(&addresses, 20);
        for round in 1..300 {
            let working = if round < 100 { &addresses[1..] } else { &addresses[..] };
            working.iter().for_each(|address| selector.on_response(*address));
            selector.end_round(|_, _, _| {});
            if round % 16 == 0 {
                selector.end_full_size_round();
                working.iter().for_each(|address| selector.on_full_size_response(*address));
            }
            assert!(round < 100 || selector.states()[0].1 == PathState::Up, "in round {round}");
        }
    }

    #[test]
    fn path_that_loses_far_more_large_frames_than_another_is_left_for_good() {
        let addresses = ["10.1.0.2:1", "10.2.0.2:1"].map(|address| address.parse().unwrap());
        // Each path loses one large probe in this many.
        for (one_in, expected) in
            [([7, u64::MAX], 1), ([1, u64::MAX], 1), ([3, 20], 1), ([7, 9], 0), ([25, u64::MAX], 0)]
        {
            let mut selector = PathSelector::new(&addresses, 15);
            for round in 1..3_000 {
                for (address, one_in) in addresses.into_iter().zip(one_in) {
                    selector.on_response(address);
                    if round % 4 == 0 && round / 4 % one_in != 0 {
                        selector.on_large_received(address);
                    }
                }
                if round % 4 == 0 {
                    selector.end_large_round();
                    // The second path does not carry its MTU, which matters less.
                    selector.on_full_size_response(addresses[0]);
                    selector.end_full_size_round();
                }
                selector.end_round(|_, _, _| {});
                assert!(round < 160 || selector.current() == expected, "{one_in:?} in round {round}");
            }
        }
    }

    #[test]
    fn path_that_loses_scattered_probes_stays_down_but_one_that_delays_them_does_not() {
        let addresses = ["10.1.0.2:1", "10.2.0.2:1"].map(|address| address.parse().unwrap());
        for (responses, expected) in [([1, 1, 0], &[Down][..]), ([1, 0, 2], &[])] {
            let (mut selector, mut changes) = (PathSelector::new(&addresses, 15), Vec::new());
            for count in responses.into_iter().cycle().take(500) {
                (0..count).for_each(|_| selector.on_response(addresses[0]));
                selector.on_response(addresses[1]);
                selector.end_round(|_, _, state| changes.push(state));
            }
            assert_eq!(changes, expected, "{responses:?}");
        }
    }

    #[test]
    fn paths_that_lose_equally_stay_up() {
        let addresses = ["10.1.0.2:1", "10.2.0.2:1"].map(|address| address.parse().unwrap());
        let mut selector = PathSelector::new(&addresses, 15);
        for round in 0..500 {
            (0..2)
                .filter(|path| round % 8 / 2 != *path)
                .for_each(|path| selector.on_response(addresses[path]));
            selector.end_round(|_, _, state| assert!(round < 64, "{state:?} in round {round}"));
        }
    }

    #[test]
    fn path_that_loses_some_probes_of_its_mtu_stays_down() {
        let addresses = ["10.1.0.2:1", "10.2.0.2:1"].map(|address| address.parse().unwrap());
        let (mut selector, mut changes) = (PathSelector::new(&addresses, 15), Vec::new());
        for round in 0..100 {
            addresses.into_iter().for_each(|address| selector.on_response(address));
            let answering = if round < 60 && round % 6 < 2 { &addresses[1..] } else { &addresses };
            answering.iter().for_each(|address| selector.on_full_size_response(*address));
            selector.end_full_size_round();
            selector.end_round(|_, _, state| changes.push(state));
        }
        assert_eq!(changes, [PathState::Down, PathState::Up]);
    }

    #[test]
    fn source_follows_route_then_position_then_family() {
        let local = ["10.1.0.1:1", "[fd00::1]:1", "10.3.0.1:1"].map(|address| address.parse().unwrap());
        for (to, position, routed, expected) in [
            ("10.3.0.2:1", 0, Some("10.3.0.1"), 2),
            ("10.3.0.2:1", 2, Some("192.0.2.1"), 2),
            ("10.3.0.2:1", 2, None, 2),
            ("[fd00::2]:1", 0, None, 1),
            ("10.4.0.2:1", 3, None, 0),
        ] {
            let routed = routed.map(|ip: &str| ip.parse().unwrap());
            assert_eq!(source_for(&local, to.parse().unwrap(), position, routed), expected, "{to}");
        }
    }
}
