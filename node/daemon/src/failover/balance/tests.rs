//! Tests balancing decisions second by second, through the meter. `placement::tests` covers `candidates`.

use crypto::rng::{Rng, SeededRng};
use node_datapath::traffic::Traffic;
use proptest::prelude::*;

use super::*;
use crate::failover::load::{LoadReport, Meter};

/// The unit of load in the tables.
const MB: u64 = 1_000_000;

/// Segments with their true loads. Segment `n` starts on node `n % nodes`.
struct TestCluster {
    segments: Vec<Candidate>,
    nodes: usize,
    balancer: Balancer,
    meter: Meter,
    totals: Vec<Traffic>,
    second: u64,
    /// The traffic of each second deviates from the true load by up to this percentage.
    noise_percent: u64,
    rng: SeededRng,
}

impl TestCluster {
    /// Creates a cluster that has been idle for a full window.
    fn idle(nodes: usize) -> TestCluster {
        let candidate = |segment: Segment| Candidate {
            segment,
            epoch: Epoch(1),
            owner: NodeId(u64::from(segment.0) % nodes as u64),
            load: 0,
            ike_sas: 0,
            movable: true,
        };
        let mut cluster = TestCluster {
            segments: Segment::all().map(candidate).collect(),
            nodes,
            balancer: Balancer::default(),
            meter: Meter::default(),
            totals: vec![Traffic::default(); Segment::COUNT],
            second: 0,
            noise_percent: 0,
            rng: SeededRng::new(1),
        };
        assert_eq!(cluster.run(WINDOW_SAMPLES + 1), []);
        cluster
    }

    /// Creates a cluster in which each node's first segments have the given loads, in MB.
    fn with(loads: &[&[u64]]) -> TestCluster {
        let mut cluster = TestCluster::idle(loads.len());
        for (node, of_node) in loads.iter().enumerate() {
            for (place, load) in of_node.iter().enumerate() {
                cluster.segments[node + place * loads.len()].load = load * MB;
            }
        }
        cluster
    }

    /// Runs one check per second and applies the exchanges, which it returns.
    fn run(&mut self, seconds: usize) -> Vec<Exchange> {
        (0..seconds).flat_map(|_| self.step()).collect()
    }

    fn step(&mut self) -> Vec<Exchange> {
        self.second += 1;
        let now = Millis(1_000 * self.second);
        for (total, segment) in self.totals.iter_mut().zip(&self.segments).filter(|(_, it)| it.load > 0) {
            let percent = 100 - self.noise_percent + self.rng.u64() % (2 * self.noise_percent + 1);
            total.octets += segment.load * percent / 100;
        }
        let report = LoadReport { rates: self.meter.sample(now, self.totals.clone()), ..Default::default() };
        let measured = ClusterLoad::new([(NodeId(0), report)].into());
        let measure = |it: &Candidate| Candidate { load: measured.load(it.segment), ..*it };
        let candidates: Vec<Candidate> = self.segments.iter().map(measure).collect();
        let exchanges = self.balancer.check(&candidates, now);
        for exchange in &exchanges {
            self.balancer.record(exchange, now);
            for (moved, other) in [(exchange.busy, exchange.light), (exchange.light, exchange.busy)] {
                let segment = &mut self.segments[usize::from(moved.segment.0)];
                assert!(segment.movable && segment.owner == moved.owner && moved.owner != other.owner);
                segment.owner = other.owner;
            }
        }
        exchanges
    }

    fn loads(&self) -> Vec<u64> {
        let mut loads = vec![0; self.nodes];
        self.segments.iter().for_each(|segment| loads[segment.owner.0 as usize] += segment.load);
        loads
    }

    fn loads_mb(&self) -> Vec<u64> {
        self.loads().iter().map(|load| load / MB).collect()
    }

    /// Returns the true load of the busiest node, relative to the mean.
    fn ratio(&self) -> f64 {
        let loads = self.loads();
        (loads.iter().max().unwrap() * self.nodes as u64) as f64 / loads.iter().sum::<u64>() as f64
    }

    /// Returns the sum of the squared true loads. An exchange lowers it exactly if it brings its two nodes closer.
    fn imbalance(&self) -> u128 {
        self.loads().iter().map(|&load| u128::from(load).pow(2)).sum()
    }
}

#[test]
fn constant_load_is_spread_within_twenty_seconds_and_then_stays() {
    type Case<'a> = (&'a str, &'a [&'a [u64]], usize, &'a [u64]);
    let cases: &[Case<'_>] = &[
        ("idle", &[&[], &[], &[]], 0, &[0, 0, 0]),
        ("one node", &[&[50, 50, 50]], 0, &[150]),
        ("below the floor", &[&[3, 3, 3], &[], &[]], 0, &[9, 0, 0]),
        ("above the floor", &[&[4, 4, 4], &[], &[]], 2, &[4, 4, 4]),
        ("six flows", &[&[10; 6], &[], &[]], 4, &[20, 20, 20]),
        ("five nodes", &[&[10; 10], &[], &[], &[], &[]], 8, &[20; 5]),
        ("two overloaded nodes", &[&[10; 3], &[10; 3], &[]], 2, &[20, 20, 20]),
        ("at the start threshold", &[&[4; 30], &[4; 20]], 0, &[120, 80]),
        ("down to the stop threshold", &[&[2; 61], &[2; 39]], 6, &[110, 90]),
        ("one elephant", &[&[500], &[], &[]], 0, &[500, 0, 0]),
        ("an elephant and others", &[&[10, 500, 10], &[], &[]], 2, &[500, 10, 10]),
        ("an elephant and a negligible flow", &[&[2_000, 1], &[], &[]], 0, &[2_001, 0, 0]),
        ("two elephants", &[&[500, 400], &[], &[]], 1, &[500, 400, 0]),
        ("four flows on three nodes", &[&[50; 4], &[], &[]], 2, &[100, 50, 50]),
        ("a gain too small for the moved load", &[&[50, 50], &[45], &[45]], 0, &[100, 45, 45]),
        ("an exchange of two busy segments", &[&[50, 50], &[30, 30]], 1, &[80, 80]),
        ("every segment of one node", &[&[1; 84], &[], &[]], 53, &[31, 27, 26]),
        ("no idle segment", &[&[2; 128], &[1; 128]], 43, &[213, 171]),
    ];
    for &(name, loads, exchanges, expected) in cases {
        let mut cluster = TestCluster::with(loads);
        assert_eq!((cluster.run(20).len(), &cluster.loads_mb()[..]), (exchanges, expected), "{name}");
        assert_eq!(cluster.run(100), [], "{name}");
    }
}

#[test]
fn exchange_states_its_reason_and_takes_the_segment_with_fewest_sas() {
    let mut cluster = TestCluster::with(&[&[30, 20], &[]]);
    cluster.segments.iter_mut().for_each(|segment| segment.ike_sas = u64::from(segment.segment.0 != 77));
    let [Exchange { busy, light, from_percent, to_percent }] = cluster.run(20)[..] else { panic!("not one") };
    assert_eq!((busy.segment, light.segment, from_percent, to_percent), (Segment(2), Segment(77), 200, 0));
}

#[test]
fn unmovable_segments_stay() {
    let mut cluster = TestCluster::with(&[&[40, 30, 20], &[], &[]]);
    for segment in &mut cluster.segments {
        segment.movable = segment.segment != Segment(3) && segment.owner != NodeId(1);
    }
    assert_eq!((cluster.run(100).len(), cluster.loads_mb()), (1, vec![70, 0, 20]));
}

/// The elephant keeps its node above the threshold, which must not shorten the observation of other flows.
#[test]
fn short_bursts_move_nothing() {
    for elephant in [0, 5_000] {
        let mut cluster = TestCluster::with(&[&[elephant], &[], &[]]);
        for (seconds, load) in [(20, 0), (3, 900), (6, 0), (3, 900), (20, 0)] {
            (cluster.segments[3].load, cluster.segments[6].load) = (load * MB, load * MB);
            assert_eq!(cluster.run(seconds), []);
        }
    }
}

#[test]
fn pause_restarts_the_observation() {
    let mut cluster = TestCluster::with(&[&[100, 100], &[]]);
    assert_eq!(cluster.run(CHECKS_MIN - 1), []);
    cluster.balancer.pause();
    assert_eq!(cluster.run(CHECKS_MIN - 1), []);
    assert_eq!(cluster.run(1).len(), 1);
}

#[test]
fn exchanged_segment_stays_for_the_cool_down() {
    let mut cluster = TestCluster::with(&[&[100, 90], &[]]);
    assert_eq!(cluster.run(CHECKS_MIN).len(), 1);
    // A busier flow now starts beside the moved one, and the first node becomes idle.
    (cluster.segments[0].load, cluster.segments[255].load) = (0, 100 * MB);
    assert_eq!(cluster.run((COOL_DOWN_MS / 1_000) as usize), []);
    assert_eq!(cluster.run(CHECKS_MIN).len(), 1);
    assert_eq!(cluster.loads_mb(), [90, 100]);
}

/// Creates flows with up to 10 % of noise in the segments of the first `busy_nodes` nodes.
fn noisy(nodes: usize, busy_nodes: usize, flows_mb: &[u64], seed: u64) -> TestCluster {
    let mut cluster = TestCluster::idle(nodes);
    (cluster.noise_percent, cluster.rng) = (10, SeededRng::new(seed));
    for (place, load) in flows_mb.iter().enumerate() {
        let node = cluster.rng.u32() as usize % busy_nodes.min(nodes);
        cluster.segments[node + place * nodes].load = load * MB;
    }
    cluster
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(6),
        ..ProptestConfig::default()
    })]

    /// Every round lowers the true imbalance, so no placement recurs. Equal flows are the hardest case, since noise
    /// alone distinguishes them.
    #[test]
    #[ignore = "slow"]
    fn noisy_constant_load_does_not_flap(
        nodes in 2usize..=7,
        busy_nodes in 1usize..=7,
        mut flows_mb in proptest::collection::vec(prop_oneof![Just(100u64), 1u64..300], 1..30),
        has_elephant: bool,
        seed: u64,
    ) {
        if has_elephant {
            flows_mb.push(1_000);
        }
        let mut cluster = noisy(nodes, busy_nodes, &flows_mb, seed);
        let elephant = |cluster: &TestCluster| cluster.segments.iter().find(|it| it.load == 1_000 * MB).copied();
        let (first_place, mut rounds) = (elephant(&cluster), 0);
        for _ in 0..600 {
            let before = cluster.imbalance();
            if !cluster.step().is_empty() {
                rounds += 1;
                prop_assert!(cluster.imbalance() < before, "no gain at {} s", cluster.second);
            }
        }
        prop_assert!(rounds <= nodes, "{rounds} rounds of exchanges");
        prop_assert_eq!(elephant(&cluster), first_place);
    }

    #[test]
    fn small_flows_meet_the_target(
        nodes in 2usize..=5,
        busy_nodes in 1usize..=3,
        flows_mb in proptest::collection::vec(10u64..=30, 40..=50),
        seed: u64,
    ) {
        let mut cluster = noisy(nodes, busy_nodes, &flows_mb, seed);
        cluster.run(20);
        prop_assert!(cluster.ratio() <= 1.25, "{:?}", cluster.loads_mb());
    }
}
