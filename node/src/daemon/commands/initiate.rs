//! `pontoon initiate`: the owner of a connection's segment begins it, whichever node is asked.

use ipsec::ike::Caller;
use ipsec::policy::Identity;
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::Segment;
use raft::state::State;
use tokio::sync::oneshot;

use crate::api;
use crate::control::{Answer, Call};
use crate::daemon::Daemon;
use crate::daemon::commands::name_of;
use crate::error::Fault;
use crate::observe::Event;
use crate::segment::Message;
use crate::segment::view::sas_of;

impl Daemon {
    /// Returns when it is up, or has failed once.
    pub async fn begin_connection(&self, connection: String) -> Answer<api::Initiated> {
        let cluster = self.member()?;
        let peer = self.callee_of(&connection)?;
        let (segment, state) = (Segment::of_connection(&connection), cluster.state());
        let Some(mailbox) = self.routes.to(segment) else {
            let owner = state.segment(segment).owner.map(|owner| owner.node);
            let Some(owner) = owner.filter(|owner| *owner != cluster.node()) else {
                return Err(Fault::no_quorum(format!("nobody serves segment {segment} at the moment"))
                    .attempt("pontoon segments"));
            };
            return self.relay(owner, Call::Initiate { connection }).await;
        };
        let was_up = up(&state, &connection, peer.as_ref()).is_some();
        let mut events = self.observe.events().follow();
        let (answer, taken) = oneshot::channel();
        let start = Message::Start {
            connection: connection.clone(),
            caller: Caller::Administrator,
            answer: Some(answer),
        };
        mailbox.send(start).await;
        if taken.await != Ok(true) {
            return Err(
                Fault::failed(format!("the owner of {connection} has just changed")).attempt("try again")
            );
        }
        loop {
            let state = cluster.state();
            if let Some(record) = up(&state, &connection, peer.as_ref()) {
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
                        let told = notify.as_ref().map_or(String::new(), |notify| format!(": {notify}"));
                        return Err(Fault::failed(format!("{connection} does not come up"))
                            .why(format!("{why}{told}"))
                            .attempt("pontoon events"));
                    }
                }
                // Some were lost: the state tells.
                Some(Err(_)) => {}
                None => return Err(Fault::failed("this node stops")),
            }
        }
    }

    fn callee_of(&self, connection: &str) -> Answer<Option<Identity>> {
        let gateway = self.gateway.load();
        let known = gateway.connection(connection).ok_or_else(|| {
            Fault::not_found(format!("there is no connection {connection}")).attempt("pontoon config show")
        })?;
        let callee = known.callee().map_err(|why| {
            Fault::failed(format!("{connection} cannot be begun from here"))
                .why(why)
                .attempt("remote = { address = \"198.51.100.40\", id = \"branch1\", … }   (in gateway.toml)")
        });
        callee.map(|(_, peer)| peer)
    }
}

/// The IKE SA of a connection, whoever has begun it.
fn up<'a>(state: &'a State, connection: &'a str, peer: Option<&Identity>) -> Option<&'a IkeRecord> {
    let mut sas = sas_of(state, connection, peer).map(|record| &**record);
    sas.find(|record| record.phase == Phase::Established && !state.stale().has_ike(record.spi))
}
