//! A minimal HTTP server and client that transfer generated content and hash it on both ends.
//!
//! ```text
//!   GET /bytes/LENGTH/SEED   that many bytes of that seed (content.rs)
//!   GET /anything            the file published at that path
//!   PUT /anything            consumes the body, responds with "LENGTH SHA256"
//! ```
//!
//! The client records the longest stall in a transfer, which is the outage that a user would notice.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use testbed_support::ensure;
use testbed_support::netns::{Netns, Repeater};
use testbed_support::outcome::{Context, Result};

use super::content::{self, Content, Hasher};

pub const PORT: u16 = 80;

/// Timeout for a single read or write. A tunnel that is down for longer has failed.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// An HTTP server that runs until dropped.
#[derive(Debug)]
pub struct Server {
    files: Files,
    _acceptor: Repeater,
}

/// Published files by path: the contents, and the addresses that have fetched them.
type Files = Arc<Mutex<BTreeMap<String, (Vec<u8>, BTreeSet<IpAddr>)>>>;

/// The result of a transfer.
#[derive(Clone, Debug)]
pub struct Transfer {
    pub bytes: u64,
    pub sha256: String,
    pub elapsed: Duration,
    /// The longest time without progress.
    pub longest_silence: Duration,
}

impl Transfer {
    pub fn megabits_per_second(&self) -> f64 {
        self.bytes as f64 * 8.0 / 1e6 / self.elapsed.as_secs_f64().max(1e-6)
    }
}

/// A transfer of `bytes` bytes of `seed`, from or to `server`. `from` selects one of several inner addresses.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    pub server: IpAddr,
    pub from: Option<IpAddr>,
    pub bytes: u64,
    pub seed: u64,
    /// Maximum bytes in flight, set through a download's receive window. `None` uses the kernel's default.
    pub in_flight: Option<usize>,
}

impl Job {
    pub fn new(server: IpAddr, bytes: u64, seed: u64) -> Job {
        Job { server, from: None, bytes, seed, in_flight: None }
    }
}

impl Server {
    pub fn start(namespace: &Netns, port: u16) -> Result<Server> {
        let socket = namespace.within(|| Socket::new(Domain::IPV6, Type::STREAM, None))??;
        socket.set_only_v6(false)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
        socket.listen(512)?;
        // Also limits `accept`.
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        let (listener, files) = (TcpListener::from(socket), Files::default());
        let published = files.clone();
        let _acceptor = Repeater::start(namespace, move || {
            // The client detects a failed connection.
            if let Ok((stream, peer)) = listener.accept() {
                let files = published.clone();
                std::thread::spawn(move || serve(stream, peer.ip().to_canonical(), &files));
            }
        })?;
        Ok(Server { files, _acceptor })
    }

    /// Publishes a file at `path`.
    pub fn publish(&self, path: &str, octets: Vec<u8>) {
        self.files.lock().entry(path.to_owned()).or_default().0 = octets;
    }

    /// Returns the addresses that have fetched `path`.
    pub fn readers(&self, path: &str) -> BTreeSet<IpAddr> {
        self.files.lock().get(path).map(|(_, readers)| readers.clone()).unwrap_or_default()
    }
}

fn serve(stream: TcpStream, peer: IpAddr, files: &Files) -> Result {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let mut reader = BufReader::with_capacity(256 * 1024, stream.try_clone()?);
    let (request, length) = read_head(&mut reader)?;
    let mut words = request.split_whitespace();
    let (method, path) = words.next().zip(words.next()).context(format!("not a request: {request}"))?;
    let published = files.lock().get_mut(path).filter(|_| method == "GET").map(|(octets, readers)| {
        readers.insert(peer);
        octets.clone()
    });
    let respond = |len: u64, body: &[u8]| {
        write!(&stream, "HTTP/1.1 200 OK\r\nContent-Length: {len}\r\nConnection: close\r\n\r\n")?;
        (&stream).write_all(body).context("answer")
    };
    match (method, published) {
        (_, Some(octets)) => respond(octets.len() as u64, &octets),
        ("GET", None) => {
            let mut parts = path.trim_start_matches("/bytes/").split('/');
            let bytes: u64 = parts.next().and_then(|n| n.parse().ok()).context("no length")?;
            let seed: u64 = parts.next().and_then(|n| n.parse().ok()).unwrap_or(0);
            respond(bytes, &[])?;
            send_content(&stream, bytes, seed)
        }
        ("PUT", None) => {
            let got = receive(&mut reader, length)?;
            let body = format!("{} {}", got.bytes, got.sha256);
            respond(body.len() as u64, body.as_bytes())
        }
        _ => Err(format!("not a request: {request}").into()),
    }
}

/// Downloads the content from inside `namespace` and verifies its hash.
pub fn download(namespace: &Netns, job: Job) -> Result<Transfer> {
    namespace.within(move || fetch(job))?
}

/// As `download`, in the background.
pub fn download_in_background(namespace: &Netns, job: Job) -> Result<JoinHandle<Result<Result<Transfer>>>> {
    namespace.spawn(move || fetch(job))
}

/// Uploads the content from inside `namespace` and verifies the server's hash.
pub fn upload(namespace: &Netns, job: Job) -> Result<Transfer> {
    namespace.within(move || put(job))?
}

/// Waits for a background transfer.
pub fn finish(transfer: JoinHandle<Result<Result<Transfer>>>) -> Result<Transfer> {
    transfer.join().map_err(|_| "the transfer panicked")??
}

/// Fetches a small page from `server`, an address with a port. Returns the status code and the body.
pub fn get(namespace: &Netns, server: &str, path: &str) -> Result<(u16, String)> {
    let address = server.parse().context(server)?;
    let mut stream =
        namespace.within(move || TcpStream::connect_timeout(&address, PAGE_TIMEOUT))?.context(server)?;
    stream.set_read_timeout(Some(PAGE_TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")?;
    let text = std::io::read_to_string(stream).context(path)?;
    let (head, body) = text.split_once("\r\n\r\n").context("no response")?;
    Ok((head.split(' ').nth(1).context(head)?.parse().context(head)?, body.to_owned()))
}

fn fetch(job: Job) -> Result<Transfer> {
    let stream = connect(job)?;
    let start = Instant::now();
    write!(&stream, "GET /bytes/{}/{} HTTP/1.1\r\nHost: test\r\n\r\n", job.bytes, job.seed)?;
    let mut reader = BufReader::with_capacity(256 * 1024, &stream);
    let (_, length) = read_head(&mut reader)?;
    let mut transfer = receive(&mut reader, length)?;
    transfer.elapsed = start.elapsed();
    check(&transfer, job)?;
    Ok(transfer)
}

fn put(job: Job) -> Result<Transfer> {
    let stream = connect(job)?;
    let start = Instant::now();
    write!(&stream, "PUT /upload HTTP/1.1\r\nHost: test\r\nContent-Length: {}\r\n\r\n", job.bytes)?;
    send_content(&stream, job.bytes, job.seed)?;
    let mut reader = BufReader::new(&stream);
    let (_, length) = read_head(&mut reader)?;
    let mut body = String::new();
    reader.take(length).read_to_string(&mut body).context("answer")?;
    let (bytes, sha256) = body.split_once(' ').context("malformed response")?;
    let (bytes, sha256) = (bytes.parse().context("length")?, sha256.to_owned());
    let transfer = Transfer { bytes, sha256, elapsed: start.elapsed(), longest_silence: Duration::ZERO };
    check(&transfer, job)?;
    Ok(transfer)
}

fn check(transfer: &Transfer, job: Job) -> Result {
    ensure!(transfer.bytes == job.bytes, "{} of {} bytes arrived", transfer.bytes, job.bytes);
    let wanted = content::hash(job.seed, job.bytes);
    ensure!(
        transfer.sha256 == wanted,
        "the content was corrupted in transit: hash {}, expected {wanted}",
        transfer.sha256
    );
    Ok(())
}

fn connect(job: Job) -> Result<TcpStream> {
    let server = SocketAddr::new(job.server, PORT);
    let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
    if let Some(octets) = job.in_flight {
        // Linux doubles this value for its own overhead.
        socket.set_recv_buffer_size(octets)?;
    }
    if let Some(from) = job.from {
        socket.bind(&SocketAddr::new(from, 0).into()).context(format!("bind to {from}"))?;
    }
    socket
        .connect_timeout(&server.into(), Duration::from_secs(10))
        .context(format!("connect to {server}"))?;
    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

fn send_content(mut stream: &TcpStream, bytes: u64, seed: u64) -> Result {
    let mut content = Content::new(seed);
    let mut buffer = vec![0; 128 * 1024];
    let mut left = bytes;
    while left > 0 {
        let size = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        content.fill(&mut buffer[..size]);
        stream.write_all(&buffer[..size]).context(format!("send, {left} bytes left"))?;
        left -= size as u64;
    }
    Ok(())
}

fn receive(reader: &mut impl Read, length: u64) -> Result<Transfer> {
    let (mut hasher, mut bytes) = (Hasher::default(), 0);
    let (start, mut progress) = (Instant::now(), Instant::now());
    let mut longest_silence = Duration::ZERO;
    let mut buffer = vec![0; 128 * 1024];
    while bytes < length {
        let count = reader.read(&mut buffer).context(format!("after {bytes} of {length} bytes"))?;
        if count == 0 {
            break;
        }
        longest_silence = longest_silence.max(progress.elapsed());
        progress = Instant::now();
        hasher.update(&buffer[..count]);
        bytes += count as u64;
    }
    Ok(Transfer { bytes, sha256: hasher.hex(), elapsed: start.elapsed(), longest_silence })
}

/// Reads an HTTP header. Returns its first line and the body length.
fn read_head(reader: &mut impl BufRead) -> Result<(String, u64)> {
    let (mut first, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        ensure!(
            reader.read_line(&mut line).context("head")? > 0,
            "the connection closed before the header ended"
        );
        let line = line.trim_end();
        if line.is_empty() {
            return Ok((first, length));
        }
        if first.is_empty() {
            first = line.to_owned();
        }
        if let Some((name, value)) = line.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse().context("content length")?;
        }
    }
}
