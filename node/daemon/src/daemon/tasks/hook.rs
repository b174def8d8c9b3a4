//! Runs the programs that `outside.hook` and `inside.hook` name, which ask a provider to move the service addresses to
//! the node that has become the holder.

use std::convert::Infallible;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use node_config::NodeConfig;
use node_observe::{HealthCode, Observe};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The longest run of a hook, and the longest delay before the next attempt.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The delay after the first failure. It doubles with each further one.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A failure is reported with this many bytes from the end of the hook's stderr.
const STDERR_MAX: usize = 400;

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
        if let Some(pipe) = group.0.stderr.take() {
            read_tail(pipe, stderr).await?;
        }
        group.0.wait().await
    }
}

/// Runs the hooks whenever this node becomes the holder, and kills them when it no longer is.
pub async fn run(
    mut hooks: Vec<Hook>,
    mut is_holder: watch::Receiver<bool>,
    observe: &Observe,
) -> Infallible {
    while !hooks.is_empty() && is_holder.wait_for(|it| *it).await.is_ok() {
        let claim = async {
            until_success(&mut hooks, observe).await;
            // The provider may have carried out a request of the previous holder after this node's.
            sleep(TIMEOUT).await;
            until_success(&mut hooks, observe).await;
            std::future::pending().await
        };
        tokio::select! {
            () = claim => {}
            _ = is_holder.changed() => observe.clear(HealthCode::HookFailed),
        }
    }
    std::future::pending().await
}

async fn until_success(hooks: &mut [Hook], observe: &Observe) {
    let mut delay = RETRY_DELAY;
    loop {
        let results = join_all(hooks.iter_mut().map(|hook| hook.attempt(TIMEOUT))).await;
        let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
        observe.check(HealthCode::HookFailed, !failures.is_empty(), || failures.join("; "));
        if failures.is_empty() {
            return tracing::info!("the hooks have moved the service addresses to this node");
        }
        sleep(delay).await;
        delay = TIMEOUT.min(delay * 2);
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
    async fn cancelled_hook_leaves_no_child_process() {
        let mut command = shell("sleep 600 & echo; wait").command;
        let mut group = ProcessGroup(command.stdout(Stdio::piped()).process_group(0).spawn().unwrap());
        let mut pipe = group.0.stdout.take().unwrap();
        pipe.read_u8().await.unwrap();
        drop(group);
        assert_eq!(timeout(TIMEOUT, pipe.read(&mut [0])).await.unwrap().unwrap(), 0);
    }
}
