//! `pontoon initiate`: the owner of the connection's segment initiates it, whichever node receives the command.

use ipsec::ike::StartTrigger;
use ipsec::policy::Identity;
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::Segment;
use node_api as api;
use node_api::error::UserError;
use node_control::{ControlResult, Handle, call};
use node_observe::Event;
use raft::state::State;
use tokio::sync::oneshot;

use super::remote_owner;
use crate::daemon::Daemon;
use crate::daemon::commands::name_of;
use crate::segment::Message;
use crate::segment::view::sas_of;

impl Handle<call::Initiate> for Daemon {
    async fn handle(&self, call::Initiate { connection }: call::Initiate) -> ControlResult<api::Initiated> {
        let cluster = self.member()?;
        let peer = self.remote_identity(&connection)?;
        let (segment, state) = (Segment::of_connection(&connection), cluster.state());
        let Some(mailbox) = self.mailboxes.get(segment) else {
            let owner = remote_owner(&state, segment, cluster.node())?;
            return self.forward(owner, call::Initiate { connection }).await;
        };
        let was_up = established_sa(&state, &connection, peer.as_ref()).is_some();
        let mut events = self.observe.events().follow();
        let (answer, accepted) = oneshot::channel();
        let start = Message::Start {
            connection: connection.clone(),
            caller: StartTrigger::Administrator,
            answer: Some(answer),
        };
        mailbox.send(start).await;
        if accepted.await != Ok(true) {
            return Err(
                UserError::failed(format!("the owner of {connection} has just changed")).hint("try again")
            );
        }
        loop {
            let state = cluster.state();
            if let Some(record) = established_sa(&state, &connection, peer.as_ref()) {
                let owner = state.segment(record.segment()).owner;
                return Ok(api::Initiated {
                    peer_id: record.peer_id.to_string(),
                    spi: record.spi,
                    owner: owner.and_then(|owner| name_of(&state, owner.node)),
                    initiated: !was_up,
                    connection,
                });
            }
            match events.next().await {
                Some(Ok(stamped)) => {
                    if let Event::IkeStartFailed { connection: failed, notify, why, .. } = &stamped.event
                        && *failed == connection
                    {
                        let notify_suffix =
                            notify.as_ref().map_or(String::new(), |notify| format!(": {notify}"));
                        return Err(UserError::failed(format!("cannot establish {connection}"))
                            .why(format!("{why}{notify_suffix}"))
                            .hint("pontoon events"));
                    }
                }
                // Events were lost; check the state again.
                Some(Err(_)) => {}
                None => return Err(UserError::failed("this node is stopping")),
            }
        }
    }
}

impl Daemon {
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
