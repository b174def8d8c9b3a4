//! The port blocks of `snat` over time. Blocks are fixed, so these few layouts and the sessions' inner addresses say which
//! peer had a port, without a record of any connection (RFC 7422, 2).

use std::net::{IpAddr, SocketAddrV4};

use ipsec::policy::snat::{Block, Run};
use node_config::active::CurrentGateway;
use raft::WeakCluster;

use super::History;
use crate::proto::{PortLayout, PortRun};

/// The most layouts that are kept. Those that repeat their predecessor are removed first, and then the oldest.
const LAYOUTS_MAX: usize = 256;

impl History {
    /// Records the layout of each configuration that comes into force.
    pub async fn follow_port_blocks(self, gateway: CurrentGateway, cluster: WeakCluster) {
        let mut enforced = gateway.enforced();
        enforced.mark_changed();
        let mut last_revision = 0;
        while enforced.changed().await.is_ok() {
            let Some(state) = cluster.upgrade().map(|cluster| cluster.state()) else { return };
            let gateway = gateway.load().clone();
            let Some(since) = state.history().find(|it| it.revision == gateway.revision).map(|it| it.at.0)
            else {
                continue;
            };
            drop(state);
            let runs: Vec<PortRun> = gateway.snat.runs.iter().map(encode).collect();
            let has_gap = gateway.revision > last_revision + 1;
            last_revision = gateway.revision;
            let record = self.write(move |store| {
                add(&mut store.state.port_layouts, PortLayout { since, runs }, has_gap);
                Ok(())
            });
            // A store that cannot be used copies the layouts later.
            let _ = record.await;
        }
    }
}

/// Adds the layout of a revision if it may differ from that of the one before. `has_gap` means that this node has not seen that
/// revision, whose layout another node may have recorded.
fn add(layouts: &mut Vec<PortLayout>, layout: PortLayout, has_gap: bool) {
    if has_gap || layouts.last().map_or(&[][..], |last| &last.runs) != layout.runs {
        merge(layouts, vec![layout]);
    }
}

/// Adds the layouts that another node knows.
pub fn merge(layouts: &mut Vec<PortLayout>, more: Vec<PortLayout>) {
    layouts.extend(more);
    layouts.sort_by_key(|layout| layout.since);
    layouts.dedup_by_key(|layout| layout.since);
    while layouts.len() > LAYOUTS_MAX
        && let Some(at) = layouts.windows(2).position(|pair| pair[0].runs == pair[1].runs)
    {
        layouts.remove(at + 1);
    }
    layouts.drain(..layouts.len().saturating_sub(LAYOUTS_MAX));
}

/// Returns the pool addresses that had `public` from `from` until before `to`, each with its part of that period.
pub fn holders(layouts: &[PortLayout], public: SocketAddrV4, from: u64, to: u64) -> Vec<(IpAddr, u64, u64)> {
    let client = |layout: &PortLayout| layout.runs.iter().find_map(|run| decode(run).client(public));
    let mut changes: Vec<_> = layouts.iter().map(|layout| (client(layout), layout.since)).collect();
    changes.dedup_by_key(|(client, _)| *client);
    let ends = changes.iter().skip(1).map(|(_, since)| *since).chain([u64::MAX]);
    let periods = changes
        .iter()
        .zip(ends)
        .filter_map(|(&(client, since), end)| Some((client?, since.max(from), end.min(to))));
    periods.filter(|(_, from, to)| from < to).collect()
}

fn encode(run: &Run) -> PortRun {
    PortRun {
        first_client: run.first_client.into(),
        clients: run.clients.into(),
        address: run.first_block.address.into(),
        first_port: run.first_block.first.into(),
        ports: run.first_block.len.into(),
    }
}

fn decode(run: &PortRun) -> Run {
    let first_block =
        Block { address: run.address.into(), first: run.first_port as u16, len: run.ports as u16 };
    Run { first_client: run.first_client.into(), clients: run.clients as u16, first_block }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_resolved_by_the_layout_of_its_time() {
        let run = |ports| PortRun { first_client: 1, clients: 9, address: 7, first_port: 10_000, ports };
        let layout = |since, ports: Option<u32>| PortLayout { since, runs: Vec::from_iter(ports.map(run)) };
        let mut layouts = vec![layout(10, Some(100)), layout(40, None)];
        merge(&mut layouts, vec![layout(10, Some(100)), layout(20, Some(110)), layout(30, Some(200))]);
        let (public, client) =
            (SocketAddrV4::new(7.into(), 10_150), |last: u8| IpAddr::from([0, 0, 0, last]));
        assert_eq!(holders(&layouts, public, 0, 99), [(client(2), 10, 30), (client(1), 30, 40)]);
        assert_eq!(holders(&layouts, public, 15, 25), [(client(2), 15, 25)]);
        assert_eq!(holders(&layouts, public, 40, 99), []);

        // This node was down while the blocks changed at 20, and is the only one that sees the change back.
        let mut own = vec![layout(10, Some(100))];
        add(&mut own, layout(15, Some(100)), false);
        add(&mut own, layout(30, Some(100)), true);
        merge(&mut own, vec![layout(20, Some(200))]);
        assert_eq!(own.len(), 3);
        (40..400).for_each(|since| add(&mut own, layout(since, Some(100)), true));
        assert_eq!(
            holders(&own, public, 0, 99),
            [(client(2), 10, 20), (client(1), 20, 30), (client(2), 30, 99)]
        );
    }
}
