//! Tests of the console's access rule, files, cache and history, against the fake daemon.

use std::path::Path;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::http_connections;
use crate::tests::{Fake, members, sa, segments, status};

const DOCUMENTS: [&str; 10] = [
    "connections",
    "users",
    "sessions",
    "revisions",
    "snapshot",
    "history",
    "usage",
    "attempts",
    "events",
    "tunnels",
];

impl ConsoleBackend for Fake {
    fn console_settings(&self) -> Settings {
        let (listen, advertise) = ("0.0.0.0:9477".parse().ok(), [198, 18, 0, 11].into());
        Settings { node: "edge-1".into(), listen, advertise, token_file: None }
    }

    fn console_snapshot(&self) -> BoxFuture<'_, ControlResult<api::Snapshot>> {
        Box::pin(async move {
            Ok(api::Snapshot {
                headline: api::headline(&status()),
                status: status(),
                members: members().members,
                segments: segments().segments,
                health: Vec::new(),
                sample: sample(0),
            })
        })
    }

    fn usage(&self) -> BoxFuture<'_, ControlResult<api::usage::Usage>> {
        Box::pin(async { Ok(Default::default()) })
    }

    fn tunnels(&self, _: TunnelQuery) -> BoxFuture<'_, ControlResult<api::Tunnels>> {
        Box::pin(async move { Ok(api::Tunnels { matching: 1, sas: vec![sa()], uncounted: Vec::new() }) })
    }
}

fn sample(at_ms: u64) -> api::Sample {
    api::Sample { at_ms, nodes: Vec::new() }
}

/// A console with any access rule, on a loopback port. It ends with the test's runtime.
struct Site {
    address: SocketAddr,
    token: String,
}

impl Site {
    async fn start(access: Access) -> Site {
        let (fake, listener) = (Arc::new(Fake::default()), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let site = Site { address: listener.local_addr().unwrap(), token: link(&*fake).await.unwrap().token };
        let router = Console::new(fake.clone(), access).router();
        let (observe, exchange) =
            (fake.observe.clone(), move |stream| http_connections::plain(stream, router.clone()));
        tokio::spawn(async move { http_connections::serve(listener, &observe, &exchange).await });
        site
    }

    async fn get(&self, path: &str, host: &str, token: Option<&str>) -> (u16, String) {
        let token = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let request = format!("GET /console/{path} HTTP/1.1\r\nHost: {host}\r\n{token}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        (text.split(' ').nth(1).unwrap().parse().unwrap(), text)
    }

    /// Asserts the status code of every document.
    async fn expect(&self, host: &str, token: Option<&str>, expected: u16) {
        for name in DOCUMENTS {
            let (code, text) = self.get(&format!("api/{name}"), host, token).await;
            assert_eq!(code, expected, "{name} for {host} with {token:?}: {text}");
            assert_eq!(text.contains(r#"{"schema":1,"#), code == 200, "{text}");
        }
    }
}

#[tokio::test]
async fn loopback_is_open_only_under_a_loopback_name() {
    let site = Site::start(Access { on_loopback: true, token_file: None }).await;
    for host in ["127.0.0.1:9477", "localhost", "LocalHost:1", "[::1]:9477"] {
        site.expect(host, None, 200).await;
    }
    for host in ["rebound.example:9477", "localhost.example", "127.0.0.1.example", "192.0.2.1", ""] {
        site.expect(host, None, 401).await;
        site.expect(host, Some(&site.token), 200).await;
    }
    for invalid in ["api/tunnels?order=x", "api/events?cursor=x", "api/events?other"] {
        assert_eq!(site.get(invalid, "localhost", None).await.0, 400, "{invalid}");
    }
}

#[tokio::test]
async fn other_addresses_require_the_token_in_a_header() {
    let site = Site::start(Access::new("0.0.0.0:9477".parse().unwrap(), None)).await;
    let (short, long) = (&site.token[1..], format!("{}0", site.token));
    for token in [None, Some(""), Some(short), Some(&long), Some(&"0".repeat(32))] {
        site.expect("localhost", token, 401).await;
    }
    site.expect("edge-1.example", Some(&site.token), 200).await;
    assert_eq!(site.get(&format!("api/snapshot?token={}", site.token), "localhost", None).await.0, 401);
    let url = link(&Fake::default()).await.unwrap().url;
    assert_eq!(url, format!("http://198.18.0.11:9477/console/#token={}", site.token));
}

#[tokio::test]
async fn token_file_replaces_the_token_at_once_and_fails_closed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let site = Site::start(Access { on_loopback: true, token_file: Some(file.clone()) }).await;
    site.expect("localhost", Some(&site.token), 503).await;
    for unusable in [String::new(), "short".into(), "a".repeat(257), "two words ".repeat(3)] {
        std::fs::write(&file, &unusable).unwrap();
        site.expect("localhost", Some(&format!("{}a", unusable.trim())), 503).await;
    }
    let (first, second) = ("a".repeat(20), "b".repeat(256));
    std::fs::write(&file, format!("{first}\n")).unwrap();
    site.expect("localhost", None, 401).await;
    site.expect("localhost", Some(&site.token), 401).await;
    site.expect("localhost", Some(&first), 200).await;
    std::fs::write(&file, &second).unwrap();
    site.expect("localhost", Some(&first), 401).await;
    site.expect("localhost", Some(&second), 200).await;
}

#[tokio::test]
async fn every_file_is_served_with_the_policy() {
    let site = Site::start(Access { on_loopback: false, token_file: None }).await;
    let web = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/console/web");
    let names =
        std::fs::read_dir(web).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    for name in names.filter(|name| name != "types.js").chain([String::new()]) {
        let (code, text) = site.get(&name, "edge-1.example", None).await;
        assert_eq!(code, 200, "{name} is not embedded");
        assert!(text.contains("content-security-policy: default-src 'none'"), "{name}");
    }
    assert_eq!(site.get("other.js", "localhost", None).await.0, 404);
}

#[test]
fn scripts_never_parse_markup() {
    for (name, content) in assets::FILES {
        for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "DOMParser", "eval("] {
            assert!(!content.contains(sink), "{name} uses {sink}");
        }
    }
}

#[tokio::test]
async fn concurrent_pages_share_one_result_and_errors_are_not_kept() {
    let cached = Cached::default();
    assert!(cached.get(async { Err(UserError::failed("not yet")) }).await.is_err());
    let slow = async {
        tokio::task::yield_now().await;
        Ok(1)
    };
    let (first, second) = tokio::join!(biased; cached.get(slow), cached.get(async { Ok(2) }));
    assert_eq!((*first.unwrap(), *second.unwrap()), (1, 1));
}

#[test]
fn history_keeps_the_newest_samples() {
    let history = History::default();
    (0..1_000).for_each(|at_ms| history.push(sample(at_ms)));
    let samples = history.samples().samples;
    assert_eq!((samples.len(), samples.last()), (history::SAMPLES_KEPT, Some(&sample(999))));
}
