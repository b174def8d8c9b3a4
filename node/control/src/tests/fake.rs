//! The backend for tests of the control server, the HTTP server and the CLI.

use super::*;

/// A fake daemon with one node, one tunnel and an in-memory configuration history.
#[derive(Debug)]
pub struct Fake {
    pub observe: Observe,
    ready: Mutex<Ready>,
    revisions: Mutex<Vec<ConfigSource>>,
}

impl Default for Fake {
    fn default() -> Fake {
        Fake { observe: Observe::new(), ready: Mutex::new(Ready::Yes), revisions: Mutex::default() }
    }
}

impl Fake {
    pub fn set_ready(&self, ready: Ready) {
        *self.ready.lock().unwrap() = ready;
    }

    fn push(
        &self,
        source: GatewaySource,
        comment: Option<String>,
        rollback_of: Option<u64>,
    ) -> api::ConfigRevision {
        let mut revisions = self.revisions.lock().unwrap();
        let about = api::ConfigRevision {
            revision: revisions.len() as u64 + 1,
            applied_at: "2026-01-02T03:04:05.000Z".into(),
            node: "edge-1".into(),
            comment,
            rollback_of,
        };
        revisions.push(ConfigSource { about: about.clone(), source });
        about
    }
}

impl Backend for Fake {
    async fn status(&self) -> ControlResult<api::Status> {
        Ok(status())
    }

    async fn members(&self) -> ControlResult<api::Members> {
        Ok(members())
    }

    async fn usage(&self) -> ControlResult<api::usage::Usage> {
        Ok(Default::default())
    }

    async fn segments(&self) -> ControlResult<api::Segments> {
        Ok(segments())
    }

    /// Returns three pages, of which the second is empty.
    async fn sas(&self, peer: Option<&str>, first: u8) -> ControlResult<crate::wire::SasPage> {
        let sas = (first != 1 && peer.is_none_or(|peer| sa().peer_id.contains(peer))).then(sa);
        Ok(crate::wire::SasPage { sas: sas.into_iter().collect(), next: (first < 2).then_some(first + 1) })
    }

    async fn sessions(&self, _: api::sessions::SessionQuery) -> ControlResult<api::sessions::SessionsPage> {
        Ok(Default::default())
    }

    fn events(&self) -> &Events {
        self.observe.events()
    }

    async fn cluster_events(&self, cursor: api::events::EventCursor) -> api::events::ClusterEvents {
        let start = cursor.0.get(&1).map_or(0, |position| position.count);
        let newer = self.observe.events().after(start);
        let count = newer.last().map_or(start, |(number, _)| *number);
        let events = newer
            .iter()
            .map(|(_, it)| api::events::NodeEvent { source: "edge-1".into(), event: it.to_json() });
        let cursor = api::events::EventCursor([(1, api::events::EventPosition { process: 1, count })].into());
        api::events::ClusterEvents { events: events.collect(), cursor, ..Default::default() }
    }

    async fn log_level(&self, _: api::log::LevelChange, _: bool) -> ControlResult<api::log::LogLevels> {
        Ok(Default::default())
    }

    async fn capture(&self, _: api::capture::CapturePoll) -> ControlResult<api::capture::Captured> {
        Ok(Default::default())
    }

    fn emit(&self, event: Event) {
        self.observe.emit(event);
    }

    async fn init(&self, name: String) -> ControlResult<api::Initialized> {
        match name.as_str() {
            "lyon" => Ok(api::Initialized { cluster: name, node: "edge-1".into(), id: 1, created: false }),
            _ => Err(UserError::failed("this node is a member of the cluster \"lyon\" already")),
        }
    }

    async fn create_token(
        &self,
        _: Duration,
        uses: u32,
        role: api::Vote,
    ) -> ControlResult<api::TokenCreated> {
        let (token, expires_at) = ("pt1.00.11.22.33".into(), "2026-01-01T00:00:00.000Z".into());
        Ok(api::TokenCreated { token, uses, role, expires_at, address: "198.18.0.11:7400".into() })
    }

    async fn join(&self, _: String, _: String) -> ControlResult<api::Joined> {
        Ok(api::Joined { cluster: "lyon".into(), node: "edge-1".into(), id: 1, joined: false })
    }

    async fn join_progress(&self) -> ControlResult<api::JoinProgress> {
        Ok(api::JoinProgress {
            applied: Some(9),
            vote: Some(api::Vote::Voter),
            caught_up: true,
            ..Default::default()
        })
    }

    async fn leave(&self, _: Duration, _: Vec<String>) -> ControlResult<api::Left> {
        Ok(api::Left { node: "edge-1".into(), cluster: Some("lyon".into()), voters: 2, spare: 0 })
    }

    fn restart_after_leave(&self) {}

    async fn promote_member(&self, node: String) -> ControlResult<api::Promoted> {
        Err(UserError::not_found(format!("there is no node {node}")))
    }

    async fn recover(&self, _: Vec<String>) -> ControlResult<api::Recovered> {
        Err(UserError::new(Exit::Dangerous, "refused: a majority is reachable"))
    }

    fn restart_after_recover(&self) {}

    async fn backup(&self, _: Vec<String>) -> ControlResult<crate::wire::BackupContent> {
        Err(UserError::no_quorum("no response from a majority"))
    }

    async fn profile(&self, _: crate::wire::ProfileCall) -> ControlResult<crate::wire::ProfileReply> {
        Err(UserError::not_found("no gateway configuration is in force"))
    }

    async fn pki(&self, _: crate::wire::PkiCall) -> ControlResult<crate::wire::PkiReply> {
        Err(UserError::no_quorum("no response from a majority"))
    }

    /// Reports the length of the backup as the node's id.
    async fn restore(&self, content: Secret) -> ControlResult<api::Initialized> {
        let id = content.len() as u64;
        Ok(api::Initialized { cluster: "lyon".into(), node: "edge-1".into(), id, created: true })
    }

    async fn remove_member(&self, node: String, _: Vec<String>) -> ControlResult<api::Removed> {
        Err(UserError::not_found(format!("there is no node {node}")))
    }

    async fn catch_up(&self) -> ControlResult<()> {
        Ok(())
    }

    async fn config_source(&self, revision: Option<u64>) -> ControlResult<ConfigSource> {
        let revisions = self.revisions.lock().unwrap();
        let found = match revision {
            None => revisions.last(),
            Some(wanted) => revisions.iter().find(|known| known.about.revision == wanted),
        };
        found.cloned().ok_or_else(|| UserError::not_found("there is no such revision"))
    }

    fn cluster_version(&self) -> ControlResult<u32> {
        Ok(raft_state::LATEST_VERSION)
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
    ) -> ControlResult<api::ConfigRevision> {
        Ok(self.push(source, comment, None))
    }

    async fn config_history(&self) -> ControlResult<Vec<api::ConfigRevision>> {
        Ok(self.revisions.lock().unwrap().iter().rev().map(|known| known.about.clone()).collect())
    }

    async fn config_rollback(&self, revision: u64) -> ControlResult<api::ConfigRevision> {
        let source = self.config_source(Some(revision)).await?.source;
        Ok(self.push(source, None, Some(revision)))
    }

    fn fingerprint_key(&self) -> Secret {
        Secret::from_slice(b"of the cluster")
    }

    fn timing(&self) -> api::Timing {
        Timing::LAN.to_api()
    }

    async fn terminate(&self, spi: api::SaRef) -> ControlResult<api::SaActionResult> {
        let known = [api::SaRef::Ike(sa().spi_i), api::SaRef::Child(sa().children[0].spi_in)];
        if !known.contains(&spi) {
            return Err(UserError::not_found(format!("there is no SA {spi}")).hint("pontoon sas"));
        }
        let (connection, peer_id) = (sa().connection, sa().peer_id);
        Ok(api::SaActionResult { spi, connection, peer_id, owner: sa().owner, index: 918_240 })
    }

    async fn terminate_all(&self, _: api::SaSelection) -> ControlResult<api::Terminated> {
        Err(UserError::not_found("no established SA"))
    }

    async fn user(&self, _: crate::users::UserCall) -> ControlResult<serde_json::Value> {
        Err(UserError::not_found("there is no such user"))
    }

    async fn rekey(&self, spi: api::SaRef) -> ControlResult<api::SaActionResult> {
        self.terminate(spi).await
    }

    async fn initiate(&self, connection: String) -> ControlResult<api::Initiated> {
        Err(UserError::not_found(format!("there is no connection {connection}")))
    }

    async fn attempts(&self, peer: Option<String>) -> ControlResult<api::diagnose::Attempts> {
        Ok(self.observe.attempts().list("edge-1", peer.as_deref()))
    }

    async fn drain(&self, node: Option<String>, within: Duration) -> ControlResult<api::Drained> {
        match node.as_deref() {
            Some("edge-1") | None => Err(UserError::timed_out("edge-1 still owns 256 of 256 segments")
                .why(format!("{} ms are over", within.as_millis()))),
            Some(other) => Err(UserError::not_found(format!("there is no node {other}"))),
        }
    }

    async fn upgrade(&self) -> ControlResult<api::Upgraded> {
        Ok(api::Upgraded { from: 1, to: 2 })
    }

    async fn undrain(&self, node: Option<String>) -> ControlResult<api::Undrained> {
        Ok(api::Undrained { node: node.unwrap_or_else(|| "edge-1".into()), drained: true })
    }

    async fn move_segment(&self, segment: u8, to: String) -> ControlResult<api::MovedSegment> {
        Ok(api::MovedSegment { segment, from: Some("edge-1".into()), to, took_ms: 12 })
    }

    async fn restriction_support(&self) -> ControlResult<Support> {
        Ok(Default::default())
    }

    async fn wait(&self, condition: api::Condition) -> ControlResult<()> {
        match condition {
            api::Condition::Quorum => Ok(()),
            _ => std::future::pending().await,
        }
    }

    async fn ready(&self) -> Ready {
        self.ready.lock().unwrap().clone()
    }
}
