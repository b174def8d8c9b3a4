//! Tests of the control server against a fake daemon: every call, and misuse of the socket.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use node_api as api;
use node_api::error::{Exit, StartError, UserError};
use node_config::{GatewaySource, Timing};
use node_observe::{Event, Observe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::backend::{Backend, ControlResult, Ready};
use super::wire::REQUEST_LEN_MAX;
use super::{Call, Client, Request, Server, call};
use crate::radius_restrictions::Support;

mod documents;
mod fake;
mod https;
mod limits;
mod released;
mod restore;
mod sas;

pub use documents::{members, sa, segments, status};
pub use fake::Fake;

/// A fake daemon serving on a temporary socket.
struct Daemon {
    _dir: tempfile::TempDir,
    path: PathBuf,
    backend: Arc<Fake>,
    server: tokio::task::JoinHandle<()>,
}

impl Daemon {
    async fn start() -> Daemon {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/control.sock");
        let backend = Arc::new(Fake::default());
        let server = tokio::spawn(Server::bind(&path).unwrap().serve(backend.clone()));
        Daemon { _dir: dir, path, backend, server }
    }

    /// Runs blocking client code on a separate thread.
    async fn with_client<T: Send + 'static>(&self, work: impl FnOnce(Client) -> T + Send + 'static) -> T {
        let path = self.path.clone();
        tokio::task::spawn_blocking(move || work(Client::connect(&path).unwrap())).await.unwrap()
    }

    async fn call<R: Request>(&self, call: R) -> Result<R::Response, UserError> {
        self.with_client(move |mut client| client.call(call, Duration::from_secs(5))).await
    }

    /// Sends raw bytes and returns everything received until the server closes the connection or times out.
    async fn raw(&self, octets: &[u8]) -> String {
        let mut stream = tokio::net::UnixStream::connect(&self.path).await.unwrap();
        // The server may close the connection before it has read everything.
        let _ = stream.write_all(octets).await;
        let _ = stream.shutdown().await;
        let mut text = Vec::new();
        let _ = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut text)).await;
        String::from_utf8(text).unwrap()
    }
}

const CONFIG: &str = r#"version = 1
[connections.branch]
local  = { id = "gw", auth = "psk" }
remote = { id = "branch1", auth = "psk" }
[connections.branch.children.lan]
local_ts  = ["10.10.0.0/24"]
remote_ts = ["10.20.0.0/16"]
[secrets.branch1]
ids = ["branch1"]
psk = { file = "b.psk" }
"#;

fn source(toml: &str, psk: &str) -> super::wire::WireSource {
    let files = [("b.psk".to_owned(), Secret::from_slice(psk.as_bytes()))].into();
    GatewaySource { toml: toml.to_owned(), files }.into()
}

#[tokio::test]
async fn read_calls_round_trip() {
    let daemon = Daemon::start().await;
    assert_eq!(daemon.call(call::Status).await.unwrap(), status());
    assert_eq!(daemon.call(call::Members).await.unwrap(), members());
    assert_eq!(daemon.call(call::Segments).await.unwrap(), segments());
}

#[tokio::test]
async fn arguments_reach_the_backend() {
    let daemon = Daemon::start().await;
    let drain = daemon.call(call::Drain { node: None, deadline_ms: u64::MAX }).await;
    assert_eq!(drain.unwrap_err().what, format!("Drain {{ node: None, deadline_ms: {} }}", u64::MAX));
    assert_eq!(daemon.call(call::Upgrade).await.unwrap_err().what, "Upgrade");
    let nested = daemon.call(call::ShowUser { name: "anna".into() }).await;
    assert_eq!(nested.unwrap_err().what, r#"User(ShowUser { name: "anna" })"#);
}

#[tokio::test]
async fn daemon_error_reaches_client_unchanged() {
    let daemon = Daemon::start().await;
    let error = daemon.call(call::Terminate { sa: "0011223344556677".parse().unwrap() }).await.unwrap_err();
    assert_eq!(error, UserError::not_found("there is no SA 0011223344556677").hint("pontoon sas"));
    let acted = daemon.call(call::Rekey { sa: "1f8801d3".parse().unwrap() }).await.unwrap();
    assert_eq!(acted.index, 918_240);
}

#[tokio::test]
async fn config_is_applied_shown_diffed_and_rolled_back() {
    let daemon = Daemon::start().await;
    let show = |revision| call::ConfigShow { revision };
    let apply = |source, if_revision| call::ConfigApply {
        source,
        comment: Some("first".into()),
        if_revision,
        exact: false,
        is_file: false,
    };

    let empty = daemon.call(show(None)).await.unwrap();
    assert_eq!((empty.current, empty.timing.heartbeat_ms), (None, 25));

    let broken = daemon.call(apply(source("version = 2", ""), None)).await.unwrap_err();
    assert_eq!(broken.exit, Exit::Usage);

    let first = daemon.call(apply(source(CONFIG, "a secret of decent length"), None)).await.unwrap();
    assert_eq!((first.revision.revision, first.previous), (1, 0));
    assert!(
        first.changes.iter().any(|change| change.key == "secrets.branch1.psk.file" && change.old.is_none())
    );

    let stale = daemon.call(apply(source(CONFIG, "x"), Some(9))).await.unwrap_err();
    assert_eq!(stale.what, "the current revision is 1, not 9; nothing was changed");

    let newer = CONFIG.replace("10.20.0.0/16", "10.21.0.0/16");
    let diff = daemon
        .call(call::ConfigDiff { source: source(&newer, "a secret of decent length"), exact: false })
        .await
        .unwrap();
    assert_eq!(diff.revision, 1);
    let keys: Vec<_> = diff.changes.iter().map(|change| change.key.as_str()).collect();
    assert_eq!(keys, ["connections.branch.children.lan.remote_ts"]);

    let _ = daemon.call(apply(source(&newer, "another secret of decent length"), Some(1))).await.unwrap();
    let back = daemon.call(call::ConfigRollback { revision: 1, exact: false }).await.unwrap();
    assert_eq!(
        (back.revision.revision, back.previous, back.revision.rollback_of, back.changes.len()),
        (3, 2, Some(1), 2)
    );

    let shown = daemon.call(show(None)).await.unwrap();
    assert_eq!(shown.toml, CONFIG);
    assert_eq!((shown.files[0].name.as_str(), shown.files[0].octets), ("b.psk", 25));
    let all = serde_json::to_string(&shown).unwrap();
    assert!(!all.contains("decent"), "{all}");
    assert_eq!(daemon.call(show(Some(9))).await.unwrap_err().exit, Exit::NotFound);
    let history = daemon.call(call::ConfigHistory).await.unwrap();
    assert_eq!(history.revisions.iter().map(|known| known.revision).collect::<Vec<_>>(), [3, 2, 1]);
}

#[tokio::test]
async fn revision_that_a_node_does_not_enforce_still_names_its_changes() {
    let daemon = Daemon::start().await;
    let (source, comment) = (source(CONFIG, "a secret of decent length"), Some("unenforced".into()));
    let error = daemon
        .call(call::ConfigApply { source, comment, if_revision: None, exact: false, is_file: false })
        .await
        .unwrap_err();
    let why = error.why.unwrap();
    assert!(error.exit == Exit::TimedOut && why.starts_with("edge-2\nchanged: connections.branch"), "{why}");
}

#[tokio::test]
async fn same_text_makes_a_revision_only_in_another_dialect() {
    use ipsec::policy::Dialect::{V2, V3};
    let daemon = Daemon::start().await;
    for (dialect, expected) in [(V2, (1, true)), (V2, (1, false)), (V3, (2, true)), (V3, (2, false))] {
        let source: GatewaySource = source(CONFIG, "a secret of decent length").into();
        let source = source.with_dialect(dialect).into();
        let applied = daemon
            .call(call::ConfigApply {
                source,
                comment: None,
                if_revision: None,
                exact: false,
                is_file: false,
            })
            .await
            .unwrap();
        assert_eq!((applied.revision.revision, applied.changed), expected);
    }
}

#[tokio::test]
async fn wait_returns_on_condition_or_timeout() {
    let daemon = Daemon::start().await;
    let wait = |condition, timeout_ms| call::Wait { condition, timeout_ms };
    assert!(daemon.call(wait(api::Condition::Quorum, 5_000)).await.is_ok());
    daemon.backend.set_ready(Ready::No("no leader".into()));
    let error = daemon.call(wait(api::Condition::Ready, 50)).await.unwrap_err();
    assert_eq!((error.exit, error.why.as_deref()), (Exit::TimedOut, Some("no leader")));
    // The daemon does not reply at all.
    let slow = daemon.with_client(|mut client| {
        let call = call::Wait { condition: api::Condition::Drained, timeout_ms: u64::MAX };
        client.call(call, Duration::from_millis(50))
    });
    assert_eq!(slow.await.unwrap_err().exit, Exit::TimedOut);
}

#[tokio::test]
async fn events_are_replayed_and_followed() {
    let daemon = Daemon::start().await;
    let observe = daemon.backend.observe.clone();
    observe.emit(Event::Leader { leader: Some("edge-1".into()), term: 1 });
    let past = daemon.with_client(|mut client| {
        let mut kinds = Vec::new();
        let each = |event: serde_json::Map<String, serde_json::Value>| {
            kinds.push(event["kind"].as_str().unwrap().to_owned());
            Ok(ControlFlow::Continue(()))
        };
        client.events(false, Duration::from_secs(5), each).map(|()| kinds)
    });
    assert_eq!(past.await.unwrap(), ["raft"]);
    let followed = daemon.with_client(move |mut client| {
        let mut terms = Vec::new();
        let each = |event: serde_json::Map<String, serde_json::Value>| {
            let term = event["term"].as_u64().unwrap();
            terms.push(term);
            if term == 3 {
                return Ok(ControlFlow::Break(()));
            }
            observe.emit(Event::Leader { leader: None, term: term + 1 });
            Ok(ControlFlow::Continue(()))
        };
        client.events(true, Duration::from_secs(5), each).map(|()| terms)
    });
    assert_eq!(followed.await.unwrap(), [1, 2, 3]);
}
