//! The process that runs the hooks for the confined daemon, and the daemon's connection to it.
//!
//! The programs, their arguments and their environment are fixed when it starts. A request is one byte, which kills any
//! running hook. Unless it is `STOP`, the runner then runs all hooks once, and responds with a line that has the byte's
//! value, a space and the failures.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use node_config::NodeConfig;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// The longest run of a hook, and the longest delay before the next attempt.
pub const TIMEOUT: Duration = Duration::from_secs(30);

const STOP: u8 = 0;

/// The time for reading the rest of the stderr of a hook that has exited.
const STDERR_GRACE: Duration = Duration::from_millis(100);
/// A failure is reported with this many bytes from the end of the hook's stderr.
const STDERR_MAX: usize = 400;

/// The daemon's connection to the runner.
#[derive(Debug)]
pub struct HookRunner {
    requests: UnixStream,
    responses: Lines<BufReader<tokio::net::UnixStream>>,
    /// Distinguishes the response to the latest request from that to a cancelled one.
    request: u8,
}

impl HookRunner {
    /// Connects to the runner that `confine` has started. Returns `None` if no hook is configured.
    pub fn connect(config: &NodeConfig) -> io::Result<Option<HookRunner>> {
        let connect = || HookRunner::new(io::stdin().as_fd().try_clone_to_owned()?.into());
        (!Hook::all(config).is_empty()).then(connect).transpose()
    }

    fn new(mut requests: UnixStream) -> io::Result<HookRunner> {
        let responses = BufReader::new(asynchronous(requests.try_clone()?)?).lines();
        // Discards responses from before a re-execution, until the socket would block.
        let _ = requests.read_to_end(&mut Vec::new());
        Ok(HookRunner { requests, responses, request: STOP })
    }

    /// Runs all hooks once. The error is a health text. Dropping the future kills them.
    pub async fn attempt(&mut self) -> Result<(), String> {
        const ENDED: &str = "the process hook-runner has ended: restart the daemon";
        self.request = self.request % u8::MAX + 1;
        self.requests.write_all(&[self.request]).map_err(|_| ENDED)?;
        let _stop = StopOnDrop(&self.requests);
        while let Ok(Some(line)) = self.responses.next_line().await {
            if let Some(failures) = line.strip_prefix(&format!("{} ", self.request)) {
                return if failures.is_empty() { Ok(()) } else { Err(failures.into()) };
            }
        }
        Err(ENDED.into())
    }
}

struct StopOnDrop<'a>(&'a UnixStream);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        // The next attempt reports a runner that has ended.
        let _ = self.0.write_all(&[STOP]);
    }
}

/// The runner's main function. Returns when the daemon has exited.
pub fn serve(hooks: Vec<Hook>, socket: UnixStream) -> io::Result<()> {
    rustix::thread::set_name(c"hook-runner")?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        // systemd and terminals signal all processes, but the daemon may need the runner until it has stopped.
        let _ignored = [
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::hangup())?,
        ];
        respond(hooks, socket).await
    })
}

async fn respond(mut hooks: Vec<Hook>, socket: UnixStream) -> io::Result<()> {
    let (mut socket, mut request) = (asynchronous(socket)?, STOP);
    loop {
        request = tokio::select! {
            biased;
            next = socket.read_u8() => next?,
            results = join_all(hooks.iter_mut().map(|hook| hook.attempt(TIMEOUT))), if request != STOP => {
                let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
                socket.write_all(format!("{request} {}\n", failures.join("; ")).as_bytes()).await?;
                STOP
            }
        };
    }
}

fn asynchronous(socket: UnixStream) -> io::Result<tokio::net::UnixStream> {
    socket.set_nonblocking(true).and_then(|()| tokio::net::UnixStream::from_std(socket))
}

/// The hook of one side.
#[derive(Debug)]
pub struct Hook {
    side: &'static str,
    command: Command,
}

impl Hook {
    /// Returns the hooks that are configured.
    pub fn all(config: &NodeConfig) -> Vec<Hook> {
        let sides =
            config.interfaces.iter().flat_map(|it| [("outside", &it.outside), ("inside", &it.inside)]);
        let hooks = sides.filter_map(|(side, link)| {
            let mut command = Command::new(link.hook.as_ref()?);
            command
                .args(link.addresses.iter().map(|address| address.ip.to_string()))
                .env("PONTOON_NODE", &config.name)
                .env("PONTOON_SIDE", side)
                .env("PONTOON_DEVICE", &link.device)
                .env_remove("NOTIFY_SOCKET");
            Some(Hook { side, command })
        });
        hooks.collect()
    }

    /// Runs the program once. The error is a health text.
    async fn attempt(&mut self, limit: Duration) -> Result<(), String> {
        let mut stderr = Vec::new();
        let outcome = match timeout(limit, self.execute(&mut stderr)).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => format!("ended with {status}"),
            Ok(Err(error)) => format!("cannot run: {error}"),
            Err(_) => format!("did not finish within {limit:?}"),
        };
        let text = format!("{}.hook {} {outcome}", self.side, self.command.as_std().get_program().display());
        Err(match String::from_utf8_lossy(&stderr).trim() {
            "" => text,
            output => format!("{text}: {output:?}"),
        })
    }

    async fn execute(&mut self, stderr: &mut Vec<u8>) -> io::Result<std::process::ExitStatus> {
        let command = self.command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut group = ProcessGroup(command.process_group(0).spawn()?);
        let Some(mut pipe) = group.0.stderr.take() else { return group.0.wait().await };
        let status = tokio::select! {
            read = read_tail(&mut pipe, stderr) => return read.and(group.0.wait().await),
            status = group.0.wait() => status,
        };
        // A process that the hook has left running keeps the pipe open, and must be able to write to it.
        if timeout(STDERR_GRACE, read_tail(&mut pipe, stderr)).await.is_err() {
            raft::task::spawn(async move { read_tail(pipe, &mut Vec::new()).await });
        }
        status
    }
}

async fn read_tail(mut pipe: impl AsyncRead + Unpin, tail: &mut Vec<u8>) -> io::Result<()> {
    tail.reserve(2 * STDERR_MAX);
    while pipe.read_buf(tail).await? > 0 {
        tail.drain(..tail.len().saturating_sub(STDERR_MAX));
    }
    Ok(())
}

/// Kills an unfinished hook with its child processes, which could otherwise take the addresses from the next holder.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // This fails only if the group has ended.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Hook {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Hook { side: "outside", command }
    }

    #[tokio::test]
    async fn failure_names_its_cause() {
        assert_eq!(shell("echo warning >&2").attempt(TIMEOUT).await, Ok(()));
        let text = shell("seq 50000 >&2; exit 3").attempt(TIMEOUT).await.unwrap_err();
        assert!(text.starts_with("outside.hook sh ended with exit status: 3: "), "{text}");
        assert!(text.ends_with(r#"49999\n50000""#) && text.len() < 2 * STDERR_MAX, "{text}");
        let text = shell("sleep 600").attempt(Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(text, "outside.hook sh did not finish within 10ms");
        let mut missing = Hook { side: "inside", command: Command::new("/nonexistent") };
        assert!(missing.attempt(TIMEOUT).await.unwrap_err().contains("cannot run: No such file"));
    }

    #[tokio::test]
    async fn hook_ends_although_its_child_keeps_stderr() {
        // The child ends at its first write after this test has closed the pipe.
        let mut hook = shell("while echo running >&2; do sleep 0.1; done &");
        assert_eq!(hook.attempt(TIMEOUT).await, Ok(()));
    }

    #[tokio::test]
    async fn cancelled_hook_leaves_no_child_process() {
        let mut command = shell("sleep 600 & echo; wait").command;
        let mut group = ProcessGroup(command.stdout(Stdio::piped()).process_group(0).spawn().unwrap());
        let mut pipe = group.0.stdout.take().unwrap();
        pipe.read_u8().await.unwrap();
        drop(group);
        assert_eq!(timeout(TIMEOUT, pipe.read(&mut [0])).await.unwrap().unwrap(), 0);
    }

    #[tokio::test]
    async fn runner_kills_a_cancelled_hook_and_serves_the_next_request() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
        let mut pipe = tokio::net::unix::pipe::OpenOptions::new().open_receiver(&fifo).unwrap();
        let hook = shell(&format!("[ -p {fifo:?} ] || exit 3; exec > {fifo:?}; echo; sleep 600"));
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut runner = HookRunner::new(ours).unwrap();
        let server = tokio::spawn(respond(vec![hook], theirs));
        tokio::select! {
            result = runner.attempt() => panic!("{result:?}"),
            started = pipe.read_u8() => started.unwrap(),
        };
        assert_eq!(timeout(TIMEOUT / 2, pipe.read(&mut [0])).await.unwrap().unwrap(), 0);
        std::fs::remove_file(fifo).unwrap();
        assert!(runner.attempt().await.unwrap_err().ends_with("exit status: 3"));
        server.abort();
        assert!(runner.attempt().await.unwrap_err().contains("hook-runner has ended"));
    }
}
