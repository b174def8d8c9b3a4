//! Asks the owners of IKE SAs how long their peers have been silent, so that `max_tunnels` replaces the right login.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use ipsec::types::{Segment, Spi};
use tokio::sync::oneshot;

use super::mailboxes::Mailboxes;
use super::{Message, NodeContext};
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::{ActivityRequest, ActivityResponse};

/// The time for which a node waits for its actors, and the caller for the nodes.
const ACTOR_TIMEOUT: Duration = Duration::from_millis(500);
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a future for the milliseconds of silence of those IKE SAs whose owners answer in time.
pub(super) fn query(context: &NodeContext, spis: &[Spi]) -> impl Future<Output = BTreeMap<Spi, u64>> + use<> {
    let (rpc, state, leader) =
        (context.rpc.clone(), context.cluster.state(), context.cluster.status().leader);
    let owner = |spi: &Spi| state.members().get(state.segment(spi.segment()).owner?.node);
    let owners = spis.iter().filter_map(owner).filter(|member| method::ACTIVITY.is_known_to(member));
    let nodes: BTreeSet<_> = owners.map(|member| member.id).collect();
    let request = ActivityRequest { spis: spis.iter().map(|spi| spi.0).collect() };
    async move {
        let ask = |node| rpc.call_or_relay(node, leader, method::ACTIVITY, &request, RPC_TIMEOUT);
        let responses = join_all(nodes.into_iter().map(ask)).await.into_iter().flatten();
        responses.flat_map(|it| it.silence_ms).map(|(spi, ms)| (Spi(spi), ms)).collect()
    }
}

pub fn register_handler(rpc: &Rpc, mailboxes: Mailboxes) {
    rpc.register(method::ACTIVITY, move |_, request: ActivityRequest| {
        let mut by_segment: BTreeMap<Segment, Vec<Spi>> = BTreeMap::new();
        request
            .spis
            .into_iter()
            .map(Spi)
            .for_each(|spi| by_segment.entry(spi.segment()).or_default().push(spi));
        let ask = |(segment, spis)| {
            let (answer, silences) = oneshot::channel();
            mailboxes.get(segment)?.try_send(Message::ReadSilence(spis, answer)).ok()?;
            Some(async move { tokio::time::timeout(ACTOR_TIMEOUT, silences).await.ok()?.ok() })
        };
        let answers: Vec<_> = by_segment.into_iter().filter_map(ask).collect();
        async move {
            let silences = join_all(answers).await.into_iter().flatten().flatten();
            ActivityResponse { silence_ms: silences.map(|(spi, ms)| (spi.0, ms)).collect() }
        }
    });
}
