//! `pontoon initiate`: the owner of the connection's segment initiates it, whichever node receives the command.
//!
//! It succeeds once every child has all its pairs of networks, and fails at the first refusal. It also requests the rest of
//! narrowed networks, but only reports those that the peer refuses.

use std::time::Duration;

use ipsec::ike::{Notice, NoticeKind, unserved_networks};
use ipsec::policy::Identity;
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::{Segment, Spi};
use node_api as api;
use node_api::error::UserError;
use node_control::{ControlResult, Handle, call};
use raft::Cluster;
use raft::state::State;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::remote_owner;
use crate::cluster::method;
use crate::commands::name_of;
use crate::daemon::Daemon;
use crate::runtime::actor::Mailbox;
use crate::segment::view::sas_of;
use crate::segment::{Message, notices};

/// An IKE SA that the peer opens on another node causes no event here.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of requests for the missing children. Each waits a few seconds for the result.
const ROUNDS_MAX: usize = 40;
/// The polls for which the requests for the rest of narrowed networks may go on. A command has 5 s by default.
const REMAINDER_POLLS: usize = 4;
/// Time to wait for the IKE SA after the connection's segment has moved. A failure then causes no event here.
const MOVED_TIMEOUT: Duration = Duration::from_secs(30);

impl Handle<call::Initiate> for Daemon {
    async fn handle(&self, call::Initiate { connection }: call::Initiate) -> ControlResult<api::Initiated> {
        let cluster = self.member()?;
        self.remote_identity(&connection)?;
        let (segment, state) = (Segment::of_connection(&connection), cluster.state());
        let Some(mailbox) = self.mailboxes.get(segment) else {
            let owner = remote_owner(&state, segment, cluster.node())?;
            return self.forward(owner, call::Initiate { connection }).await;
        };
        let epoch = state.segment(segment).epoch;
        let mut moved_at: Option<Instant> = None;
        drop(state);
        let failed = |why: String| {
            UserError::failed(format!("cannot establish {connection}")).why(why).hint("pontoon events")
        };
        let mut events = self.observe.events().follow();
        let mut initiated = false;
        for _ in 0..ROUNDS_MAX {
            let mut started = false;
            let (state, record) = loop {
                // The connection may have been changed or removed meanwhile.
                let (state, peer) = (cluster.state(), self.remote_identity(&connection)?);
                if let Some(record) = established_sa(&state, &connection, peer.as_ref()).cloned() {
                    break (state, record);
                }
                let has_moved = state.segment(segment).epoch != epoch;
                if has_moved && moved_at.get_or_insert_with(Instant::now).elapsed() > MOVED_TIMEOUT {
                    return Err(failed("its owner changed during the attempt".to_owned()));
                }
                if !std::mem::replace(&mut started, true) {
                    start(&mailbox, &connection).await?;
                }
                match tokio::time::timeout(POLL_INTERVAL, events.next()).await {
                    Ok(Some(Ok(stamped))) => {
                        if let Some(why) = notices::start_failure(&stamped.event, &connection) {
                            return Err(failed(why));
                        }
                    }
                    Ok(None) => return Err(UserError::failed("this node is stopping")),
                    // Events were lost, or there were none; check the state again.
                    Ok(Some(Err(_))) | Err(_) => {}
                }
            };
            let names = notices::incomplete_children(&state, &self.gateway.load(), record.spi);
            let names = names.ok_or_else(|| failed("the connection was removed".to_owned()))?;
            let owner = state.segment(record.segment()).owner;
            initiated |= started || !names.is_empty();
            if !names.is_empty() {
                if !record.may_request_child(state.sizes().children_max) {
                    return Err(failed(format!(
                        "its IKE SA has no room for the rest of {}",
                        names.join(", ")
                    )));
                }
                let kind = NoticeKind::RequestChildren { names, by_administrator: true, packet: None };
                let notice = Notice { connection: connection.clone(), spi: record.spi, kind };
                let result = notices::send(&self.rpc, &state, notice).await.map_err(|error| {
                    match owner.and_then(|owner| state.members().get(owner.node)) {
                        Some(member) if !method::NOTICE.is_known_to(member) => {
                            let why = "runs an older release, which cannot request the missing children";
                            failed(format!("its IKE SA's owner {} {why}", member.name)).hint(format!(
                                "pontoon segments move {} NODE   (an upgraded node)",
                                record.segment().0
                            ))
                        }
                        _ => failed(format!(
                            "the owner of its IKE SA did not request the missing children: {error}"
                        )),
                    }
                })?;
                if let Some(why) = result.refusal {
                    return Err(failed(why));
                }
                if !result.complete {
                    continue;
                }
            }
            // A new IKE SA has just requested the whole networks.
            let (has_grown, unserved) = if started {
                Default::default()
            } else {
                self.request_remainders(&cluster, record.spi).await
            };
            return Ok(api::Initiated {
                peer_id: record.peer_id.to_string(),
                spi: record.spi,
                owner: owner.and_then(|owner| name_of(&state, owner.node)),
                initiated: initiated || has_grown,
                unserved,
                connection: connection.clone(),
            });
        }
        Err(failed("its child SAs did not come up".to_owned()))
    }
}

/// Makes the engine initiate the connection's IKE SA, regardless of its backoff.
async fn start(mailbox: &Mailbox<Message>, connection: &str) -> ControlResult<()> {
    let (answer, accepted) = oneshot::channel();
    mailbox.send(Message::Start { connection: connection.to_owned(), answer }).await;
    match accepted.await {
        Ok(true) => Ok(()),
        _ => Err(UserError::failed(format!("the owner of {connection} has just changed")).hint("try again")),
    }
}

impl Daemon {
    /// Requests the parts of networks that the Child SAs of the IKE SA `spi` leave out. Returns whether it has gained any, and
    /// describes the pairs of networks that still lack one.
    async fn request_remainders(&self, cluster: &Cluster, spi: Spi) -> (bool, Vec<String>) {
        let unserved = || {
            let (state, gateway) = (cluster.state(), self.gateway.load());
            let record = state.record(spi)?.clone();
            let sas = notices::usable_sas(&state, &record);
            Some((
                unserved_networks(&gateway, gateway.connection(&record.connection)?, &record, &sas),
                record,
            ))
        };
        let Some((before, mut seen)) = unserved().filter(|(parts, _)| !parts.is_empty()) else {
            return (false, Vec::new());
        };
        let children_before = seen.children.len();
        let names = before.iter().map(|(child, _)| child.clone()).collect();
        let kind = NoticeKind::RequestChildren { names, by_administrator: true, packet: None };
        let notice = Notice { connection: seen.connection.clone(), spi, kind };
        // An owner that does not request them leaves them in the result.
        let _ = notices::send(&self.rpc, &cluster.state(), notice).await;
        for _ in 0..REMAINDER_POLLS {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(record) = cluster.state().record(spi).cloned() else { break };
            let has_ended = record.outstanding.is_none() && record.next_request == seen.next_request;
            seen = record;
            if has_ended {
                break;
            }
        }
        let has_grown = seen.children.len() > children_before;
        let after = unserved().map_or_else(|| before.clone(), |(parts, _)| parts);
        (has_grown, after.into_iter().map(|(child, part)| format!("{part} (child {child})")).collect())
    }

    fn remote_identity(&self, connection: &str) -> ControlResult<Option<Identity>> {
        let gateway = self.gateway.load();
        let known = gateway.connection(connection).ok_or_else(|| {
            UserError::not_found(format!("there is no connection {connection}")).hint("pontoon config show")
        })?;
        let callee = known.initiation_target().map_err(|why| {
            UserError::failed(format!("{connection} cannot be initiated by this gateway"))
                .why(why)
                .hint("remote = { address = \"198.51.100.40\", id = \"branch1\", … }   (in gateway.toml)")
        });
        callee.map(|(_, peer)| peer)
    }
}

/// Returns a connection's established IKE SA, whichever side initiated it.
fn established_sa<'a>(
    state: &'a State,
    connection: &'a str,
    peer: Option<&Identity>,
) -> Option<&'a IkeRecord> {
    let mut sas = sas_of(state, connection, peer).map(|record| &**record);
    sas.find(|record| record.phase == Phase::Established && !state.stale().has_ike(record.spi))
}
