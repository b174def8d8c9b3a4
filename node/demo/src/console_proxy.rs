//! Makes the demo's web console reachable from the host, whose browser cannot enter the nodes' namespaces.
//!
//! ```text
//!   browser ──> listener on the host's loopback ──> the HTTP server on the loopback of a node's namespace
//! ```
//!
//! A socket stays in the network namespace in which it was created, so the listener is bound before the demo leaves the
//! host's. If a node refuses the connection, the next one serves the page.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use node_api::error::UserError;
use node_control::accept::accept;
use tokio::sync::{Semaphore, oneshot};

use super::gateway::HTTP;

const CONNECTIONS_MAX: usize = 32;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct ConsoleProxy(TcpListener);

impl ConsoleProxy {
    /// Binds a free port on loopback. Must be called in the host's network namespace.
    pub fn bind() -> Result<ConsoleProxy, UserError> {
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map(ConsoleProxy).map_err(failed)
    }

    /// Starts to forward connections to the first of `machines`, given by process ID, whose node accepts them. Returns
    /// the console's URL.
    pub fn start(self, machines: &[u32]) -> Result<String, UserError> {
        let address: SocketAddr = self.0.local_addr().map_err(failed)?;
        self.0.set_nonblocking(true).map_err(failed)?;
        let listener = tokio::net::TcpListener::from_std(self.0).map_err(failed)?;
        let namespaces: io::Result<Arc<[File]>> =
            machines.iter().map(|pid| File::open(format!("/proc/{pid}/ns/net"))).collect();
        tokio::spawn(serve(listener, namespaces.map_err(failed)?));
        Ok(format!("http://{address}/console/"))
    }
}

async fn serve(listener: tokio::net::TcpListener, namespaces: Arc<[File]>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let (browser, _) = accept("console", || listener.accept()).await;
        let forwarding = tokio::time::timeout(CONNECTION_TIMEOUT, forward(browser, namespaces.clone()));
        tokio::spawn(async move {
            // The page reports a failed request and repeats it.
            let _ = forwarding.await;
            drop(permit);
        });
    }
}

async fn forward(mut browser: tokio::net::TcpStream, namespaces: Arc<[File]>) -> io::Result<()> {
    let (sender, connected) = oneshot::channel();
    // On a thread of its own, because `setns` changes the namespace of the calling thread for good.
    std::thread::Builder::new().spawn(move || {
        let connect = |namespace: &File| {
            setns(namespace, CloneFlags::CLONE_NEWNET).ok()?;
            TcpStream::connect(HTTP).ok()
        };
        let _ = sender.send(namespaces.iter().find_map(connect));
    })?;
    let node = connected.await.ok().flatten().ok_or(io::ErrorKind::ConnectionRefused)?;
    node.set_nonblocking(true)?;
    let mut node = tokio::net::TcpStream::from_std(node)?;
    tokio::io::copy_bidirectional(&mut browser, &mut node).await.map(drop)
}

fn failed(error: io::Error) -> UserError {
    UserError::failed("cannot open the demo's console on 127.0.0.1").why(error)
}
