//! Idle HTTP connections, and a node that has run out of file descriptors.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::prelude::*;

scenarios! {
    /// idle HTTP connections are bounded and closed; the listeners recover from EMFILE
    "monitoring::idle_http_clients" => idle_connections,
}

const DESCRIPTORS: usize = 256;
const CONNECTIONS: usize = 300;
const TIMEOUT: Duration = Duration::from_secs(30);

fn idle_connections(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    let Connected { node, world, .. } = &connected;
    let address: SocketAddr = METRICS.parse().context(METRICS)?;
    let connect = |count: usize| -> Result<Vec<TcpStream>> {
        let one = move |_| TcpStream::connect_timeout(&address, TIMEOUT).context("connect");
        world.gateway.within(move || (0..count).map(one).collect())?
    };

    limit_descriptors(node, DESCRIPTORS)?;
    let mut idle = connect(CONNECTIONS)?;
    // The newest connection starts a request and never finishes it.
    idle[CONNECTIONS - 1].write_all(b"GET /metrics HTTP/1.1\r\nHost:")?;
    node.cli_ok(&["status"]).context("the control socket beside idle HTTP connections")?;
    let (http, body) = node.get("/healthz")?;
    ensure!(http == 200, "/healthz answers {http}: {body}");
    ensure!(!node.log().contains("cannot accept"), "the node ran out of descriptors");
    connected.ping()?;
    for stream in &mut idle {
        stream.set_read_timeout(Some(TIMEOUT))?;
        let end = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        ensure!(
            matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)),
            "an idle connection stays open: {end:?}"
        );
    }
    for reason in ["limit", "timeout"] {
        let dropped = node.metric("pontoon_http_dropped_connections_total", reason)?;
        ensure!(dropped > 0.0, "no connection is counted under {reason}");
    }

    // Below the descriptors that the node has open, so every accept fails.
    limit_descriptors(node, 8)?;
    let _waiting = (connect(1)?, node.spawn_cli(&["status"])?);
    let failures = || node.log().matches("cannot accept connections").count();
    wait_until!(TIMEOUT, failures() >= 2, "the two listeners have not reported EMFILE")?;
    limit_descriptors(node, DESCRIPTORS)?;
    node.cli_ok(&["status"])?;
    node.get("/healthz")?;
    ensure!(failures() == 2, "two listeners logged {} accept failures", failures());
    connected.ping()
}

fn limit_descriptors(node: &Pontoon, soft_limit: usize) -> Result {
    let pid = node.pid().context("the node is not running")?;
    exec::run(Command::new("prlimit").args([format!("--pid={pid}"), format!("--nofile={soft_limit}:")]))
        .map(drop)
}
