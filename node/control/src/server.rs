//! The control server: a unix socket that root and the socket's group may use.
//!
//! A request is one line of bounded length. A malformed request gets an error reply, and an overlong line closes the
//! connection. Connections beyond the limit also get an error. A disconnect cancels a read. A change that has started
//! continues, since its proposal may already be in the log, but no longer counts as a connection.

use std::any::Any;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use crypto::Secret;
use node_api::error::{StartError, UserError};
use node_api::output::agreeing;
use node_observe::systemd;
use raft_base::blocking::run_blocking;
use raft_state::BACKUP_LEN_MAX;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Interest};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::backend::{Backend, ControlResult};
use super::wire::{
    HexSecret, REQUEST_LEN_MAX, RESTORE_PART_LEN, ReplyBody, RequestLine, VERSION, success_line,
};
use crate::accept::accept;
use crate::{Audit, Call, Caller, Handle, Request, Response, call, limits};

/// Maximum number of concurrent connections, including those that follow events.
const CONNECTIONS_MAX: usize = 64;
/// A connection that sends no request for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection whose reply cannot be written within this time is closed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a client that has ended its input is checked for having closed the connection.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Server {
    listener: UnixListener,
    path: PathBuf,
}

impl Server {
    /// Binds the socket. Replaces a stale socket file, but fails if a daemon is listening on it.
    pub fn bind(path: &Path) -> Result<Server, StartError> {
        let fail = |source| StartError::file(path, "create the control socket", source);
        ensure_not_running(path)?;
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)
                .map_err(|source| StartError::file(parent, "create the directory", source))?;
        }
        // Bind under a temporary name, so that no client can connect before the mode is set.
        let fresh = path.with_extension(format!("{}.new", std::process::id()));
        remove(&fresh).map_err(fail)?;
        let listener = UnixListener::bind(&fresh).map_err(fail)?;
        fs::set_permissions(&fresh, fs::Permissions::from_mode(0o660)).map_err(fail)?;
        fs::rename(&fresh, path).map_err(fail)?;
        Ok(Server { listener, path: path.to_owned() })
    }

    /// Serves until the future is dropped. Notifies systemd of readiness, since the node now accepts commands.
    pub async fn serve(self, backend: Arc<dyn Backend>) {
        systemd::notify("READY=1");
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let (stream, _) = accept("control socket", || self.listener.accept()).await;
            let backend = backend.clone();
            match permits.clone().try_acquire_owned() {
                Ok(permit) => {
                    raft_base::task::spawn(async move { serve_connection(stream, &*backend, permit).await });
                }
                Err(_) => {
                    // Not in a task, so that refused connections cannot pile up. One line fits a new socket's buffer.
                    let user_error =
                        UserError::failed(format!("more than {CONNECTIONS_MAX} concurrent commands"))
                            .hint("stop some `pontoon events -f` processes and retry");
                    let (_, mut write) = stream.into_split();
                    let _ = send(&mut write, ReplyBody::Fault(user_error)).await;
                }
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The socket may already have been removed with its directory.
        let _ = remove(&self.path);
    }
}

/// Fails if a daemon is listening on the socket.
pub fn ensure_not_running(path: &Path) -> Result<(), StartError> {
    match std::os::unix::net::UnixStream::connect(path) {
        Ok(_) => Err(StartError::AlreadyRunning { socket: path.to_owned() }),
        Err(_) => Ok(()),
    }
}

async fn serve_connection(stream: UnixStream, backend: &dyn Backend, slot: OwnedSemaphorePermit) {
    let Ok(credentials) = stream.peer_cred() else { return };
    let caller = &Caller::Socket { uid: credentials.uid() };
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    let mut backup_parts: Vec<Secret> = Vec::new();
    loop {
        let line = match timeout(IDLE_TIMEOUT, read_line(&mut read)).await {
            Ok(Ok(Some(line))) => line,
            Ok(Err(user_error)) => {
                let _ = send(&mut write, ReplyBody::Fault(user_error)).await;
                return;
            }
            Ok(Ok(None)) | Err(_) => return,
        };
        let done = match parse(&line).and_then(|call| limits::check_room(&call, &slot).map(|()| call)) {
            Ok(Call::Events { follow }) => events(backend, follow, &mut read, &mut write).await,
            Ok(Call::Sas { peer }) => all_sas(backend, peer, &mut write).await,
            Ok(Call::RestorePart { content: HexSecret(part) }) => {
                let len: usize = backup_parts.iter().chain([&part]).map(Secret::len).sum();
                if len > BACKUP_LEN_MAX || backup_parts.len() >= BACKUP_LEN_MAX / RESTORE_PART_LEN {
                    let too_long = UserError::usage(format!("the backup exceeds {BACKUP_LEN_MAX} bytes"));
                    let _ = send(&mut write, ReplyBody::Fault(too_long)).await;
                    return;
                }
                backup_parts.push(part);
                send(&mut write, ReplyBody::Ok(Value::Null)).await
            }
            Ok(call @ Call::Restore) => {
                let content = backup_parts.iter().map(Secret::as_bytes).collect::<Vec<_>>().concat();
                backup_parts.clear();
                let work =
                    Box::pin(async { backend.restore(content.into()).await.map(call::Restore::erase) });
                send_result(&mut write, backend.audited(caller, call.row(), call.audited(), work).await).await
            }
            Ok(call) => {
                let (is_read, reply) = (call.row().audit == Audit::Never, ReplyKind::of(&call));
                let mut work = std::pin::pin!(backend.execute_as(caller, call));
                tokio::select! {
                    answer = &mut work => reply.send(backend, &mut write, answer).await,
                    () = until_closed(&mut read, &write) => {
                        drop(slot);
                        if !is_read {
                            // The reply is lost, but a restart may follow it.
                            let _ = reply.send(backend, &mut write, work.await).await;
                        }
                        return;
                    }
                }
            }
            Err(user_error) => send(&mut write, ReplyBody::Fault(user_error)).await,
        };
        if done.is_err() {
            return;
        }
    }
}

/// What sending the reply to a call involves.
enum ReplyKind {
    Small,
    /// The document may have hundreds of thousands of items.
    Large,
    Leave,
    Recover,
}

impl ReplyKind {
    fn of(call: &Call) -> ReplyKind {
        match call {
            Call::ConfigDiff { .. }
            | Call::ConfigApply { .. }
            | Call::ConfigRollback { .. }
            | Call::Access { .. }
            | Call::Attempts { .. }
            | Call::SasPage { .. } => ReplyKind::Large,
            Call::Leave { .. } => ReplyKind::Leave,
            Call::Recover { .. } => ReplyKind::Recover,
            _ => ReplyKind::Small,
        }
    }

    /// Restarts the daemon only after the reply, because the restart closes the connection.
    async fn send(
        self,
        backend: &dyn Backend,
        write: &mut OwnedWriteHalf,
        answer: ControlResult<Response>,
    ) -> io::Result<()> {
        let left = answer.as_ref().ok().and_then(|it| (&**it as &dyn Any).downcast_ref::<node_api::Left>());
        let has_left = left.is_some_and(|left| left.cluster.is_some());
        let is_done = answer.is_ok();
        let sent = match self {
            ReplyKind::Large => send_octets(write, &run_blocking(move || reply_line(answer)).await?).await,
            _ => send_result(write, answer).await,
        };
        match self {
            ReplyKind::Leave if has_left => backend.restart_after_leave(),
            ReplyKind::Recover if is_done => backend.restart_after_recover(),
            _ => {}
        }
        sent
    }
}

/// Rejects calls that need a connection when they are dispatched without one. `serve_connection` or `https` executes them.
macro_rules! connection_only {
    ($($request:ty),+) => {$(
        impl<B: Backend> Handle<$request> for B {
            async fn handle(&self, _: $request) -> ControlResult<<$request as Request>::Response> {
                Err(UserError::usage("this call is not available on this kind of connection"))
            }
        }
    )+};
}
connection_only!(call::Events, call::Sas, call::RestorePart, call::Restore, call::Whoami);

/// Reads a line without its newline, or `None` at the end of the stream. It may contain secrets, so it is wiped on
/// drop.
async fn read_line(read: &mut BufReader<OwnedReadHalf>) -> Result<Option<Secret>, UserError> {
    let mut line = Vec::new();
    loop {
        let Ok(chunk) = read.fill_buf().await else { return Ok(None) };
        if chunk.is_empty() {
            return Ok(None);
        }
        let end = chunk.iter().position(|octet| *octet == b'\n');
        let take = end.unwrap_or(chunk.len());
        if line.len() + take > REQUEST_LEN_MAX {
            return Err(UserError::usage(format!("the request exceeds {REQUEST_LEN_MAX} bytes")));
        }
        line.extend_from_slice(&chunk[..take]);
        read.consume(take + usize::from(end.is_some()));
        if end.is_some() {
            return Ok(Some(Secret::from(line)));
        }
    }
}

fn parse(line: &Secret) -> Result<Call, UserError> {
    #[derive(serde::Deserialize)]
    struct Envelope {
        v: u32,
    }
    limits::check_items(line.as_bytes())?;
    let envelope: Envelope = serde_json::from_slice(line.as_bytes()).map_err(|error| {
        UserError::usage("the request is not a JSON object with a version").why(without_values(&error))
    })?;
    if envelope.v != VERSION {
        return Err(UserError::usage(format!(
            "the daemon uses version {VERSION} of the control protocol, not {}",
            envelope.v
        ))
        .why("the CLI and the daemon are different releases")
        .hint("systemctl restart pontoon   (to run the installed release)"));
    }
    serde_json::from_slice::<RequestLine>(line.as_bytes())
        .map(|request| request.call)
        .map_err(|error| UserError::usage("invalid request").why(without_values(&error)))
}

/// Describes a JSON error by kind and position, without the input, which may be a secret.
pub(crate) fn without_values(error: &serde_json::Error) -> String {
    let kind = match error.classify() {
        serde_json::error::Category::Syntax => "invalid JSON",
        serde_json::error::Category::Eof => "unexpected end of input",
        serde_json::error::Category::Data => "a field is unknown, missing or of the wrong type",
        serde_json::error::Category::Io => "read error",
    };
    format!("{kind}, at byte {}", error.column())
}

/// Sends all IKE SAs as one reply, with only one page in memory. A failure after the first page closes the connection,
/// so that the client cannot take a part for the whole.
async fn all_sas(backend: &dyn Backend, peer: Option<String>, write: &mut OwnedWriteHalf) -> io::Result<()> {
    let page_at = |first_segment| backend.call(call::SasPage { peer: peer.clone(), first_segment });
    let mut page = match page_at(0).await {
        Ok(page) => page,
        Err(user_error) => return send(write, ReplyBody::Fault(user_error)).await,
    };
    let (mut text, mut separator) = (format!(r#"{{"v":{VERSION},"ok":{{"sas":["#).into_bytes(), "");
    loop {
        for sa in &page.sas {
            text.extend_from_slice(std::mem::replace(&mut separator, ",").as_bytes());
            serde_json::to_writer(&mut text, sa)?;
        }
        let Some(next) = page.next else { break };
        send_octets(write, &std::mem::take(&mut text)).await?;
        page = page_at(next).await.map_err(|user_error| io::Error::other(user_error.to_string()))?;
    }
    text.extend_from_slice(b"]}}\n");
    send_octets(write, &text).await
}

/// Sends past events and, with `follow`, new ones until either side disconnects.
async fn events(
    backend: &dyn Backend,
    follow: bool,
    read: &mut BufReader<OwnedReadHalf>,
    write: &mut OwnedWriteHalf,
) -> io::Result<()> {
    let mut follower = backend.observe().events().follow();
    for stamped in std::mem::take(&mut follower.past) {
        send(write, ReplyBody::Event(stamped.to_json())).await?;
    }
    if !follow {
        return send(write, ReplyBody::Ok(Value::Null)).await;
    }
    loop {
        let next = tokio::select! {
            next = follower.next() => next,
            () = until_closed(read, write) => return Err(io::ErrorKind::BrokenPipe.into()),
        };
        match next {
            Some(Ok(stamped)) => send(write, ReplyBody::Event(stamped.to_json())).await?,
            Some(Err(lost)) => {
                let user_error = UserError::failed(format!(
                    "{} lost because the reader was too slow",
                    agreeing(lost, "event was", "events were")
                ));
                return send(write, ReplyBody::Fault(user_error)).await;
            }
            None => return send(write, ReplyBody::Ok(Value::Null)).await,
        }
    }
}

/// Returns when the client has closed the connection. One that has only ended its input, or has sent its next request, still reads.
async fn until_closed(read: &mut BufReader<OwnedReadHalf>, write: &OwnedWriteHalf) {
    let _ = read.fill_buf().await;
    while write.ready(Interest::WRITABLE).await.is_ok_and(|it| !it.is_write_closed()) {
        tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
    }
}

async fn send_result(write: &mut OwnedWriteHalf, answer: ControlResult<Response>) -> io::Result<()> {
    send_octets(write, &reply_line(answer)).await
}

fn reply_line(answer: ControlResult<Response>) -> Vec<u8> {
    let failed = |error| UserError::failed("cannot serialize the reply").why(error);
    let line = answer.and_then(|response| success_line(&response).map_err(failed));
    line.unwrap_or_else(|user_error| ReplyBody::Fault(user_error).to_line())
}

async fn send(write: &mut OwnedWriteHalf, body: ReplyBody) -> io::Result<()> {
    send_octets(write, &body.to_line()).await
}

async fn send_octets(write: &mut OwnedWriteHalf, octets: &[u8]) -> io::Result<()> {
    timeout(WRITE_TIMEOUT, write.write_all(octets))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
