//! The metrics in docs/reference/metrics.md, as OpenMetrics: one prefix, base units, bounded labels, no peer names.
//!
//! Label values are `&'static str`, so no packet can create a new series; `usage` adds configured names.
//! Workers add per-packet counts in batches, `count` derives counts from events, and each gauge is set by the actor
//! that owns its value.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use ipsec::esp::DropReason;
use node_api::diagnose;
use node_io as io;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry, Unit};

use super::event::{Cause, Event};
use super::health::HealthCode;
use super::usage::UsageMeter;

type Label = [(&'static str, &'static str); 1];
type SecondsGauge = Gauge<f64, std::sync::atomic::AtomicU64>;
type WorkerLabel = [(&'static str, u64); 1];
type TwoLabels = [(&'static str, &'static str); 2];

const SIDES: [&str; 2] = ["outside", "inside"];

ipsec::labelled! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Direction {
        In = "in",
        Out = "out",
    }
    pub fn name;
}

ipsec::labelled! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum HandoverPhase {
        /// From the last message received from the owner to the takeover decision.
        Detect = "detect",
        /// From the decision to its commit.
        Commit = "commit",
        /// From the commit to the first packet that can pass.
        Resume = "resume",
    }
    pub fn name;
}

ipsec::labelled! {
    /// The bounded queues of a node.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Queue {
        /// IKE messages that wait for their segment's actor.
        Ike = "ike",
        /// Inner packets that wait for the next block of sequence numbers.
        Block = "block",
        /// Packets that wait for a worker's TUN.
        Tun = "tun",
        /// Packets that wait for a worker's outer socket.
        Outside = "outside",
        /// Commands that wait for the log.
        Log = "log",
    }
    pub fn name;
}

/// Defines `Metrics`. A row has the field, the function that creates and registers it, the exported name and the help.
macro_rules! metrics {
    ($($vis:vis $field:ident: $type:ty = $add:ident($name:literal, $help:literal);)+) => {
        pub struct Metrics {
            registry: Registry,
            usage: UsageMeter,
            $($vis $field: $type,)+
        }

        impl Metrics {
            pub fn new() -> Metrics {
                let (mut registry, usage) = (Registry::with_prefix("pontoon"), UsageMeter::default());
                let build = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
                registry.register("build", "Build information", build);
                let dropped = crate::stderr::DROPPED.clone();
                registry.register("stderr_dropped_lines", "Log lines that stderr did not accept", dropped);
                registry.register_collector(Box::new(usage.clone()));
                let metrics = Metrics { $($field: $add(&mut registry, $name, $help),)+ registry, usage };
                metrics.prime();
                metrics
            }
        }
    };
}

metrics! {
    pub quorum_spare_nodes: Gauge = plain("quorum_spare_nodes", "Additional voter failures that the cluster tolerates");
    pub raft_is_leader: Gauge = plain("raft_is_leader", "1 on the Raft leader");
    pub raft_term: Gauge = plain("raft_term", "Raft term");
    pub raft_applied_index: Gauge = plain("raft_applied_index", "Last applied log index");
    raft_commit: Histogram = seconds("raft_commit", "Time from proposing a command to applying it");
    log_fsync: Histogram = seconds("log_fsync", "Duration of one fdatasync of the log");
    pub segments_owned: Gauge = plain("segments_owned", "Segments that this node owns");
    handover_seconds: Family<Label, Histogram, Buckets> =
        labelled_seconds("handover", "Time that a segment had no owner during a handover, by phase");
    handovers: Family<Label, Counter> = plain("handovers", "Handovers to this node, by cause");
    pub ike_sas: Gauge = plain("ike_sas", "IKE SAs of the segments that this node owns");
    pub ike_half_open: Gauge = plain("ike_half_open", "Half-open IKE SAs on this node");
    ike_exchanges: Family<TwoLabels, Counter> = plain("ike_exchanges", "IKE exchanges, by result");
    ike_refusals: Family<Label, Counter> = plain("ike_refusals", "Failed IKE attempts, by cause");
    ike_reply_wait: Histogram = seconds("ike_reply_wait", "Time that a finished IKE reply waited for its commit");
    pub child_sas: Gauge = plain("child_sas", "Child SAs of the segments that this node owns");
    esp_packets: Family<Label, Counter> = plain("esp_packets", "ESP packets processed");
    esp_bytes: Family<Label, Counter> = plain("esp_bytes", "Bytes of inner packets in processed ESP packets");
    esp_dropped: Family<Label, Counter> = plain("esp_dropped_packets", "Packets dropped, by reason");
    pub esp_relayed_packets: Counter = plain("esp_relayed_packets", "Packets relayed to the owner of their segment");
    forwarded_packets: Family<Label, Counter> =
        plain("kernel_forwarded_packets", "Packets that the kernel forwarded to the owner of their segment");
    forwarded_bytes: Family<Label, Counter> =
        plain("kernel_forwarded_bytes", "Bytes of the IP packets that the kernel forwarded to the owner of their segment");
    forwarding_peers: Family<Label, Gauge> = plain("kernel_forwarding_peers", "Nodes to which the kernel can forward");
    pub esp_block_waits: Counter =
        plain("esp_block_waits", "Times that packets waited for the next block of sequence numbers");
    worker_bytes: Family<WorkerLabel, Counter> = plain("worker_bytes", "Bytes of inner packets, by worker");
    worker_handoffs: Family<WorkerLabel, Counter> =
        plain("worker_handoffs", "Packets that a worker handed off to the worker of their segment");
    link_refused: Family<Label, Counter> =
        plain("link_refused", "Connections between nodes that were refused, by reason");
    queue_length: Family<Label, Gauge> = plain("queue_length", "Entries in a bounded queue");
    queue_dropped: Family<Label, Counter> = plain("queue_dropped", "Entries dropped at a full queue");
    pub state_digest_mismatch: Gauge =
        plain("state_digest_mismatch", "Nodes whose digest differs from this node's at the same applied index");
    pub false_suspicions: Counter =
        plain("false_suspicions", "Times that this node suspected a peer that then responded without having restarted");
    pub lease: SecondsGauge = plain("lease_seconds", "Length of the lease that this node asks for");
    pub lease_lapses: Counter = plain("lease_lapses", "Times that this node regained its lease after it had expired");
    pub longest_pause: SecondsGauge = plain("longest_pause_seconds", "Longest delay of this node's probes in the last minutes");
    pub majority_round_trip: SecondsGauge =
        plain("majority_round_trip_seconds", "Round trip from this node to the nearest majority of the voters");
    pub longest_round_trip: SecondsGauge =
        plain("longest_round_trip_seconds", "Round trip from this node to the most distant member that responds");
    revocations_fetched: Family<Label, Counter> = plain("revocations_fetched", "CRL download attempts, by result");
    pub snat_exhausted: Counter = plain("snat_exhausted", "First packets of connections that found no free port");
    pub snat_copy_failures: Counter = plain("snat_copy_failures", "Failed requests to copy translated connections to another node");
    pub snat_copies_refused: Counter = plain("snat_copies_refused", "Copies of translated connections for which this node had no room");
    pub conntrack_entries: Gauge = plain("conntrack_entries", "Entries in the kernel's connection tracking table, while snat is set");
    pub conntrack_entries_max: Gauge = plain("conntrack_entries_max", "Capacity of that table, while snat is set");
    pub actor_restarts: Counter = plain("actor_restarts", "Segment tasks that failed and were restarted");
    pub radius_rejections: Counter =
        plain("radius_restriction_rejections", "Users rejected for a RADIUS restriction that is not enforced");
    pub radius_unconfirmed: Counter =
        plain("radius_accounting_unconfirmed", "Accounting requests that were given up without a confirmation");
    pub history_backlog: Gauge = plain("history_backlog", "Updates queued for the history");
    pub history_dropped: Counter = plain("history_dropped", "Updates that the session history dropped");
    pub history_received: Counter = plain("history_received", "Byte counts that other owners have sent to the history");
    pub history_sessions: Gauge = plain("history_ended_sessions", "Ended sessions in the history");
    http_dropped: Family<Label, Counter> =
        plain("http_dropped_connections", "HTTP connections that were closed early, by reason");
    api_refused: Family<Label, Counter> =
        plain("api_refused_requests", "Requests that the HTTPS API refused, by reason");
    health: Family<Label, Gauge> = plain("health", "1 for each health code that is raised");
}

fn plain<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

fn seconds(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let metric = Buckets.new_metric();
    registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
    metric
}

fn labelled_seconds(registry: &mut Registry, name: &str, help: &str) -> Family<Label, Histogram, Buckets> {
    let metric = Family::new_with_constructor(Buckets);
    registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
    metric
}

/// Histogram buckets that double from 50 us to about 26 s: fine enough for a commit, wide enough for a handover.
#[derive(Clone)]
struct Buckets;

impl MetricConstructor<Histogram> for Buckets {
    fn new_metric(&self) -> Histogram {
        Histogram::new((0..20).map(|power| 50e-6 * f64::from(1u32 << power)))
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

impl Metrics {
    /// Returns the counts for each connection and pool.
    pub fn usage(&self) -> &UsageMeter {
        &self.usage
    }

    /// Records the time from proposing a command to applying it.
    pub fn record_commit_time(&self, time: Duration) {
        self.raft_commit.observe(time.as_secs_f64());
    }

    pub fn record_fsync_time(&self, time: Duration) {
        self.log_fsync.observe(time.as_secs_f64());
    }

    /// Records how long a finished IKE reply waited for its commit.
    pub fn record_ike_reply_wait(&self, time: Duration) {
        self.ike_reply_wait.observe(time.as_secs_f64());
    }

    /// Counts an exchange. `exchange` is its RFC 7296 name in lower case; `result` is `ok` or the failure reason.
    pub fn ike_exchange(&self, exchange: &'static str, result: &'static str) {
        self.ike_exchanges.get_or_create(&[("exchange", exchange), ("result", result)]).inc();
    }

    pub fn ike_refusals(&self, cause: ipsec::ike::Cause, count: u64) {
        self.ike_refusals.get_or_create(&[("cause", cause.code())]).inc_by(count);
    }

    /// Returns the count of `ike_refusals` for a cause.
    pub fn ike_refused(&self, cause: ipsec::ike::Cause) -> u64 {
        self.ike_refusals.get(&[("cause", cause.code())]).map_or(0, |counter| counter.get())
    }

    /// Counts a batch of processed ESP packets. `octets` is the total size of the inner packets.
    pub fn esp(&self, direction: Direction, packets: u64, octets: u64) {
        let label = [("direction", direction.name())];
        self.esp_packets.get_or_create(&label).inc_by(packets);
        self.esp_bytes.get_or_create(&label).inc_by(octets);
    }

    /// Counts the inner bytes that a worker has processed, and the packets that it has handed off to other workers.
    pub fn worker(&self, worker: usize, bytes: u64, handoffs: u64) {
        let label = [("worker", worker as u64)];
        self.worker_bytes.get_or_create(&label).inc_by(bytes);
        self.worker_handoffs.get_or_create(&label).inc_by(handoffs);
    }

    /// Returns the counts of `diagnose::LIMITS` that are not zero.
    pub fn beyond_limits(&self) -> BTreeMap<String, u64> {
        let count = |reason: &'static str| match reason {
            diagnose::LINK_BUSY => {
                self.link_refused.get(&[("reason", raft_base::LinkRefusal::Busy.label())]).map(|it| it.get())
            }
            _ => self.esp_dropped.get(&[("reason", reason)]).map(|it| it.get()),
        };
        let counts =
            diagnose::LIMITS.into_iter().filter_map(|(reason, _)| Some((reason.to_owned(), count(reason)?)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Counts dropped packets, and also counts them for their queue if the reason is an overflow.
    pub fn esp_dropped(&self, reason: &'static str, packets: u64) {
        self.esp_dropped.get_or_create(&[("reason", reason)]).inc_by(packets);
        let overflows = [
            (DropReason::IkeOverload.label(), Queue::Ike),
            (DropReason::Block.label(), Queue::Block),
            (io::Drop::ReceiveQueue.as_str(), Queue::Outside),
            (io::Drop::FairQueue.as_str(), Queue::Outside),
            (io::Drop::SendQueue.as_str(), Queue::Outside),
        ];
        if let Some((_, queue)) = overflows.into_iter().find(|(label, _)| *label == reason) {
            self.queue_dropped(queue, packets);
        }
    }

    /// Counts packets that the kernel forwarded to their owner. `side` is one of `SIDES`.
    pub fn kernel_forwarded(&self, side: &'static str, packets: u64, bytes: u64) {
        self.forwarded_packets.get_or_create(&[("side", side)]).inc_by(packets);
        self.forwarded_bytes.get_or_create(&[("side", side)]).inc_by(bytes);
    }

    /// Returns the number of packets that the kernel has forwarded since startup.
    pub fn kernel_forwarded_packets(&self) -> u64 {
        SIDES.iter().map(|side| self.forwarded_packets.get_or_create(&[("side", side)]).get()).sum()
    }

    pub fn kernel_forwarding_peers(&self, side: &'static str, peers: usize) {
        self.forwarding_peers.get_or_create(&[("side", side)]).set(peers as i64);
    }

    /// Counts HTTP connections that were closed early. `reason` is `limit`, `timeout` or `error`.
    pub fn http_dropped(&self, reason: &'static str, connections: u64) {
        self.http_dropped.get_or_create(&[("reason", reason)]).inc_by(connections);
    }

    pub fn api_refused(&self, reason: &'static str, requests: u64) {
        self.api_refused.get_or_create(&[("reason", reason)]).inc_by(requests);
    }

    /// Returns the number of entries dropped at `queue` since startup.
    pub fn dropped_at(&self, queue: Queue) -> u64 {
        self.queue_dropped.get_or_create(&[("queue", queue.name())]).get()
    }

    pub fn queue_length(&self, queue: Queue, length: usize) {
        self.queue_length
            .get_or_create(&[("queue", queue.name())])
            .set(i64::try_from(length).unwrap_or(i64::MAX));
    }

    /// Counts connections from other hosts that were refused or closed.
    pub fn link_refused(&self, reason: &'static str, connections: u64) {
        self.link_refused.get_or_create(&[("reason", reason)]).inc_by(connections);
    }

    pub fn queue_dropped(&self, queue: Queue, dropped: u64) {
        self.queue_dropped.get_or_create(&[("queue", queue.name())]).inc_by(dropped);
    }

    /// Counts a CRL download. `result` is `new`, `same` or `failed`.
    pub fn revocations_fetched(&self, result: &'static str) {
        self.revocations_fetched.get_or_create(&[("result", result)]).inc();
    }

    /// Updates the metrics that derive from an event.
    pub fn count(&self, event: &Event) {
        match event {
            Event::Handover { cause, detect_ms, commit_ms, resume_ms, .. } => {
                self.handovers.get_or_create(&[("cause", cause.name())]).inc();
                for (phase, millis) in HandoverPhase::ALL.into_iter().zip([detect_ms, commit_ms, resume_ms]) {
                    self.handover_seconds.get_or_create(&[("phase", phase.name())]).observe(millis / 1e3);
                }
            }
            Event::IkeUp { ike, .. } => self.usage.count_setup(&ike.connection),
            Event::HealthRaised { code, .. } => self.set_health(*code, 1),
            Event::HealthCleared { code } => self.set_health(*code, 0),
            _ => {}
        }
    }

    /// Encodes all metrics as OpenMetrics text.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry)?;
        Ok(text)
    }

    fn set_health(&self, code: HealthCode, value: i64) {
        self.health.get_or_create(&[("code", code.name())]).set(value);
    }

    /// Creates all series with known labels at zero, so that rates have a baseline.
    fn prime(&self) {
        for direction in Direction::ALL {
            self.esp(direction, 0, 0);
        }
        self.worker(0, 0, 0);
        ipsec::ike::Cause::ALL.iter().for_each(|cause| self.ike_refusals(*cause, 0));
        for side in SIDES {
            self.kernel_forwarded(side, 0, 0);
            self.kernel_forwarding_peers(side, 0);
        }
        for reason in ["token", "forbidden", "limit"] {
            self.api_refused(reason, 0);
        }
        for reason in ["limit", "timeout", "error"] {
            self.http_dropped(reason, 0);
        }
        for queue in Queue::ALL {
            self.queue_length(queue, 0);
            self.queue_dropped(queue, 0);
        }
        for reason in raft_base::LinkRefusal::ALL {
            self.link_refused(reason.label(), 0);
        }
        for result in ["new", "same", "failed"] {
            self.revocations_fetched.get_or_create(&[("result", result)]).inc_by(0);
        }
        for cause in Cause::ALL {
            self.handovers.get_or_create(&[("cause", cause.name())]).inc_by(0);
        }
        for phase in HandoverPhase::ALL {
            drop(self.handover_seconds.get_or_create(&[("phase", phase.name())]));
        }
        for &code in HealthCode::ALL {
            self.set_health(code, 0);
        }
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_metrics_are_exported() {
        let metrics = Metrics::new();
        metrics.record_commit_time(Duration::from_millis(1));
        metrics.ike_exchange("ike_auth", "ok");
        metrics.esp_dropped("replay", 3);
        metrics.count(&Event::Handover {
            from: None,
            to: "a".into(),
            segments: 256,
            cause: Cause::Restart,
            detect_ms: 0.0,
            commit_ms: 2.0,
            resume_ms: 1.0,
        });
        let text = metrics.encode().unwrap();
        for series in [
            r#"pontoon_build_info{version="#,
            "pontoon_quorum_spare_nodes 0",
            "pontoon_raft_is_leader 0",
            "pontoon_raft_term 0",
            "pontoon_raft_applied_index 0",
            "pontoon_raft_commit_seconds_count 1",
            "pontoon_log_fsync_seconds_count 0",
            "pontoon_segments_owned 0",
            r#"pontoon_handover_seconds_count{phase="detect"} 1"#,
            r#"pontoon_handovers_total{cause="restart"} 1"#,
            "pontoon_ike_sas 0",
            "pontoon_ike_half_open 0",
            r#"pontoon_ike_exchanges_total{exchange="ike_auth",result="ok"} 1"#,
            "pontoon_ike_reply_wait_seconds_count 0",
            "pontoon_child_sas 0",
            r#"pontoon_esp_packets_total{direction="in"} 0"#,
            r#"pontoon_esp_bytes_total{direction="out"} 0"#,
            r#"pontoon_esp_dropped_packets_total{reason="replay"} 3"#,
            "pontoon_esp_relayed_packets_total 0",
            "pontoon_esp_block_waits_total 0",
            r#"pontoon_queue_length{queue="ike"} 0"#,
            r#"pontoon_queue_dropped_total{queue="block"} 0"#,
            "pontoon_state_digest_mismatch 0",
            r#"pontoon_revocations_fetched_total{result="failed"} 0"#,
            r#"pontoon_health{code="no-quorum"} 0"#,
        ] {
            assert!(text.lines().any(|line| line.starts_with(series)), "{series} is missing in\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn health_gauge_is_one_while_raised() {
        let metrics = Metrics::new();
        let line = |value: i32| format!("pontoon_health{{code=\"tun-down\"}} {value}");
        metrics.count(&Event::HealthRaised { code: HealthCode::TunDown, text: String::new() });
        assert!(metrics.encode().unwrap().contains(&line(1)));
        metrics.count(&Event::HealthCleared { code: HealthCode::TunDown });
        assert!(metrics.encode().unwrap().contains(&line(0)));
    }
}
