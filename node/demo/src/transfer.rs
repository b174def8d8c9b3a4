//! The demo's file transfer: deterministic content, and a minimal HTTP server and client (as much of RFC 9112 as one
//! GET needs). Both ends hash the content.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crypto::rng::{Rng, SeededRng};
use parking_lot::{Condvar, Mutex};
use sha2::{Digest, Sha256};

/// Bytes generated, sent or read at a time.
const CHUNK: usize = 64 * 1024;
/// Maximum length of a request or response header section.
const HEAD_LEN_MAX: usize = 8 * 1024;
/// Longest tolerated stall of a connection: far longer than any failure in the demo.
pub const STALL_MAX: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const PATH: &str = "/file";

/// The served file: the start of the random stream for `seed`.
#[derive(Clone, Copy, Debug)]
pub struct Content {
    pub bytes: u64,
    pub seed: u64,
    /// Offset at which sending pauses until the gate opens.
    pub hold: u64,
}

/// Holds back the end of the file until the failure has been injected.
#[derive(Debug, Default)]
pub struct Gate {
    open: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    pub fn open(&self) {
        *self.open.lock() = true;
        self.opened.notify_all();
    }

    fn wait(&self) -> io::Result<()> {
        let mut open = self.open.lock();
        self.opened.wait_while_for(&mut open, |open| !*open, STALL_MAX);
        if *open { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
    }
}

/// Serves one request on the next connection. Returns the file's hash, or `None` for any other request.
pub fn serve(listener: &TcpListener, content: Content, gate: &Gate) -> io::Result<Option<String>> {
    let (mut stream, _) = listener.accept()?;
    stream.set_read_timeout(Some(STALL_MAX))?;
    stream.set_write_timeout(Some(STALL_MAX))?;
    let (head, _) = read_head(&mut stream)?;
    if !head.starts_with(&format!("GET {PATH} HTTP/1.1\r\n")) {
        stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")?;
        return Ok(None);
    }
    let bytes = content.bytes;
    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {bytes}\r\nConnection: close\r\n\r\n")?;
    let (mut rng, mut hash, mut sent) = (SeededRng::new(content.seed), Sha256::new(), 0u64);
    let mut chunk = vec![0; CHUNK];
    while sent < bytes {
        if sent >= content.hold {
            gate.wait()?;
        }
        let until = if sent < content.hold { content.hold.min(bytes) } else { bytes };
        let len = chunk.len().min(usize::try_from(until - sent).unwrap_or(CHUNK));
        rng.fill(&mut chunk[..len]);
        hash.update(&chunk[..len]);
        stream.write_all(&chunk[..len])?;
        sent += len as u64;
    }
    stream.shutdown(std::net::Shutdown::Write)?;
    Ok(Some(hex::encode(hash.finalize())))
}

/// The result of a download.
#[derive(Clone, Debug, PartialEq)]
pub struct Fetched {
    pub bytes: u64,
    pub sha256: String,
    pub took: Duration,
    /// The longest time without data.
    pub longest_stall: Duration,
}

/// Downloads the file, publishing the byte count in `arrived`.
pub fn fetch(server: SocketAddr, arrived: &AtomicU64) -> io::Result<Fetched> {
    let started = Instant::now();
    let mut stream = TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(STALL_MAX))?;
    write!(stream, "GET {PATH} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", server.ip())?;
    let (head, mut rest) = read_head(&mut stream)?;
    let announced = content_length(&head)?;
    let (mut hash, mut bytes) = (Sha256::new(), 0u64);
    let (mut last, mut longest_stall) = (Instant::now(), Duration::ZERO);
    let mut chunk = vec![0; CHUNK];
    loop {
        hash.update(&rest);
        bytes += rest.len() as u64;
        arrived.store(bytes, Ordering::Relaxed);
        if bytes >= announced {
            break;
        }
        let len = stream.read(&mut chunk)?;
        if len == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("received {bytes} of {announced} bytes"),
            ));
        }
        let now = Instant::now();
        longest_stall = longest_stall.max(now - last);
        last = now;
        rest.clear();
        rest.extend_from_slice(&chunk[..len]);
    }
    Ok(Fetched { bytes, sha256: hex::encode(hash.finalize()), took: started.elapsed(), longest_stall })
}

/// Returns the header section, including its empty line, and any bytes read beyond it.
fn read_head(stream: &mut TcpStream) -> io::Result<(String, Vec<u8>)> {
    let mut bytes = Vec::new();
    let mut chunk = [0; 1024];
    loop {
        let len = stream.read(&mut chunk)?;
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.extend_from_slice(&chunk[..len]);
        if let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            let rest = bytes.split_off(end + 4);
            let head = String::from_utf8(bytes).map_err(|_| invalid_data("the HTTP header is not UTF-8"))?;
            return Ok((head, rest));
        }
        if bytes.len() > HEAD_LEN_MAX {
            return Err(invalid_data("the HTTP header is too long"));
        }
    }
}

fn content_length(head: &str) -> io::Result<u64> {
    let status = head.lines().next().unwrap_or_default();
    if !status.starts_with("HTTP/1.1 200 ") {
        return Err(invalid_data(format!("the server answered: {status}")));
    }
    let field = head.lines().skip(1).filter_map(|line| line.split_once(':'));
    let mut lengths = field.filter(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let length = lengths.next().and_then(|(_, value)| value.trim().parse().ok());
    length.ok_or_else(|| invalid_data("no Content-Length"))
}

fn invalid_data(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn start(
        content: Content,
    ) -> (SocketAddr, Arc<Gate>, std::thread::JoinHandle<io::Result<Option<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let gate = Arc::new(Gate::default());
        let ours = gate.clone();
        (address, gate, std::thread::spawn(move || serve(&listener, content, &ours)))
    }

    #[test]
    fn download_matches_served_content() {
        for bytes in [1, CHUNK as u64, 300_001] {
            let (address, gate, server) = start(Content { bytes, seed: 7, hold: bytes / 2 });
            gate.open();
            let fetched = fetch(address, &AtomicU64::new(0)).unwrap();
            assert_eq!(fetched.bytes, bytes);
            assert_eq!(Some(fetched.sha256.clone()), server.join().unwrap().unwrap());
            let mut whole = vec![0; bytes as usize];
            SeededRng::new(7).fill(&mut whole);
            assert_eq!(fetched.sha256, hex::encode(Sha256::digest(&whole)), "the hash is known in advance");
        }
    }

    #[test]
    fn server_withholds_tail_until_gate_opens() {
        let hold = 100_000;
        let (address, gate, server) = start(Content { bytes: 200_000, seed: 1, hold });
        let arrived = Arc::new(AtomicU64::new(0));
        let seen = arrived.clone();
        let client = std::thread::spawn(move || fetch(address, &seen).unwrap());
        let deadline = Instant::now() + Duration::from_secs(10);
        while arrived.load(Ordering::Relaxed) < hold {
            assert!(Instant::now() < deadline, "data before the hold offset did not arrive");
            std::thread::yield_now();
        }
        assert!(!client.is_finished());
        assert_eq!(arrived.load(Ordering::Relaxed), hold);
        gate.open();
        assert_eq!(client.join().unwrap().bytes, 200_000);
        server.join().unwrap().unwrap();
    }

    #[test]
    fn invalid_response_header_is_rejected() {
        for head in [
            "HTTP/1.1 404 Not Found\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: x\r\n",
        ] {
            assert!(content_length(head).is_err(), "{head}");
        }
        assert_eq!(content_length("HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n").unwrap(), 12);
    }
}
