//! The backend for tests of the control server, the HTTP server and the CLI.

use parking_lot::Mutex;

use super::*;
use crate::config::{ConfigSource, ConfigStore};
use crate::route::route;
use crate::wire::SasPage;
use crate::{AnyResponse, AuditArguments, BoxFuture, Caller, Response, Row};

/// A fake daemon with one node, one tunnel and an in-memory configuration history.
#[derive(Debug, Default)]
pub struct Fake {
    pub observe: Observe,
    ready: Mutex<Option<Ready>>,
    revisions: Mutex<Vec<ConfigSource>>,
}

impl Fake {
    pub fn set_ready(&self, ready: Ready) {
        *self.ready.lock() = Some(ready);
    }
}

impl Backend for Fake {
    fn execute(&self, call: Call) -> BoxFuture<'_, ControlResult<Response>> {
        match call {
            Call::Status => reply(Ok(status())),
            Call::Members => reply(Ok(members())),
            Call::Segments => reply(Ok(segments())),
            // Three pages, of which the second is empty.
            Call::SasPage { peer, first_segment: first } => {
                let sas = (first != 1 && peer.is_none_or(|peer| sa().peer_id.contains(&peer))).then(sa);
                reply(Ok(SasPage { sas: sas.into_iter().collect(), next: (first < 2).then_some(first + 1) }))
            }
            Call::ClusterEvents { .. } => reply(Ok(api::events::ClusterEvents::default())),
            Call::Attempts { .. } => reply(Ok(api::diagnose::Attempts::default())),
            Call::Connections => reply(Ok(api::connections::Connections::default())),
            Call::Sessions { .. } => reply(Ok(api::sessions::SessionsPage::default())),
            // 150 users, 40 to a page.
            Call::User(call::UserCall::ListUsers { after }) => {
                let names = (0..150).map(|n| format!("user{n:03}")).filter(|it| Some(it) > after.as_ref());
                let users: Vec<_> =
                    names.take(40).map(|name| api::User { name, ..Default::default() }).collect();
                reply(Ok(crate::wire::UsersPage { next: users.get(39).map(|it| it.name.clone()), users }))
            }
            Call::Terminate { sa } | Call::Rekey { sa } => reply(act_on(sa)),
            Call::Wait { condition, timeout_ms } => route(self, call::Wait { condition, timeout_ms }),
            Call::ConfigShow { revision } => route(self, call::ConfigShow { revision }),
            Call::ConfigDiff { source, exact } => route(self, call::ConfigDiff { source, exact }),
            Call::ConfigRollback { revision, exact } => route(self, call::ConfigRollback { revision, exact }),
            Call::ConfigApply { source, comment, if_revision, exact, is_file } => {
                route(self, call::ConfigApply { source, comment, if_revision, exact, is_file })
            }
            Call::ConfigHistory => {
                let revisions = self.revisions.lock().iter().rev().map(|it| it.about.clone()).collect();
                reply(Ok(api::ConfigHistory { revisions }))
            }
            // Any other call fails with its own description, which shows what has arrived.
            other => reply::<()>(Err(UserError::not_found(format!("{other:?}")))),
        }
    }

    fn audited<'a>(
        &'a self,
        _: &'a Caller,
        _: &'a Row,
        _: Option<AuditArguments>,
        work: BoxFuture<'a, ControlResult<Response>>,
    ) -> BoxFuture<'a, ControlResult<Response>> {
        work
    }

    fn api_token(&self, _: &[u8; 32]) -> ControlResult<Option<api::admin::ApiToken>> {
        Ok(None)
    }

    fn api_tls(&self, _: std::net::IpAddr) -> BoxFuture<'_, ControlResult<Arc<rustls::ServerConfig>>> {
        Box::pin(async { Err(UserError::failed("the fake has no certificate")) })
    }

    fn restart_after_leave(&self) {}

    fn restart_after_recover(&self) {}

    fn wait(&self, condition: api::Condition) -> BoxFuture<'_, ()> {
        match condition {
            api::Condition::Quorum => Box::pin(async {}),
            _ => Box::pin(std::future::pending()),
        }
    }

    fn observe(&self) -> &Observe {
        &self.observe
    }

    /// Reports the length of the backup as the node's id.
    fn restore(&self, content: Secret) -> BoxFuture<'_, ControlResult<api::Initialized>> {
        Box::pin(async move {
            let id = content.len() as u64;
            Ok(api::Initialized { cluster: "lyon".into(), node: "edge-1".into(), id, created: true })
        })
    }

    fn ready(&self) -> BoxFuture<'_, Ready> {
        Box::pin(async move { self.ready.lock().clone().unwrap_or(Ready::Yes) })
    }

    fn fingerprint_key(&self) -> Secret {
        Secret::from_slice(b"of the cluster")
    }
}

impl ConfigStore for Fake {
    async fn catch_up(&self) -> ControlResult<()> {
        Ok(())
    }

    fn cluster_version(&self) -> ControlResult<u32> {
        Ok(raft_state::LATEST_VERSION)
    }

    fn config_source(&self, revision: Option<u64>) -> ControlResult<ConfigSource> {
        let revisions = self.revisions.lock();
        let found = match revision {
            None => revisions.last(),
            Some(wanted) => revisions.iter().find(|known| known.about.revision == wanted),
        };
        found.cloned().ok_or_else(|| UserError::not_found("there is no such revision"))
    }

    fn other_revocations(
        &self,
        _: &ipsec::policy::Gateway,
    ) -> ControlResult<crypto::certificate::Revocations> {
        Ok(Default::default())
    }

    async fn config_preview(&self, _: Arc<ipsec::policy::Gateway>) -> ControlResult<api::ConfigPreview> {
        Ok(api::ConfigPreview::default())
    }

    async fn config_apply(
        &self,
        source: GatewaySource,
        _: Option<ipsec::policy::Gateway>,
        comment: Option<String>,
        _if_revision: Option<u64>,
    ) -> ControlResult<crate::config::Enforced> {
        let mut revisions = self.revisions.lock();
        let about = api::ConfigRevision {
            revision: revisions.len() as u64 + 1,
            applied_at: "2026-01-02T03:04:05.000Z".into(),
            node: "edge-1".into(),
            comment,
            rollback_of: revisions.iter().find(|old| old.source == source).map(|old| old.about.revision),
        };
        revisions.push(ConfigSource { about: about.clone(), source });
        let is_unenforced = about.comment.as_deref() == Some("unenforced");
        let failure = is_unenforced.then(|| UserError::timed_out("not in force").why("edge-2"));
        Ok(crate::config::Enforced { about, silent: Vec::new(), failure })
    }

    async fn config_confirm(&self, revision: u64) -> ControlResult<crate::config::Enforced> {
        Ok(crate::config::Enforced {
            about: self.config_source(Some(revision))?.about,
            silent: Vec::new(),
            failure: None,
        })
    }

    async fn access_changes(
        &self,
        _: Arc<ipsec::policy::Gateway>,
    ) -> ControlResult<Vec<api::access::AccessChange>> {
        Ok(Vec::new())
    }

    async fn restriction_support(&self) -> ControlResult<Support> {
        Ok(Default::default())
    }

    fn timing(&self) -> api::Timing {
        Timing::LAN.to_api()
    }
}

fn reply<T: AnyResponse>(result: ControlResult<T>) -> BoxFuture<'static, ControlResult<Response>> {
    Box::pin(async { Ok(Box::new(result?) as Response) })
}

fn act_on(spi: api::SaRef) -> ControlResult<api::SaActionResult> {
    let known = [api::SaRef::Ike(sa().spi_i), api::SaRef::Child(sa().children[0].spi_in)];
    if !known.contains(&spi) {
        return Err(UserError::not_found(format!("there is no SA {spi}")).hint("pontoon sas"));
    }
    let (connection, peer_id) = (sa().connection, sa().peer_id);
    Ok(api::SaActionResult { spi, connection, peer_id, owner: sa().owner, index: 918_240 })
}
