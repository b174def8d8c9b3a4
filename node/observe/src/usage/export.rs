//! Writes the series of connections and pools at each scrape, so those of a removed one disappear with it.
//!
//! Names consist of letters, digits and `-_.`, so label values need no escaping.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use raft_state::{PoolCount, SaCount};

use super::{LABELLED_MAX, Levels, OVERFLOW_LABEL, UsageMeter};
use crate::proto::ConnectionTotals;

impl Collector for UsageMeter {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let levels = self.levels.lock();
        encode_connections(&mut encoder, &self.connection_rows(&levels))?;
        encode_pools(&mut encoder, &pool_rows(&levels))?;
        let gateway = &levels.gateway;
        let excess = [("connection", gateway.connections.len()), ("pool", gateway.pools.len())]
            .map(|(kind, count)| ([("kind", kind)], count.saturating_sub(LABELLED_MAX) as u64));
        let help = "Connections or pools that are summed under the overflow label";
        family(&mut encoder, "unlabelled_names", help, Gauge, excess)
    }
}

type ConnectionRow<'a> = (&'a str, SaCount, ConnectionTotals);

impl UsageMeter {
    fn connection_rows<'a>(&self, levels: &'a Levels) -> Vec<ConnectionRow<'a>> {
        let all = &levels.gateway.connections;
        let (labelled, rest) = all.split_at(all.len().min(LABELLED_MAX));
        let rest_sas = rest
            .iter()
            .map(|connection| levels.owned.get(&connection.name))
            .reduce(|sum, sas| SaCount { ike: sum.ike + sas.ike, children: sum.children + sas.children });
        let counters = self.counters.lock();
        let names = labelled.iter().map(|connection| connection.name.as_str());
        let rows = names.map(|name| (name, levels.owned.get(name), counters.series(name)));
        rows.chain(rest_sas.map(|sas| (OVERFLOW_LABEL, sas, counters.overflow()))).collect()
    }
}

fn pool_rows(levels: &Levels) -> Vec<PoolCount> {
    let mut pools = levels.leases.pools().chunk_by(|one, next| one.name == next.name);
    let mut rows: Vec<PoolCount> = pools.by_ref().take(LABELLED_MAX).flatten().cloned().collect();
    let mut rest =
        [true, false].map(|v4| PoolCount { name: OVERFLOW_LABEL.into(), v4, ..PoolCount::default() });
    for pool in pools.flatten() {
        let sum = &mut rest[usize::from(!pool.v4)];
        sum.size = sum.size.saturating_add(pool.size);
        sum.leased += pool.leased;
    }
    rows.extend(rest.into_iter().filter(|sum| sum.size > 0));
    rows
}

fn encode_connections(encoder: &mut DescriptorEncoder<'_>, rows: &[ConnectionRow<'_>]) -> fmt::Result {
    let each = |value: fn(&SaCount, &ConnectionTotals) -> u64| {
        rows.iter().map(move |(name, sas, totals)| ([("connection", *name)], value(sas, totals)))
    };
    let help = "IKE SAs in the segments that this node owns, by connection";
    family(encoder, "connection_ike_sas", help, Gauge, each(|sas, _| sas.ike))?;
    let help = "Child SAs in the segments that this node owns, by connection";
    family(encoder, "connection_child_sas", help, Gauge, each(|sas, _| sas.children))?;
    let help = "IKE SAs that this node has established, without rekeys, by connection";
    family(encoder, "connection_setups", help, Counter, each(|_, totals| totals.setups))?;

    let both = |values: fn(&ConnectionTotals) -> [u64; 2]| {
        rows.iter().flat_map(move |&(name, _, totals)| {
            let labels = ["in", "out"].map(|direction| [("connection", name), ("direction", direction)]);
            labels.into_iter().zip(values(&totals))
        })
    };
    let help = "Inner packets that this node has processed, by connection";
    family(encoder, "connection_packets", help, Counter, both(|it| [it.packets_in, it.packets_out]))?;
    let help = "Bytes of the inner packets that this node has processed, by connection";
    family(encoder, "connection_bytes", help, Counter, both(|it| [it.octets_in, it.octets_out]))
}

fn encode_pools(encoder: &mut DescriptorEncoder<'_>, rows: &[PoolCount]) -> fmt::Result {
    let labelled = rows.iter().map(|pool| ([("pool", pool.name.as_str()), ("family", pool.family())], pool));
    let help = "Addresses in use in the whole cluster, by pool";
    let leased = labelled.clone().map(|(labels, pool)| (labels, pool.leased));
    family(encoder, "pool_leases", help, Gauge, leased)?;
    // An IPv6 pool can exceed any integer gauge.
    let help = "Addresses that can be leased, by pool";
    let mut sizes = encoder.encode_descriptor("pool_size", help, None, Gauge)?;
    for (labels, pool) in labelled {
        ConstGauge::new(pool.size as f64).encode(sizes.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Writes a counter or a gauge with all its series.
fn family<L: EncodeLabelSet>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    kind: MetricType,
    series: impl IntoIterator<Item = (L, u64)>,
) -> fmt::Result {
    let is_counter = matches!(kind, Counter);
    let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
    for (labels, value) in series {
        let line = metric.encode_family(&labels)?;
        if is_counter {
            ConstCounter::new(value).encode(line)?;
        } else {
            ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)).encode(line)?;
        }
    }
    Ok(())
}
