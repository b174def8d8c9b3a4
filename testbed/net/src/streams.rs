//! Unthrottled TCP streams to the server, each from its own source address, which iperf3 cannot do.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::fixtures::peered::Peered;

const CHUNK_LEN: usize = 128 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Streams that run until dropped.
#[derive(Debug, Default)]
pub struct Streams {
    received: Arc<AtomicU64>,
    sockets: Vec<Arc<Socket>>,
    threads: Vec<JoinHandle<()>>,
}

impl Streams {
    /// Starts one stream for each of `sources`, which are addresses of `client`. With `download`, the server sends.
    pub fn start(client: &Netns, server: &Netns, sources: &[Ipv4Addr], download: bool) -> Result<Streams> {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
            .context("limit of open files")?;
        let listener = server.within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)))?.context("listen")?;
        let port = listener.local_addr()?.port();
        let mut pairs = Vec::new();
        for &source in sources {
            let near = client.within(|| Socket::new(Domain::IPV4, Type::STREAM, None))??;
            near.bind(&SocketAddr::from((source, 0)).into()).context(source)?;
            near.connect_timeout(
                &SocketAddr::from((Peered::destination(source), port)).into(),
                CONNECT_TIMEOUT,
            )
            .context(format!("connect from {source}"))?;
            let far = Socket::from(listener.accept()?.0);
            pairs.push(if download { (far, near) } else { (near, far) });
        }
        let mut streams = Streams::default();
        for (sender, receiver) in pairs {
            streams.spawn(sender, |mut socket, chunk| socket.write_all(chunk).is_ok())?;
            let received = streams.received.clone();
            streams.spawn(receiver, move |mut socket, chunk| {
                let len = socket.read(chunk).unwrap_or(0);
                received.fetch_add(len as u64, Ordering::Relaxed);
                len > 0
            })?;
        }
        Ok(streams)
    }

    /// Waits for `time`, and returns the bytes that all streams delivered meanwhile.
    pub fn bytes_during(&self, time: Duration) -> u64 {
        let before = self.received.load(Ordering::Relaxed);
        std::thread::sleep(time);
        self.received.load(Ordering::Relaxed) - before
    }

    /// Repeats `step` on a new thread until it returns false.
    fn spawn(
        &mut self,
        socket: Socket,
        step: impl Fn(&Socket, &mut [u8]) -> bool + Send + 'static,
    ) -> Result {
        // Closing then discards unsent data, which would otherwise flow into the next measurement.
        socket.set_linger(Some(Duration::ZERO))?;
        let socket = Arc::new(socket);
        self.sockets.push(socket.clone());
        self.threads.push(std::thread::spawn(move || {
            let mut chunk = vec![0; CHUNK_LEN];
            while step(&socket, &mut chunk) {}
        }));
        Ok(())
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        for socket in &self.sockets {
            // Fails only if the other end has already reset the connection.
            let _ = socket.shutdown(Shutdown::Both);
        }
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
