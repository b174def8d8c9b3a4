//! Sessions in the hands of RADIUS servers, whoever owns them: an end is a command like `pontoon terminate`, and another time of
//! the end goes to the owner by a topic of its own.

use std::sync::Arc;
use std::time::Duration;

use ipsec::ike::Order;
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::{Millis, Spi};
use raft::Cluster;
use tokio::time::timeout;

use crate::api::SaRef;
use crate::cluster::rpc::Topic;
use crate::control::{Answer, Backend as _};
use crate::daemon::Daemon;
use crate::daemon::commands::Done;
use crate::error::Fault;
use crate::radius::dynamic::Sessions;

/// How long a server may wait for its answer. An end that was accepted comes all the same.
const WITHIN: Duration = Duration::from_secs(20);
const LOOK_AGAIN: Duration = Duration::from_millis(10);

#[derive(Clone, PartialEq, prost::Message)]
struct Limit {
    #[prost(fixed64, tag = "1")]
    ike: u64,
    /// UTC.
    #[prost(uint64, tag = "2")]
    until: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Limited {
    #[prost(bool, tag = "1")]
    done: bool,
}

impl Sessions for Daemon {
    fn find(&self, fits: &dyn Fn(&IkeRecord) -> bool) -> Vec<(Arc<IkeRecord>, bool)> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let state = cluster.state();
        let live = state.records().filter(|record| record.phase == Phase::Established && fits(record));
        let served = |record: &Arc<IkeRecord>| state.segment(record.segment()).state.is_served();
        live.map(|record| (record.clone(), served(record))).collect()
    }

    async fn end(&self, spi: Spi) -> Answer<()> {
        let ended = timeout(WITHIN, self.terminate(SaRef::Ike(spi))).await;
        ended.unwrap_or_else(|_| Err(late())).map(drop)
    }

    async fn limit(&self, spi: Spi, until: Millis) -> Answer<()> {
        let Some(owner) = self.limit_here(spi, until).await? else { return Ok(()) };
        let question = Limit { ike: spi.0, until: until.0 };
        match self.asks.ask::<Limited>(owner, Topic::Limit, &question, WITHIN).await {
            Ok(Limited { done: true }) => Ok(()),
            Ok(_) => Err(Fault::failed("its owner has not done it")),
            Err(error) => Err(Fault::failed("its owner does not answer").why(error)),
        }
    }
}

impl Daemon {
    /// Does what other nodes are asked by RADIUS servers, from now on.
    pub fn serve_limits(self: &Arc<Self>) {
        let daemon = Arc::downgrade(self);
        self.asks.on(Topic::Limit, move |_, Limit { ike, until }| {
            let daemon = daemon.clone();
            async move {
                let Some(daemon) = daemon.upgrade() else { return Limited { done: false } };
                // Relayed once: when the owner has changed meanwhile, the server asks again.
                Limited { done: daemon.limit_here(Spi(ike), Millis(until)).await == Ok(None) }
            }
        });
    }

    /// `None` when it is done; else who owns the session.
    async fn limit_here(&self, spi: Spi, until: Millis) -> Answer<Option<raft::state::NodeId>> {
        let cluster = self.member()?;
        let order = |record: &IkeRecord, _| Order::Limit(record.spi, until);
        let limited = async {
            match self.act(SaRef::Ike(spi), order).await? {
                Done::Elsewhere(owner) => Ok(Some(owner)),
                Done::Here(_) => {
                    // What was committed since may have been something else of that IKE SA.
                    while !ends_at(&cluster, spi, until) {
                        tokio::time::sleep(LOOK_AGAIN).await;
                    }
                    Ok(None)
                }
            }
        };
        timeout(WITHIN, limited).await.unwrap_or_else(|_| Err(late()))
    }
}

fn ends_at(cluster: &Cluster, spi: Spi, until: Millis) -> bool {
    let state = cluster.state();
    let session = state.record(spi).and_then(|record| record.session.as_ref());
    session.is_some_and(|session| session.until == Some(until))
}

fn late() -> Fault {
    Fault::timed_out("it is not committed yet")
}
