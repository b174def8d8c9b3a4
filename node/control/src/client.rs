//! The CLI's side of the control API. Blocking, because the CLI makes one call at a time.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use node_api::Sas;
use node_api::error::{Exit, UserError};
use node_config::node_toml::{CONTROL_SOCKET, DEFAULT_PATH};
use serde_json::{Map, Value};

use super::wire::{REPLY_LEN_MAX, Reply, ReplyBody, RequestLine, SasPage, VERSION};
use crate::https::Remote;
use crate::{Call, Request, call};

#[derive(Debug)]
pub struct Client(Transport);

#[derive(Debug)]
enum Transport {
    Socket(Socket),
    Https(Arc<Remote>),
}

#[derive(Debug)]
struct Socket {
    stream: BufReader<UnixStream>,
    path: PathBuf,
}

impl Client {
    /// Connects to the daemon. The error explains how to start it.
    pub fn connect(path: &Path) -> Result<Client, UserError> {
        match UnixStream::connect(path) {
            Ok(stream) => Ok(Client(Transport::Socket(Socket {
                stream: BufReader::new(stream),
                path: path.to_owned(),
            }))),
            Err(error) => Err(unreachable_error(path, &error)),
        }
    }

    /// Uses the HTTPS API, which has all calls but those of `Privilege::Local`.
    pub fn remote(remote: Arc<Remote>) -> Client {
        Client(Transport::Https(remote))
    }

    /// Sends a request and waits up to `limit` for the reply.
    pub fn call<R: Request>(&mut self, request: R, limit: Duration) -> Result<R::Response, UserError> {
        let line = self.exchange(request.into(), limit)?;
        match R::parse_reply(&line) {
            Ok(response) => Ok(response),
            Err(_) => R::parse_reply(&require_success(&line)?).map_err(|error| decode_error(&error)),
        }
    }

    /// Passes the IKE SAs to `each`, page by page, and waits up to `limit` for each page. Every page has its own
    /// connection, because `each` may block for longer than the daemon keeps an idle one.
    pub fn sas(
        connect: impl Fn() -> Result<Client, UserError>,
        peer: Option<String>,
        limit: Duration,
        mut each: impl FnMut(Sas) -> Result<(), UserError>,
    ) -> Result<(), UserError> {
        let mut next = Some(0);
        while let Some(first_segment) = next {
            let mut client = connect()?;
            let SasPage { sas, next: following } =
                match client.call(call::SasPage { peer: peer.clone(), first_segment }, limit) {
                    // A daemon of an older release does not know the call.
                    Err(error) if error.exit == Exit::Usage && first_segment == 0 => {
                        return each(client.call(call::Sas { peer }, limit)?);
                    }
                    page => page?,
                };
            each(Sas { sas })?;
            next = following;
        }
        Ok(())
    }

    /// Passes every event to `each`, until it breaks or the daemon ends the stream.
    pub fn events(
        &mut self,
        follow: bool,
        limit: Duration,
        mut each: impl FnMut(Map<String, Value>) -> Result<ControlFlow<()>, UserError>,
    ) -> Result<(), UserError> {
        let deadline = (!follow).then(|| Instant::now() + limit);
        let Transport::Socket(socket) = &mut self.0 else {
            return Err(UserError::usage("only the control socket streams events"));
        };
        socket.send(Call::Events { follow })?;
        loop {
            let line = socket.receive(deadline)?;
            match decode(&line)? {
                ReplyBody::Event(event) => {
                    if each(event)?.is_break() {
                        return Ok(());
                    }
                }
                ReplyBody::Fault(user_error) => return Err(user_error),
                ReplyBody::Ok(_) => return Ok(()),
            }
        }
    }

    /// Returns the line of the reply.
    fn exchange(&mut self, call: Call, limit: Duration) -> Result<Vec<u8>, UserError> {
        let deadline = Instant::now() + limit;
        match &mut self.0 {
            Transport::Socket(socket) => socket.send(call).and_then(|()| socket.receive(Some(deadline))),
            Transport::Https(remote) => remote.call(&call, limit),
        }
    }
}

impl Socket {
    fn send(&mut self, call: Call) -> Result<(), UserError> {
        let line = serde_json::to_vec(&RequestLine { v: VERSION, call });
        let mut line = line.map_err(|error| UserError::failed("cannot serialize the request").why(error))?;
        line.push(b'\n');
        // The request may contain configuration secrets.
        let line = Secret::from(line);
        match self.stream.get_mut().write_all(line.as_bytes()) {
            // The daemon may have replied with a refusal before it closed the connection.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written.map_err(|error| self.connection_error(&error)),
        }
    }

    fn receive(&mut self, deadline: Option<Instant>) -> Result<Vec<u8>, UserError> {
        let mut line = Vec::new();
        loop {
            let left = match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) => return Err(timeout_error()),
                left => left,
            };
            self.stream.get_ref().set_read_timeout(left).map_err(|error| self.connection_error(&error))?;
            let room = (REPLY_LEN_MAX - line.len()) as u64;
            match (&mut self.stream).take(room).read_until(b'\n', &mut line) {
                Ok(0) if room == 0 => return Err(UserError::failed("the daemon's reply is too long")),
                Ok(0) => return Err(self.connection_error(&io::ErrorKind::UnexpectedEof.into())),
                Ok(_) if line.last() == Some(&b'\n') => return Ok(line),
                Ok(_) => {}
                // Bytes received before the timeout are already in `line`.
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                }
                Err(error) => return Err(self.connection_error(&error)),
            }
        }
    }

    fn connection_error(&self, error: &io::Error) -> UserError {
        let user_error = UserError::new(
            Exit::Unreachable,
            format!("the daemon on {} closed the connection", self.path.display()),
        );
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe => {
                user_error.why("it stopped while handling the request")
            }
            _ => user_error.why(error),
        }
        .hint("journalctl -u pontoon -n 20")
    }
}

/// Returns the error that a reply reports, or else the reply without the fields that a later release has added.
fn require_success(line: &[u8]) -> Result<Vec<u8>, UserError> {
    match decode(line)? {
        success @ ReplyBody::Ok(_) => Ok(success.to_line()),
        ReplyBody::Fault(user_error) => Err(user_error),
        ReplyBody::Event(_) => Err(UserError::failed("the daemon sent an unexpected event")),
    }
}

fn decode(line: &[u8]) -> Result<ReplyBody, UserError> {
    let reply: Reply = serde_json::from_slice(line).map_err(|error| decode_error(&error))?;
    Ok(reply.body)
}

fn decode_error(error: &serde_json::Error) -> UserError {
    UserError::failed("cannot parse the daemon's reply")
        .why(format!("the CLI and the daemon may be different releases ({error})"))
        .hint("systemctl restart pontoon   (to run the installed release)")
}

/// Returns whether the daemon does not know the call or an argument. All releases have these texts.
pub fn is_unknown_request(error: &UserError) -> bool {
    error.what == "invalid request" || error.what.starts_with("invalid arguments for ")
}

pub fn timeout_error() -> UserError {
    UserError::timed_out("the daemon did not reply in time")
        .why("the command may still take effect")
        .hint("pontoon status")
        .hint("a longer --timeout")
}

fn unreachable_error(path: &Path, error: &io::Error) -> UserError {
    let user_error = |why: &str| {
        UserError::new(Exit::Unreachable, format!("cannot reach pontoon on {}: {why}", path.display()))
    };
    // The service cannot start without its file.
    let needs_setup =
        path == Path::new(CONTROL_SOCKET) && Path::new(DEFAULT_PATH).try_exists().is_ok_and(|it| !it);
    let start = if needs_setup {
        "sudo pontoon setup   (this host has no node.toml yet)"
    } else {
        "sudo systemctl start pontoon"
    };
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => user_error("not running")
            .hint(start)
            .hint("pontoon run --config node.toml")
            .hint("set --socket or PONTOON_SOCKET if the daemon uses another socket"),
        io::ErrorKind::PermissionDenied => user_error("permission denied")
            .why("only root and the socket's group have access")
            .hint("sudo pontoon …"),
        _ => user_error(&error.to_string()),
    }
}
