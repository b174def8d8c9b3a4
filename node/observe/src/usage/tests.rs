//! Tests of the exported series across revisions and at the limit on labels.

use std::fmt::Write;

use node_config::{self as config, GatewaySource};

use super::*;
use crate::Metrics;

/// Compiles a revision with a connection and a pool for each number.
fn gateway(revision: u64, numbers: impl IntoIterator<Item = usize>) -> Arc<Gateway> {
    let mut toml =
        "version = 1\n[secrets.all]\nids = [\"*\"]\npsk = \"0123456789abcdefghijklmn\"\n".to_owned();
    for n in numbers {
        write!(
            toml,
            "[pools.p{n}]\naddresses = \"10.{}.{}.0/24\"\n\
             [connections.c{n}]\nlocal = {{ id = \"gw\", auth = \"psk\" }}\n\
             remote = {{ id = \"peer{n}\", auth = \"psk\" }}\npool = \"p{n}\"\n\
             [connections.c{n}.children.net]\nlocal_ts = [\"192.168.0.0/24\"]\n",
            n / 256,
            n % 256
        )
        .unwrap();
    }
    let source = GatewaySource { toml, files: BTreeMap::new() };
    Arc::new(config::compile_committed(&source, revision).unwrap().0)
}

fn follow(metrics: &Metrics, gateway: &Arc<Gateway>) {
    metrics.usage().follow(gateway, &State::default(), NodeId(1));
}

fn value(metrics: &Metrics, series: &str) -> Option<f64> {
    let text = metrics.encode().unwrap();
    text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

fn bytes_in(metrics: &Metrics, label: &str) -> Option<f64> {
    value(metrics, &format!("pontoon_connection_bytes_total{{connection=\"{label}\",direction=\"in\"}}"))
}

#[test]
fn series_sum_the_workers_and_disappear_with_their_connection() {
    let metrics = Metrics::new();
    follow(&metrics, &gateway(1, [1, 2]));
    let worker_counters = [0, 1].map(|worker| metrics.usage().worker_counters(worker).of("c1"));
    worker_counters[0].inbound.add(1, 100);
    worker_counters[1].inbound.add(2, 50);
    metrics.usage().count_setup("c1");
    assert_eq!(["c1", "c2", OVERFLOW_LABEL].map(|it| bytes_in(&metrics, it)), [Some(150.0), Some(0.0), None]);
    assert_eq!(value(&metrics, "pontoon_connection_setups_total{connection=\"c1\"}"), Some(1.0));
    assert_eq!(value(&metrics, "pontoon_pool_size{pool=\"p1\",family=\"ipv4\"}"), Some(254.0));

    let without = gateway(2, [2]);
    follow(&metrics, &without);
    let text = metrics.encode().unwrap();
    assert!(!text.contains("\"c1\"") && !text.contains("\"p1\""), "{text}");
    assert_eq!(metrics.usage().totals().len(), 1, "Child SAs still count into it");
    drop(worker_counters);
    follow(&metrics, &without);
    assert_eq!(metrics.usage().totals().len(), 0);
}

#[test]
fn overflow_series_never_falls() {
    let (metrics, last) = (Metrics::new(), LABELLED_MAX + 2);
    follow(&metrics, &gateway(1, 0..=last));
    let names = [LABELLED_MAX - 1, last - 1, last].map(|n| format!("c{n}"));
    let [edge, removed, promoted] = [0, 1, 2].map(|at| metrics.usage().worker_counters(0).of(&names[at]));
    edge.inbound.add(1, 1);
    removed.inbound.add(1, 20);
    promoted.inbound.add(1, 300);
    let read = || [&names[0][..], &names[2][..], OVERFLOW_LABEL].map(|it| bytes_in(&metrics, it));
    assert_eq!(read(), [Some(1.0), None, Some(320.0)]);
    assert_eq!(metrics.encode().unwrap().matches("pontoon_connection_ike_sas{").count(), LABELLED_MAX + 1);
    assert_eq!(value(&metrics, "pontoon_unlabelled_names{kind=\"connection\"}"), Some(3.0));
    assert_eq!(value(&metrics, "pontoon_pool_size{pool=\"(other)\",family=\"ipv4\"}"), Some(3.0 * 254.0));

    // The last connection moves to the top and displaces another.
    drop(removed);
    follow(&metrics, &gateway(2, [last].into_iter().chain(0..=LABELLED_MAX)));
    assert_eq!(read(), [None, Some(0.0), Some(320.0)]);
    edge.inbound.add(1, 4_000);
    promoted.inbound.add(1, 50_000);
    assert_eq!(read(), [None, Some(50_000.0), Some(4_320.0)]);
}
