//! Keeps the ARP and ND proxy (`steering::proxy`) in sync with the log: the leased addresses on the inside link, and the
//! segments that this node serves.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipsec::types::{Segment, Spi};
use node_observe::{HealthCode, Observe};
use node_steering::NeighbourProxy;
use raft::Applied;
use raft::state::{NodeId, State, Touched};
use tokio::sync::broadcast::error::RecvError;

use crate::cluster::member_watch::MemberWatch;
use crate::failover::placement::running_owner;
use crate::runtime::notifications::next_applied;

/// Pause before the proxy is rebuilt after an error.
const REBUILD_DELAY: Duration = Duration::from_secs(2);

/// Waits until this node is a member, then runs the proxy until the cluster shuts down.
pub async fn run(proxy: NeighbourProxy, member: MemberWatch, observe: Observe) {
    let cluster = member.wait().await;
    let mut applied = cluster.applied();
    let mut sync = ProxySync { proxy, me: cluster.node(), on_link: BTreeMap::new() };
    let mut done = sync.rebuild(&cluster.state());
    loop {
        if done.is_err() {
            while let Err(error) = done {
                observe.raise(
                    HealthCode::NeighbourProxy,
                    format!("cannot answer for leased addresses: {error}"),
                );
                tokio::time::sleep(REBUILD_DELAY).await;
                done = sync.rebuild(&cluster.state());
            }
            observe.clear(HealthCode::NeighbourProxy);
        }
        done = tokio::select! {
            notification = next_applied(&mut applied) => match notification {
                Ok(Applied::Command { touched, .. }) => sync.on_applied(&cluster.state(), &touched),
                Ok(_) | Err(RecvError::Lagged(_)) => sync.sync_all(&cluster.state()),
                Err(RecvError::Closed) => return,
            },
            () = sync.proxy.serve() => sync.rebuild(&cluster.state()),
        };
    }
}

struct ProxySync {
    proxy: NeighbourProxy,
    me: NodeId,
    /// The IKE SAs that have addresses on the inside link.
    on_link: BTreeMap<Spi, Vec<IpAddr>>,
}

impl ProxySync {
    fn rebuild(&mut self, state: &State) -> io::Result<()> {
        self.proxy.reset();
        self.on_link.clear();
        self.sync_all(state)
    }

    fn sync_all(&mut self, state: &State) -> io::Result<()> {
        self.sync_owned(state);
        let known: Vec<Spi> = self.on_link.keys().copied().collect();
        let mut spis = known.into_iter().chain(state.records().map(|record| record.spi));
        spis.try_for_each(|spi| self.sync_sa(state, spi))
    }

    fn on_applied(&mut self, state: &State, touched: &[Touched]) -> io::Result<()> {
        if touched.iter().any(|touched| matches!(touched, Touched::Segment(_) | Touched::Members)) {
            self.sync_owned(state);
        }
        touched.iter().try_for_each(|touched| match touched {
            Touched::Ike(spi) => self.sync_sa(state, *spi),
            _ => Ok(()),
        })
    }

    fn sync_owned(&mut self, state: &State) {
        let is_owned = |segment: &Segment| running_owner(state, *segment) == Some(self.me);
        let owned = Segment::all().filter(is_owned).collect();
        self.proxy.set_owned(owned);
    }

    /// Looks up the holder of each address that the SA has or had, since a rekey passes addresses to another SA.
    fn sync_sa(&mut self, state: &State, spi: Spi) -> io::Result<()> {
        let leased = state.record(spi).into_iter().flat_map(|record| &record.inner_addresses);
        let now: Vec<IpAddr> = leased.copied().filter(|ip| self.proxy.is_on_link(*ip)).collect();
        let before = self.on_link.remove(&spi).unwrap_or_default();
        for &ip in before.iter().chain(&now) {
            self.proxy.set_lease(ip, state.leases().holder(ip).map(|holder| holder.segment()))?;
        }
        if !now.is_empty() {
            self.on_link.insert(spi, now);
        }
        Ok(())
    }
}
