//! Exchanges password attempts between the gateways, so that `ipsec::throttle` limits them in the whole cluster.
//!
//! They stay in memory and never enter the log (I11). A lost update is not repeated, and a node of an earlier release has
//! no handler.

use std::time::Duration;

use futures_util::future::join_all;
use ipsec::throttle::Updates;
use node_io::clock::{Clock, SystemClock};

use super::NodeContext;
use crate::cluster::method;
use crate::proto::ThrottleRequest;
use crate::runtime::aligned_ticker;

const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(1);

pub async fn run(NodeContext { cluster, rpc, throttle, .. }: NodeContext) {
    let own = throttle.clone();
    rpc.register(method::THROTTLE, move |_, ThrottleRequest { levels, known }| {
        own.merge(Updates { levels, known }, SystemClock.now());
        async {}
    });
    let mut ticker = aligned_ticker(INTERVAL);
    loop {
        ticker.tick().await;
        let Some(Updates { levels, known }) = throttle.take_updates() else { continue };
        let request = ThrottleRequest { levels, known };
        let mut calls = Vec::new();
        for member in cluster.state().members().gateways().filter(|it| it.id != cluster.node()) {
            calls.push(rpc.call(member.id, method::THROTTLE, &request, TIMEOUT));
        }
        for error in join_all(calls).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot send password attempts to a node");
        }
    }
}
