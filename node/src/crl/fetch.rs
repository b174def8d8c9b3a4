//! One file over HTTP/1.1: where an authority keeps its revocation list.
//!
//! In clear on purpose: a list is signed, and whoever had to check a certificate to get it would need another list
//! for that (RFC 5280, 8). So nothing that comes is believed here, and no server can make us wait, take more than
//! there is room for, or go somewhere else.

use crate::config::crl_cache::CRL_LEN_MAX;
use crate::config::url::{Address, TEXT_LEN_MAX};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, LengthLimitError, Limited};
use hyper::body::Body as _;
use hyper::client::conn::http1;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// What a server may take of us.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub octets: usize,
    /// For all of it.
    pub time: Duration,
}

/// Some 400,000 entries, at 270 KiB a second.
pub const LIMITS: Limits = Limits { octets: CRL_LEN_MAX, time: Duration::from_secs(60) };

/// How a server tells one version of a file from the next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version(Vec<(HeaderName, HeaderValue)>);

impl Version {
    /// What is to be said to get the file only if it is another one (RFC 9110, 13.1).
    fn of(answer: &HeaderMap) -> Version {
        let told =
            [(header::ETAG, header::IF_NONE_MATCH), (header::LAST_MODIFIED, header::IF_MODIFIED_SINCE)];
        let ask = told.into_iter().filter_map(|(told, ask)| Some((ask, answer.get(told)?.clone())));
        Version(ask.collect())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Fetched {
    /// It is the version that we know.
    Same,
    File {
        octets: Vec<u8>,
        version: Version,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no proper HTTP: {0}")]
    Http(#[from] hyper::Error),
    #[error("the server answers {0}")]
    Status(StatusCode),
    #[error("the server sends us to {0:?}: name that address, if it is right")]
    Elsewhere(String),
    #[error("the file has more than {0} octets")]
    TooLong(usize),
    #[error("it was not there after {0:?}")]
    TimedOut(Duration),
}

/// Gets the file, unless it is still the version that is known.
//= RV-7
pub async fn fetch(address: &Address, known: &Version, limits: Limits) -> Result<Fetched, FetchError> {
    let fetched = tokio::time::timeout(limits.time, ask(address, known, limits.octets)).await;
    fetched.unwrap_or(Err(FetchError::TimedOut(limits.time)))
}

async fn ask(address: &Address, known: &Version, octets_max: usize) -> Result<Fetched, FetchError> {
    let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Ends with this function.
    let mut background = JoinSet::new();
    background.spawn(connection);
    let mut request = Request::get(&address.path).header(header::HOST, &address.authority);
    for (name, value) in [(header::USER_AGENT, "pontoon"), (header::CONNECTION, "close")] {
        request = request.header(name, value);
    }
    for (name, value) in &known.0 {
        request = request.header(name, value);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    let answer = sender.send_request(request).await?;
    let status = answer.status();
    if status == StatusCode::NOT_MODIFIED && *known != Version::default() {
        return Ok(Fetched::Same);
    }
    if let Some(place) = answer.headers().get(header::LOCATION).filter(|_| status.is_redirection()) {
        let place = String::from_utf8_lossy(place.as_bytes());
        return Err(FetchError::Elsewhere(place.chars().take(TEXT_LEN_MAX).collect()));
    }
    if status != StatusCode::OK {
        return Err(FetchError::Status(status));
    }
    let version = Version::of(answer.headers());
    if answer.body().size_hint().lower() > octets_max as u64 {
        return Err(FetchError::TooLong(octets_max));
    }
    match Limited::new(answer.into_body(), octets_max).collect().await {
        Ok(body) => Ok(Fetched::File { octets: body.to_bytes().to_vec(), version }),
        Err(error) if error.is::<LengthLimitError>() => Err(FetchError::TooLong(octets_max)),
        Err(error) => Err(match error.downcast::<hyper::Error>() {
            Ok(error) => (*error).into(),
            Err(error) => io::Error::other(error).into(),
        }),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// A server that says the same to everybody, however wrong it is, and then goes on for `tail` with an octet a
    /// moment. What it was asked is kept.
    pub async fn server(answer: Vec<u8>, tail: bool) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}/corp.crl?x=1", listener.local_addr().unwrap());
        let asked = Arc::new(Mutex::new(Vec::new()));
        let kept = asked.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let (answer, kept) = (answer.clone(), kept.clone());
                tokio::spawn(async move {
                    let mut request = vec![0; 4_096];
                    let len = stream.read(&mut request).await.unwrap();
                    kept.lock().unwrap().push(String::from_utf8_lossy(&request[..len]).into_owned());
                    let mut sent = stream.write_all(&answer).await;
                    while tail && sent.is_ok() {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        sent = stream.write_all(b"x").await;
                    }
                });
            }
        });
        (address, asked)
    }

    pub fn found(body: &[u8]) -> Vec<u8> {
        [format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
    }

    async fn get(answer: &[u8], tail: bool, known: &Version) -> Result<Fetched, FetchError> {
        let (address, _) = server(answer.to_vec(), tail).await;
        let limits = Limits { octets: 100, time: Duration::from_millis(400) };
        fetch(&Address::parse(&address).unwrap(), known, limits).await
    }

    #[test]
    fn addresses_that_can_be_fetched() {
        let parse =
            |text: &str| Address::parse(text).map(|it| (it.host, it.port, it.path)).map_err(|(why, _)| why);
        let address = |host: &str, port: u16, path: &str| Ok((host.to_owned(), port, path.to_owned()));
        for (text, expected) in [
            ("http://pki.example.org/a%20b.crl?c=d", address("pki.example.org", 80, "/a%20b.crl?c=d")),
            ("http://192.0.2.7:8080", address("192.0.2.7", 8080, "/")),
            ("http://[2001:db8::7]/x", address("2001:db8::7", 80, "/x")),
        ] {
            assert_eq!(parse(text), expected);
        }
        for (text, why) in [
            ("https://pki.example.org/a.crl", "cannot be fetched"),
            ("ldap://pki.example.org/cn=x", "cannot be fetched"),
            ("http://me:secret@pki.example.org/", "names no server"),
            ("http://", "is no address"),
            ("http://a b/", "is no address"),
            (&format!("http://a/{}", "x".repeat(TEXT_LEN_MAX)), "is no address"),
        ] {
            assert!(parse(text).is_err_and(|told| told.ends_with(why)), "{text}: {:?}", parse(text));
        }
    }

    #[tokio::test]
    async fn a_file_comes_once_for_each_version() {
        let answer = b"HTTP/1.1 200 OK\r\nETag: \"7\"\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
        let Ok(Fetched::File { octets, version }) = get(answer, false, &Version::default()).await else {
            panic!("there is a file")
        };
        assert_eq!(octets, b"abcde");
        let (address, asked) = server(b"HTTP/1.1 304 Not Modified\r\n\r\n".to_vec(), false).await;
        let address = Address::parse(&address).unwrap();
        assert_eq!(fetch(&address, &version, LIMITS).await.unwrap(), Fetched::Same);
        let asked = asked.lock().unwrap()[0].to_lowercase();
        assert!(
            asked.starts_with("get /corp.crl?x=1 http/1.1\r\n") && asked.contains("if-none-match: \"7\"\r\n"),
            "{asked}"
        );
        assert!(asked.contains(&format!("host: {}\r\n", address.authority)), "{asked}");
    }

    //= test RV-7
    #[tokio::test]
    async fn no_server_has_its_way_with_us() {
        let none = Version::default();
        let long = found(&[7; 101]);
        for (what, answer, tail, expected) in [
            ("too long", &long[..], false, "the file has more than 100 octets"),
            ("an octet a moment", b"HTTP/1.1 200 OK\r\n\r\n", true, "it was not there after 400ms"),
            (
                "a claim of more than there is room for",
                b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n",
                true,
                "more than",
            ),
            ("a head without an end", b"HTTP/1.1 200 OK\r\nX: ", true, "it was not there after 400ms"),
            (
                "somewhere else",
                b"HTTP/1.1 302 Found\r\nLocation: http://169.254.169.254/\r\n\r\n",
                false,
                "the server sends us to",
            ),
            (
                "absent",
                b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n",
                false,
                "the server answers 404",
            ),
            (
                "the same as what, though",
                b"HTTP/1.1 304 Not Modified\r\n\r\n",
                false,
                "the server answers 304",
            ),
            ("another protocol", b"SSH-2.0-OpenSSH_9.2\r\n", false, "no proper HTTP"),
            ("half a file", b"HTTP/1.1 200 OK\r\nContent-Length: 50\r\n\r\nabc", false, "no proper HTTP"),
            ("nothing", b"", false, "no proper HTTP"),
        ] {
            let error = get(answer, tail, &none).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{what}: {error}");
        }
        let nobody = Address::parse("http://127.0.0.1:1/x").unwrap();
        assert!(matches!(fetch(&nobody, &none, LIMITS).await, Err(FetchError::Io(_))));
    }
}
