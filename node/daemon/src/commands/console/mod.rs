//! Gathers the web console's documents from the replicated state and from the other nodes.
//!
//! All requests to other nodes run concurrently and end after `RPC_TIMEOUT`, so a dead node delays a document by that
//! time at most.

mod search;

use std::collections::{BTreeMap, HashMap};

use ipsec::types::ChildSpi;
use node_api as api;
use node_api::error::UserError;
use node_control::console::{ConsoleBackend, Settings, TunnelQuery};
use node_control::{BoxFuture, ControlResult};
use node_io::clock::{Clock, SystemClock};
use raft::blocking::run_blocking;
use raft::state::NodeId;
use tokio::sync::Mutex;

use super::name_of;
use super::sas::Page;
use crate::cluster::method;
use crate::cluster::stats::{ChildCounters, RPC_TIMEOUT, StatsRequest};
use crate::daemon::Daemon;
use crate::failover::load::ClusterLoad;
use crate::proto::{ConsoleReport, ConsoleRequest};

/// Held during a search, which reads all SAs, so that searches use one core at most.
static SEARCHING: Mutex<()> = Mutex::const_new(());

impl ConsoleBackend for Daemon {
    fn console_settings(&self) -> Settings {
        Settings {
            node: self.config.name.clone(),
            listen: self.config.http,
            advertise: self.config.advertise.first().ip(),
            token_file: self.config.token_file.clone(),
        }
    }

    fn console_snapshot(&self) -> BoxFuture<'_, ControlResult<api::Snapshot>> {
        Box::pin(self.gather_snapshot())
    }

    fn usage(&self) -> BoxFuture<'_, ControlResult<api::usage::Usage>> {
        Box::pin(self.gather_usage())
    }

    fn tunnels(&self, query: TunnelQuery) -> BoxFuture<'_, ControlResult<api::Tunnels>> {
        Box::pin(self.find_tunnels(query))
    }
}

impl Daemon {
    async fn gather_snapshot(&self) -> ControlResult<api::Snapshot> {
        let Some(cluster) = self.cluster() else {
            let status = self.status_from(None, self.gateway_addresses().await);
            let health = api::NodeHealth { node: status.node.clone(), codes: Some(status.health.clone()) };
            return Ok(api::Snapshot {
                headline: api::headline(&status),
                status,
                members: Vec::new(),
                segments: Vec::new(),
                health: vec![health],
                sample: api::Sample { at_ms: SystemClock.utc().0, nodes: Vec::new() },
            });
        };
        let requests =
            cluster.state().members().iter().map(|it| (it.id, ConsoleRequest::default())).collect();
        // Unlike `status`, this asks for no digest, which may read every SA.
        let (overview, addresses, load, reports) = tokio::join!(
            self.overview(StatsRequest::default()),
            self.gateway_addresses(),
            ClusterLoad::gather(&cluster, &self.rpc),
            self.console_reports(requests)
        );
        let overview = overview?;
        let status = self.status_from(Some(&overview), addresses);
        let health = |node: &api::NodeStatus| api::NodeHealth {
            node: node.name.clone(),
            codes: reports
                .get(&NodeId(node.id))
                .and_then(|report| serde_json::from_slice(&report.health).ok()),
        };
        let sample = |node: &api::NodeStatus| api::NodeSample {
            name: node.name.clone(),
            up: node.state != api::NodeState::Down,
            segments: node.segments,
            ike_sas: node.ike_sas,
            bytes_per_s: load
                .report(NodeId(node.id))
                .map(|report| report.rates.iter().map(|rate| rate.octets_per_s).fold(0, u64::saturating_add)),
        };
        Ok(api::Snapshot {
            headline: api::headline(&status),
            members: overview.members(),
            segments: overview.segments(&load),
            health: status.nodes.iter().map(health).collect(),
            sample: api::Sample {
                at_ms: SystemClock.utc().0,
                nodes: status.nodes.iter().map(sample).collect(),
            },
            status,
        })
    }

    async fn find_tunnels(&self, query: TunnelQuery) -> ControlResult<api::Tunnels> {
        let state = self.member()?.state();
        let (matching, records) = match query {
            TunnelQuery::Search(wanted) => {
                let (state, turn) = (state.clone(), SEARCHING.lock().await);
                let found = run_blocking(move || {
                    // The search keeps its turn even if the client disconnects.
                    let _turn = turn;
                    match wanted.segment {
                        Some(segment) => search::page(state.records_of(segment), &wanted),
                        None => search::page(state.records(), &wanted),
                    }
                });
                found.await.map_err(|_| UserError::failed("the node is stopping"))?
            }
            TunnelQuery::Rows(spis) => {
                let records: Vec<_> = spis.into_iter().filter_map(|spi| state.record(spi).cloned()).collect();
                (records.len(), records)
            }
        };
        let mut requests: BTreeMap<NodeId, ConsoleRequest> = BTreeMap::new();
        for record in &records {
            if let Some(owner) = state.segment(record.segment()).owner {
                let children = record.children.iter().map(|child| child.spi_in.0);
                requests.entry(owner.node).or_default().children.extend(children);
            }
        }
        let owners: Vec<NodeId> = requests.keys().copied().collect();
        let reports = self.console_reports(requests).await;
        let silent = owners.into_iter().filter(|owner| !reports.contains_key(owner));
        let uncounted = silent.filter_map(|owner| name_of(&state, owner)).collect();
        let reported = reports.into_values().flat_map(|report| report.children);
        let counters: HashMap<_, _> = reported.map(|child| (ChildSpi(child.spi_in), child)).collect();
        let (page, now) = (Page { state, gateway: self.gateway.load().clone(), counters }, self.clock.utc());
        let sas = records.iter().map(|record| page.ike_sa(record, now)).collect();
        Ok(api::Tunnels { matching: matching as u64, sas, uncounted })
    }

    /// Registers the handler that reports this node's health and counters to the consoles of all nodes.
    pub(crate) fn serve_console(&self) {
        let (worker, observe) = (self.worker.clone(), self.observe.clone());
        self.rpc.register(method::CONSOLE, move |_, request: ConsoleRequest| {
            let counters = |spi: &u32| {
                let stats = worker.known_stats(ChildSpi(*spi))?;
                Some(ChildCounters::of(ChildSpi(*spi), &stats))
            };
            std::future::ready(ConsoleReport {
                children: request.children.iter().filter_map(counters).collect(),
                health: serde_json::to_vec(&observe.health()).unwrap_or_default(),
            })
        });
    }

    /// Sends each node its request. Returns the reports that arrive in time.
    async fn console_reports(
        &self,
        requests: BTreeMap<NodeId, ConsoleRequest>,
    ) -> BTreeMap<NodeId, ConsoleReport> {
        let nodes = Vec::from_iter(requests.keys().copied());
        let requests = requests.into_iter().collect();
        let reports =
            self.rpc.fan_out(method::CONSOLE, requests, RPC_TIMEOUT, |_| std::future::pending()).await;
        nodes.into_iter().zip(reports).filter_map(|(node, report)| Some((node, report.ok()?))).collect()
    }
}
