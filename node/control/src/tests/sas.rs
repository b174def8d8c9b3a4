//! Tests the listing of SAs between clients and daemons with and without pages.

use std::io::{BufRead as _, Write as _};

use super::*;

/// Returns the number of SAs on each page.
fn list(path: &std::path::Path) -> Vec<usize> {
    let mut pages = Vec::new();
    let each = |page: api::Sas| {
        pages.push(page.sas.len());
        Ok(())
    };
    Client::sas(|| Client::connect(path), None, Duration::from_secs(5), each).unwrap();
    pages
}

#[tokio::test]
async fn client_reads_all_pages() {
    let daemon = Daemon::start().await;
    let path = daemon.path.clone();
    assert_eq!(tokio::task::spawn_blocking(move || list(&path)).await.unwrap(), [1, 0, 1]);
}

#[tokio::test]
async fn call_without_pages_gets_one_reply() {
    let daemon = Daemon::start().await;
    let sas = |peer: Option<&str>| call::Sas { peer: peer.map(str::to_owned) };
    assert_eq!(daemon.call(sas(None)).await.unwrap().sas, [sa(), sa()]);
    assert_eq!(daemon.call(sas(Some("bob"))).await.unwrap().sas, []);
}

#[test]
fn client_falls_back_for_daemon_without_pages() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let daemon = std::thread::spawn(move || {
        use crate::wire::ReplyBody;
        let (stream, _) = listener.accept().unwrap();
        let mut requests = std::io::BufReader::new(&stream).lines();
        let all = serde_json::to_value(api::Sas { sas: vec![sa(), sa()] }).unwrap();
        [ReplyBody::Fault(UserError::usage("invalid request")), ReplyBody::Ok(all)].map(|reply| {
            let request = requests.next().unwrap().unwrap();
            (&stream).write_all(&reply.to_line()).unwrap();
            request
        })
    });
    assert_eq!(list(&path), [2]);
    assert_eq!(daemon.join().unwrap()[1], r#"{"v":1,"call":{"sas":{"peer":null}}}"#);
}
