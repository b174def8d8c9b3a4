//! `pontoon connections`: the states follow from this node's SAs, and the errors come from all gateways. It needs no
//! quorum.

use std::sync::Arc;
use std::time::Instant;

use ipsec::policy::{Connection, Gateway, Start};
use ipsec::record::Phase;
use node_api::Unanswered;
use node_api::connections::{ConnectionStatus, Connections};
use node_control::{ControlResult, Handle, call};
use node_observe::{HealthCode, Observe};
use raft::Cluster;
use raft::state::State;

use crate::cluster::rpc::Method;
use crate::daemon::Daemon;
use crate::segment::view::sas_of;

/// The number of connections that the health code names.
const NAMED_MAX: usize = 20;

impl Handle<call::Connections> for Daemon {
    async fn handle(&self, _: call::Connections) -> ControlResult<Connections> {
        let cluster = self.member()?;
        let others = self.all_gateways().into_iter().filter(|member| member.id != cluster.node());
        let (older, others): (Vec<_>, Vec<_>) = others.partition(|member| member.max_version < 3);
        let (reports, mut unanswered) =
            self.fan_out_documents::<(), Vec<ConnectionStatus>>(others, Method::Connections, |_| ()).await;
        let why = "it runs an older release";
        unanswered.extend(older.into_iter().map(|member| Unanswered { node: member.name, why: why.into() }));
        let connections = list(&self.observe, &self.gateway.load(), &cluster);
        let mut document = Connections { connections, unanswered };
        reports.iter().for_each(|(_, report)| document.merge(report));
        Ok(document)
    }
}

impl Daemon {
    /// Registers the handler that reports the connections as this node knows them.
    pub(crate) fn serve_connections(&self) {
        let (observe, gateway, member) = (self.observe.clone(), self.gateway.clone(), self.member.clone());
        self.serve_documents(Method::Connections, move |(): (), _| {
            let connections = member.get().map(|cluster| list(&observe, &gateway.load(), &cluster));
            std::future::ready(Ok(connections.unwrap_or_default()))
        });
    }
}

/// Updates the state of each connection, and the health code `tunnel-down`.
pub fn check(observe: &Observe, gateway: &Arc<Gateway>, cluster: &Cluster) {
    let (state, meter) = (cluster.state(), observe.metrics().usage());
    meter.follow(gateway, &state, cluster.node());
    let counted = gateway.connections.iter().zip(meter.cluster_sas(gateway));
    let up: Vec<bool> =
        counted.map(|(it, sas)| sas.children > 0 && has_permanent_children(it, &state)).collect();
    let down = observe.connections().update(gateway, &up, Instant::now());
    observe.check(HealthCode::TunnelDown, !down.is_empty(), || {
        format!(
            "connections that should be up are down: {}",
            node_api::text::abridged(&down, NAMED_MAX, ", ")
        )
    });
}

/// Returns whether each child that the gateway keeps up has a Child SA. It reads no SA of other connections.
fn has_permanent_children(connection: &Connection, state: &State) -> bool {
    connection.children.iter().filter(|child| connection.start_of(child) == Start::Always).all(|child| {
        let Ok((_, peer)) = connection.initiation_target() else { return true };
        sas_of(state, &connection.name, peer.as_ref())
            .any(|sa| sa.phase == Phase::Established && sa.children.iter().any(|it| it.name == child.name))
    })
}

fn list(observe: &Observe, gateway: &Arc<Gateway>, cluster: &Cluster) -> Vec<ConnectionStatus> {
    check(observe, gateway, cluster);
    let counted = gateway.connections.iter().zip(observe.metrics().usage().cluster_sas(gateway));
    let listed = counted.filter_map(|(connection, sas)| {
        let status = observe.connections().status(&connection.name)?;
        Some(ConnectionStatus { ike_sas: sas.ike, child_sas: sas.children, ..status })
    });
    listed.collect()
}
