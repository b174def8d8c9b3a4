//! A real Prometheus scrapes a cluster through a planned move and a takeover. The counters of each connection must match
//! the packets that were sent, and every query of the Grafana dashboard must return data.

use std::net::SocketAddr;

use testbed_net::world::prometheus::{JOB, Prometheus, Samples};
use testbed_support::root;

use crate::prelude::*;

scenarios! {
    /// Prometheus scrapes a cluster through a move and a failover; all dashboard queries are right
    "monitoring::dashboard" => dashboard,
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// The range of every rate, in seconds. It covers the whole scenario.
const WINDOW_S: f64 = 1_200.0;

/// The lengths of an echo datagram with its IP header. `staff` uses IPv4 and `guests` IPv6.
const STAFF_LEN: f64 = 32.0;
const GUESTS_LEN: f64 = 52.0;

fn gateway(connections: &[(&str, &str, &str)]) -> String {
    let connection = |(name, peer, pool): &(&str, &str, &str)| {
        format!(
            r#"
[pools.{name}]
addresses = "{pool}"

[connections.{name}]
local  = {{ id = "gw", auth = "psk" }}
remote = {{ id = "{peer}", auth = "psk" }}
pool   = "{name}"
children.net.local_ts = ["{NET}", "{NET6}"]
"#
        )
    };
    let connections: String = connections.iter().map(connection).collect();
    format!("version = 1\n[secrets.all]\nids = [\"*\"]\npsk = {{ file = \"clients.psk\" }}\n{connections}")
}

fn dashboard(env: &TestEnv) -> Result {
    Prometheus::require()?;
    Charon::require()?;
    let connections = [
        ("staff", "alice", "10.99.0.0/29"),
        ("guests", "bob", "fd00:99::/64"),
        ("spare", "eve", "10.98.0.0/24"),
    ];
    let mut cluster = Cluster::build(env, ClusterSpec { workers: &[2, 2], ..ClusterSpec::relaxed() })?;
    let targets = listen_inside(&mut cluster)?;
    let prometheus = Prometheus::start(&cluster.server, &cluster.path("prometheus"), &targets)?;
    cluster.form(3, &gateway(&connections))?;
    cluster.wait_rebalanced()?;
    let idle = [("guests", 0.0), ("spare", 0.0), ("staff", 0.0)];
    expect(&prometheus, "sum by (connection) (pontoon_connection_ike_sas)", &idle)?;
    // A rate needs samples from before the traffic. With this many, it extrapolates by less than a third.
    expect(&prometheus, "count(count_over_time(pontoon_connection_setups_total[10m]) >= 8)", &[("", 9.0)])?;

    let client = cluster.start_client(&Settings::default())?;
    for (name, vip, network) in [("alice", "0.0.0.0", NET), ("bob", "::", NET6)] {
        let (vips, remote_ts) = (vec![vip], vec![network.into()]);
        client.connect(&Connection { vips, remote_ts, ..Connection::client(name) })?;
    }
    echo_from(&cluster.client, server(false), None, 20)?;
    echo_from(&cluster.client, server(true), None, 7)?;
    expect_packets(&prometheus, 20.0).context("before any move")?;

    // A planned move hands over the SA's own counters, which must not be counted again.
    let tunnel = client.only_sa("alice")?;
    let (first, segment) = (cluster.owner_of(&tunnel)?, cluster.sa(&tunnel)?["segment"].to_string());
    let second = cluster.other_than(&[first])?;
    cluster.any()?.cli_ok(&["segments", "move", &segment, &second.to_string()])?;
    client.rekey_ike("alice")?;
    echo_from(&cluster.client, server(false), None, 10)?;
    expect_packets(&prometheus, 30.0).context("after a planned move")?;

    let victim = cluster.owner_of(&client.only_sa("alice")?)?;
    cluster.fail_over(victim)?;
    // Wait for the service addresses outside the tunnel, so that its count stays exact.
    for (machine, address) in [(&cluster.client, SERVICE), (&cluster.server, INSIDE)] {
        eventually(TIMEOUT, || machine.run("ping", &["-n", "-c", "1", "-W", "1", &address.to_string()]))?;
    }
    echo_from(&cluster.client, server(false), None, 15)?;
    expect_packets(&prometheus, 45.0).context("after a takeover")?;
    let resets = r#"sum(resets(pontoon_connection_bytes_total[20m])) + sum(resets(pontoon_connection_setups_total[20m]))"#;
    expect(&prometheus, resets, &[("", 0.0)])?;

    cluster.any()?.apply(&gateway(&connections[..2]))?;
    expect(&prometheus, r#"{connection="spare"} or {pool="spare"}"#, &[]).context("a removed connection")?;
    check_dashboard(env, &prometheus)
}

/// Restarts each node with its HTTP listener on all addresses of its namespace. Returns the addresses to scrape.
fn listen_inside(cluster: &mut Cluster) -> Result<Vec<SocketAddr>> {
    let port = METRICS.parse::<SocketAddr>().context(METRICS)?.port();
    for edge in cluster.edges() {
        cluster.restart_with_node_toml(edge, |text| text.replace(METRICS, &format!("0.0.0.0:{port}")))?;
    }
    Ok(cluster.edges().map(|edge| SocketAddr::from((edge.inside(), port))).collect())
}

/// Waits until a query returns exactly these samples.
fn expect(prometheus: &Prometheus, query: &str, expected: &[(&str, f64)]) -> Result {
    let samples: Samples = expected.iter().map(|(labels, value)| ((*labels).to_owned(), *value)).collect();
    wait_eq(TIMEOUT, query, samples, || prometheus.query(query))
}

/// Waits until all nodes together, alive or not, have counted `staff` datagrams in each direction, and 7 of `guests`.
fn expect_packets(prometheus: &Prometheus, staff: f64) -> Result {
    for (metric, staff, guests) in [("packets", staff, 7.0), ("bytes", staff * STAFF_LEN, 7.0 * GUESTS_LEN)] {
        let total = format!("max_over_time(pontoon_connection_{metric}_total[20m])");
        let expected =
            [("guests in", guests), ("guests out", guests), ("staff in", staff), ("staff out", staff)];
        expect(prometheus, &format!("sum by (connection, direction) ({total}) > 0"), &expected)?;
        let of_nodes = format!("sum(max_over_time(pontoon_esp_{metric}_total[20m]))");
        expect(prometheus, &of_nodes, &[("", 2.0 * (staff + guests))])?;
    }
    let setups = "sum by (connection) (max_over_time(pontoon_connection_setups_total[20m])) > 0";
    expect(prometheus, setups, &[("guests", 1.0), ("staff", 1.0)])
}

/// Returns the known samples of a panel, and the relative error that they may have.
fn known(title: &str) -> (Vec<(&'static str, f64)>, f64) {
    let (staff, guests) = (45.0 / WINDOW_S, 7.0 / WINDOW_S);
    let (staff_bits, guests_bits) = (8.0 * STAFF_LEN * staff, 8.0 * GUESTS_LEN * guests);
    let rates = |samples| (samples, 0.35);
    let exact = |samples| (samples, 0.0);
    match title.trim_end_matches(" (top 10)") {
        "Nodes scraped" | "IKE SAs" | "Child SAs" => exact(vec![("", 2.0)]),
        "Spare nodes" | "Names summed as (other)" => exact(vec![("", 0.0)]),
        "Segments served" => exact(vec![("", 256.0)]),
        "IKE SAs by connection" | "Child SAs by connection" => exact(vec![("guests", 1.0), ("staff", 1.0)]),
        "Leases" => exact(vec![("ipv4 staff", 1.0), ("ipv6 guests", 1.0)]),
        "Pool use" => (vec![("ipv4 staff", 1.0 / 6.0), ("ipv6 guests", 0.5_f64.powi(64))], 1e-9),
        "Nodes with a health code" => exact(vec![("node-down", 2.0)]),
        "Traffic" => rates(vec![("in", staff_bits + guests_bits), ("out", staff_bits + guests_bits)]),
        "Traffic by connection" => rates(vec![("guests", 2.0 * guests_bits), ("staff", 2.0 * staff_bits)]),
        "Packets by connection" => rates(vec![("guests", 2.0 * guests), ("staff", 2.0 * staff)]),
        "Set-ups by connection" => rates(vec![("guests", 1.0 / WINDOW_S), ("staff", 1.0 / WINDOW_S)]),
        "Handovers" => (vec![("failure", 1.0)], f64::INFINITY),
        _ => exact(Vec::new()),
    }
}

fn check_dashboard(env: &TestEnv, prometheus: &Prometheus) -> Result {
    let text = std::fs::read_to_string(root().join("node/dist/grafana.json"))?;
    let dashboard: Value = serde_json::from_str(&text).context("grafana.json")?;
    let (mut queries, mut with_values) = (0, 0);
    for panel in dashboard["panels"].as_array().context("no panels")? {
        let title = panel["title"].as_str().context("a panel has no title")?;
        ensure!(panel["datasource"]["uid"] == "${datasource}", "{title} does not use the variable");
        let (expected, tolerance) = known(title);
        for target in panel["targets"].as_array().context(title)? {
            let query = target["expr"].as_str().context(title)?;
            let query = query.replace("$job", JOB).replace("$__rate_interval", &format!("{WINDOW_S}s"));
            eventually(TIMEOUT, || {
                let found = prometheus.query(&query)?;
                let is_near = |(labels, value): &(&str, f64)| {
                    found.get(*labels).is_some_and(|it| (it - value).abs() <= tolerance * value)
                };
                let has_data = !found.is_empty() && found.values().all(|value| value.is_finite());
                ensure!(
                    has_data && expected.iter().all(is_near),
                    "{title}: {found:?}, not {expected:?}: {query}"
                );
                Ok(())
            })?;
            queries += 1;
            with_values += usize::from(!expected.is_empty());
        }
    }
    ensure!(with_values == 16, "{with_values} queries have known values: was a panel renamed?");
    env.note(format_args!("{queries} queries return data, {with_values} of them the known values"));
    Ok(())
}
