//! Executes RADIUS requests on sessions owned by any node. A disconnect works like `pontoon terminate`; a new session
//! timeout is sent to the owner through its own RPC method.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipsec::ike::SaCommand;
use ipsec::radius::SessionFilter;
use ipsec::record::{Coa, IkeRecord, Phase};
use ipsec::types::{Millis, Segment, Spi};
use node_api::SaRef;
use node_api::error::UserError;
use node_config::Steering;
use node_config::networks::masked;
use node_control::{ControlResult, Handle as _, call};
use raft::Cluster;
use raft::state::State;
use tokio::time::timeout;

use super::POLL_INTERVAL;
use crate::cluster::method;
use crate::commands::sa::Dispatched;
use crate::daemon::Daemon;
use crate::proto::{SessionTimeoutRequest, SessionTimeoutResponse};
use crate::radius::dynamic::Sessions;

/// Maximum time that a server waits for its response. An accepted disconnect still completes afterwards.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The first cluster version in which a session records its CoA-Requests.
const COAS_RECORDED_FROM: u32 = 5;

impl Sessions for Daemon {
    fn find(&self, filter: &SessionFilter, fits: &dyn Fn(&IkeRecord) -> bool) -> Vec<(Arc<IkeRecord>, bool)> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let state = cluster.state();
        let live = candidates(&state, filter)
            .into_iter()
            .filter(|record| record.phase == Phase::Established && fits(record));
        let served = |record: &Arc<IkeRecord>| state.segment(record.segment()).state.is_served();
        live.map(|record| (record.clone(), served(record))).collect()
    }

    fn another_node_answers(&self, own: IpAddr) -> bool {
        let links = self.config.interfaces.iter().flat_map(|it| [&it.outside, &it.inside]);
        let mut shared =
            links.filter(|link| link.steering == Steering::SharedMac).flat_map(|link| &link.addresses);
        shared.any(|service| masked(service.ip, service.prefix).contains(own))
            && self.cluster().is_none_or(|cluster| {
                cluster.state().segment(Segment(0)).owner.is_none_or(|owner| owner.node != cluster.node())
            })
    }

    fn is_member_address(&self, address: IpAddr) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        let state = cluster.state();
        state.members().iter().any(|member| member.public.contains(&address))
    }

    async fn disconnect(&self, spi: Spi) -> ControlResult<()> {
        let ended = timeout(COMMIT_TIMEOUT, self.handle(call::Terminate { sa: SaRef::Ike(spi) })).await;
        ended.unwrap_or_else(|_| Err(timeout_error())).map(drop)
    }

    async fn set_session_end(&self, spi: Spi, until: Millis, coa: Option<Coa>) -> ControlResult<()> {
        let state = self.member()?.state();
        let coa = coa.filter(|_| state.cluster().is_some_and(|it| it.version >= COAS_RECORDED_FROM));
        let Some(owner) = self.set_session_end_locally(spi, until, coa).await? else { return Ok(()) };
        let request = SessionTimeoutRequest {
            ike: spi.0,
            until: until.0,
            coa_at: coa.map(|it| it.at.0),
            coa_id: coa.map_or(0, |it| it.id),
        };
        let response = self.rpc.call(owner, method::SESSION_TIMEOUT, &request, COMMIT_TIMEOUT).await;
        match response {
            Ok(SessionTimeoutResponse { done: true }) => Ok(()),
            Ok(_) => Err(UserError::failed("the owning node did not set the session timeout")),
            Err(error) => Err(UserError::failed("the owning node is not responding").why(error)),
        }
    }
}

impl Daemon {
    /// Registers the handler for session timeouts forwarded by other nodes.
    pub fn serve_session_timeouts(self: &Arc<Self>) {
        let daemon = Arc::downgrade(self);
        self.rpc.register(method::SESSION_TIMEOUT, move |_, request| {
            let SessionTimeoutRequest { ike, until, coa_at, coa_id } = request;
            let coa = coa_at.map(|at| Coa { at: Millis(at), id: coa_id });
            let daemon = daemon.clone();
            async move {
                let Some(daemon) = daemon.upgrade() else { return SessionTimeoutResponse { done: false } };
                // Forwarded only once: if the owner has changed meanwhile, the server retries.
                SessionTimeoutResponse {
                    done: daemon.set_session_end_locally(Spi(ike), Millis(until), coa).await == Ok(None),
                }
            }
        });
    }

    /// Sets the session's end if this node owns it, and returns `None`. Otherwise returns the owner.
    async fn set_session_end_locally(
        &self,
        spi: Spi,
        until: Millis,
        coa: Option<Coa>,
    ) -> ControlResult<Option<raft::state::NodeId>> {
        let cluster = self.member()?;
        if is_applied(&cluster, spi, until, coa)? {
            return Ok(None);
        }
        let command = |record: &IkeRecord, _| SaCommand::SetSessionEnd(record.spi, until, coa);
        let limited = async {
            match self.send_and_await_commit(SaRef::Ike(spi), command, |_, _| true).await? {
                Dispatched::Remote(owner) => Ok(Some(owner)),
                Dispatched::Local(_) => {
                    // The commit just observed may have been another change to this IKE SA.
                    while !is_applied(&cluster, spi, until, coa)? {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Ok(None)
                }
            }
        };
        timeout(COMMIT_TIMEOUT, limited).await.unwrap_or_else(|_| Err(timeout_error()))
    }
}

/// Looks up the records that match the most specific attribute of `filter`. A valid request has at least one.
fn candidates<'a>(state: &'a State, filter: &'a SessionFilter) -> Vec<&'a Arc<IkeRecord>> {
    let sas = state.sas();
    if let Some(id) = &filter.session {
        let id = str::from_utf8(id).ok().and_then(|id| u64::from_str_radix(id, 16).ok());
        id.into_iter().flat_map(|id| sas.of_session(Spi(id))).collect()
    } else if let Some(&address) = filter.addresses.first() {
        state.leases().holder(address).and_then(|spi| sas.get(spi)).into_iter().collect()
    } else if let Some(user) = &filter.user {
        sas.of_session_user(user).collect()
    } else {
        let peer = filter.calling.as_ref().and_then(|peer| str::from_utf8(peer).ok()?.parse().ok());
        peer.into_iter().flat_map(|peer| sas.of_peer_address(peer)).collect()
    }
}

/// Returns whether the request has taken effect, through any node. Fails if it no longer can.
fn is_applied(cluster: &Cluster, spi: Spi, until: Millis, coa: Option<Coa>) -> ControlResult<bool> {
    let state = cluster.state();
    let Some(session) = state.record(spi).and_then(|record| record.session.as_ref()) else {
        return Ok(false);
    };
    match coa {
        None => Ok(session.until == Some(until)),
        Some(coa) if session.latest_coas.contains(&coa) => Ok(true),
        Some(coa) if session.accepts(coa) => Ok(false),
        Some(_) => {
            Err(UserError::usage("the session was changed by a later request, or too often in one second"))
        }
    }
}

fn timeout_error() -> UserError {
    UserError::timed_out("the change is not committed yet")
}
