//! Manages the demo cluster: its machines, their files, and calls to the nodes' control sockets.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crypto::rng::{OsRng, Rng};
use node_api as api;
use node_api::Condition;
use node_api::error::{Exit, StartError, UserError};
use node_config::{GatewaySource, Timing};
use node_control::{Client, Request, call};
use serde_json::{Map, Value};
use tokio::process::Command;

use super::client::GATEWAY_ID;
use super::net::{INSIDE, INSIDE_DEVICE, NodeAddresses, OUTSIDE_DEVICE, POOL, PREFIX, SERVICE};
use super::part::{self, RESPONSE_TIMEOUT, Subprocess};
use super::protocol::{FromMachine, ToMachine};
use super::sandbox::RUN_DIR;

/// The address of the HTTP server in each node's namespace.
pub const HTTP: &str = "127.0.0.1:9477";
/// The identities that the gateway admits.
const CLIENTS: &str = "*@example.org";

/// Interval between polls of a node's state.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of CLI commands that depend on other nodes: for a leader, a vote or a share of the segments.
const CLI_TIMEOUT: &str = "30s";

#[derive(Debug)]
pub struct Gateway {
    dir: PathBuf,
    psk: String,
    nodes: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    machine: Subprocess,
    node_toml: PathBuf,
    socket: PathBuf,
    /// The node's process ID while it is running.
    pid: Option<u32>,
}

/// A node's addresses and role in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    pub name: String,
    pub addresses: NodeAddresses,
    pub is_leader: bool,
    pub segments: u32,
}

/// Returns the name of the node with this zero-based index.
pub fn name(index: u8) -> String {
    format!("edge-{}", index + 1)
}

impl Gateway {
    /// Writes the configuration files. The machines must be running, but need no links yet.
    pub fn new(dir: &Path, machines: Vec<Subprocess>, timing: Timing) -> Result<Gateway, UserError> {
        let psk = hex::encode(OsRng.vec(16));
        write(&dir.join("gateway.toml"), &gateway_toml())?;
        write(&dir.join("staff.psk"), &psk)?;
        let mut nodes = Vec::new();
        for (index, machine) in (0u8..).zip(machines) {
            let own = dir.join(machine.name());
            create_dir(&own)?;
            let socket = Path::new(RUN_DIR).join(format!("{}.sock", machine.name()));
            let node_toml = own.join("node.toml");
            write(&node_toml, &node_toml_text(index, &own, &socket, timing))?;
            nodes.push(Node { machine, node_toml, socket, pid: None });
        }
        Ok(Gateway { dir: dir.to_owned(), psk, nodes })
    }

    pub fn machines(&self) -> impl Iterator<Item = &Subprocess> {
        self.nodes.iter().map(|node| &node.machine)
    }

    /// Starts the nodes, forms a cluster and configures it. The links must exist.
    pub async fn form(&mut self) -> Result<(), UserError> {
        for (index, node) in (0u8..).zip(&mut self.nodes) {
            node.machine.send(&ToMachine::Begin { place: index }).await?;
            node.machine.expect(FromMachine::Cabled).await?;
            node.start().await?;
        }
        for node in &self.nodes {
            node.wait_reachable().await?;
        }
        let (first, others) =
            self.nodes.split_first().ok_or_else(|| UserError::failed("the demo has no nodes"))?;
        first.call(call::Init { name: "demo".into() }).await?;
        let to = format!("{}:7400", NodeAddresses::of(0).link);
        for node in others {
            let token = first.run_cli(&["token", "create"]).await?;
            node.run_cli(&["join", &to, "--token", token.trim()]).await?;
        }
        let loaded = GatewaySource::load(&self.dir.join("gateway.toml"))?;
        let source = loaded.source.into();
        first
            .call(call::ConfigApply {
                source,
                comment: None,
                if_revision: None,
                exact: false,
                is_file: false,
            })
            .await?;
        self.wait_ready().await
    }

    /// Returns the client's pre-shared key.
    pub fn psk(&self) -> &str {
        &self.psk
    }

    /// Waits until all running nodes are ready and every segment has a running owner.
    pub async fn wait_ready(&self) -> Result<(), UserError> {
        for node in self.alive() {
            node.wait_reachable().await?;
            let timeout_ms = RESPONSE_TIMEOUT.as_millis() as u64;
            node.call(call::Wait { condition: Condition::Ready, timeout_ms }).await?;
        }
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let segments = self.any()?.call(call::Segments).await?.segments;
            let alive = |owner: &String| self.alive().any(|node| node.name() == owner);
            if segments.iter().all(|row| row.owner.as_ref().is_some_and(alive)) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(UserError::timed_out("some segments have no owner"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn node_infos(&self) -> Result<Vec<NodeInfo>, UserError> {
        let status = self.any()?.call(call::Status).await?;
        let of = |(index, node): (u8, &Node)| NodeInfo {
            name: node.name().to_owned(),
            addresses: NodeAddresses::of(index),
            is_leader: status.leader.as_deref() == Some(node.name()),
            segments: status.nodes.iter().find(|it| it.name == node.name()).map_or(0, |it| it.segments),
        };
        Ok((0u8..).zip(&self.nodes).map(of).collect())
    }

    pub async fn leader(&self) -> Result<String, UserError> {
        let status = self.any()?.call(call::Status).await?;
        status.leader.ok_or_else(|| UserError::no_quorum("the cluster has no leader"))
    }

    pub async fn sas(&self) -> Result<Vec<api::IkeSa>, UserError> {
        self.any()?.call(call::Sas { peer: None }).await.map(|document| document.sas)
    }

    /// Returns the name of the node that owns the only tunnel.
    pub async fn owner(&self) -> Result<String, UserError> {
        let owner = self.sas().await?.into_iter().find_map(|sa| sa.owner);
        owner.ok_or_else(|| UserError::failed("the tunnel has no owner"))
    }

    /// Returns the name, applied index and state digest of each running node, after waiting for the applied indices to
    /// match.
    pub async fn digests(&self) -> Result<Vec<(String, u64, String)>, UserError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let mut reported = Vec::new();
            for node in self.alive() {
                let status = node.call(call::Status).await?;
                let own = status.nodes.into_iter().find(|other| other.name == node.name());
                let state = own.and_then(|own| Some((own.applied?, own.digest?)));
                reported.extend(state.map(|(applied, digest)| (node.name().to_owned(), applied, digest)));
            }
            let equal = reported.windows(2).all(|pair| pair[0].1 == pair[1].1);
            if equal && reported.len() == self.alive().count() || Instant::now() >= deadline {
                return Ok(reported);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the last handover to node `name` that had one of these causes.
    pub async fn handover(
        &self,
        name: &str,
        causes: &'static [&'static str],
    ) -> Result<Option<Handover>, UserError> {
        let socket = self.node(name)?.socket.clone();
        let events = blocking(move || {
            let mut events = Vec::new();
            Client::connect(&socket)?.events(false, RESPONSE_TIMEOUT, |event| {
                events.push(event);
                Ok(std::ops::ControlFlow::Continue(()))
            })?;
            Ok(events)
        });
        Ok(events.await?.iter().rev().find_map(|event| Handover::from_event(event, causes)))
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub async fn kill(&mut self, name: &str) -> Result<(), UserError> {
        let node = self.node_mut(name)?;
        node.machine.send(&ToMachine::Kill).await?;
        node.machine.expect(FromMachine::Ended).await?;
        node.pid = None;
        Ok(())
    }

    /// Restarts a node from its existing data directory.
    pub async fn restart(&mut self, name: &str) -> Result<(), UserError> {
        self.node_mut(name)?.start().await
    }

    /// Runs `pontoon drain` for a node and waits for it to finish.
    pub async fn drain(&self, name: &str) -> Result<(), UserError> {
        self.any()?.run_cli(&["drain", name]).await.map(drop)
    }

    /// Returns the name and process ID of each running node.
    pub fn pids(&self) -> Vec<(String, u32)> {
        self.nodes.iter().filter_map(|node| Some((node.name().to_owned(), node.pid?))).collect()
    }

    /// Waits for a node to exit, as when the user kills it, and returns its name. Cancel safe.
    pub async fn next_exit(&mut self) -> Result<String, UserError> {
        let waiting = self.nodes.iter_mut().map(|node| {
            Box::pin(async {
                loop {
                    if let Ok(FromMachine::Ended) = node.machine.recv_without_timeout().await? {
                        node.pid = None;
                        return Ok::<String, UserError>(node.name().to_owned());
                    }
                }
            })
        });
        futures_util::future::select_all(waiting).await.0
    }

    /// Stops all machines and waits for them to exit.
    pub async fn stop(self) {
        futures_util::future::join_all(self.nodes.into_iter().map(|node| node.machine.stop())).await;
    }

    fn alive(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.pid.is_some())
    }

    fn any(&self) -> Result<&Node, UserError> {
        self.alive().next().ok_or_else(|| UserError::failed("no node is running"))
    }

    fn node(&self, name: &str) -> Result<&Node, UserError> {
        let found = self.nodes.iter().find(|node| node.name() == name);
        found.ok_or_else(|| UserError::failed(format!("there is no node {name}")))
    }

    fn node_mut(&mut self, name: &str) -> Result<&mut Node, UserError> {
        let found = self.nodes.iter_mut().find(|node| node.name() == name);
        found.ok_or_else(|| UserError::failed(format!("there is no node {name}")))
    }
}

impl Node {
    fn name(&self) -> &str {
        self.machine.name()
    }

    async fn start(&mut self) -> Result<(), UserError> {
        self.machine.send(&ToMachine::Start { node_toml: self.node_toml.clone() }).await?;
        match self.machine.recv().await? {
            FromMachine::Started { pid } => self.pid = Some(pid),
            _ => return Err(self.machine.unexpected_report()),
        }
        Ok(())
    }

    /// Waits until the control socket responds.
    async fn wait_reachable(&self) -> Result<(), UserError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            match self.call(call::Status).await {
                Ok(_) => return Ok(()),
                Err(error) if error.exit != Exit::Unreachable => return Err(error),
                Err(error) if Instant::now() >= deadline => return Err(self.with_log_tail(error)),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn call<R: Request>(&self, call: R) -> Result<R::Response, UserError> {
        let socket = self.socket.clone();
        blocking(move || Client::connect(&socket)?.call(call, RESPONSE_TIMEOUT)).await
    }

    /// Runs a `pontoon` command against this node and returns its stdout.
    async fn run_cli(&self, arguments: &[&str]) -> Result<String, UserError> {
        let shown = || format!("`pontoon {}` failed on {}", arguments[0], self.name());
        let mut command = Command::new("/proc/self/exe");
        command.arg("--socket").arg(&self.socket).args(["--timeout", CLI_TIMEOUT]).args(arguments);
        let output = command.kill_on_drop(true).output().await;
        let output = output.map_err(|error| UserError::failed(shown()).why(error))?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => {
                let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
                Err(self.with_log_tail(UserError::failed(shown()).why(why)))
            }
        }
    }

    /// Appends the tail of the node's log, if any, to the error.
    fn with_log_tail(&self, error: UserError) -> UserError {
        let dir = self.node_toml.parent().unwrap_or(Path::new("/"));
        match part::log_tail("node", dir) {
            log if log.is_empty() => error,
            log => {
                let why = error.why.clone().unwrap_or_default();
                error.why(format!("{why}\n{log}"))
            }
        }
    }
}

/// The segment count and timings of a node's `handover` event.
#[derive(Clone, Copy, Debug, PartialEq, serde::Deserialize)]
pub struct Handover {
    pub segments: u64,
    pub detect_ms: f64,
    pub commit_ms: f64,
    pub resume_ms: f64,
}

impl Handover {
    /// Returns `None` for other events and causes.
    fn from_event(event: &Map<String, Value>, causes: &[&str]) -> Option<Handover> {
        let word = |key: &str| event.get(key).and_then(Value::as_str);
        if word("kind") != Some("handover") || !causes.contains(&word("cause")?) {
            return None;
        }
        serde_json::from_value(Value::Object(event.clone())).ok()
    }
}

/// Runs `work` on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, UserError> + Send + 'static,
) -> Result<T, UserError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(UserError::failed("a call to a node was aborted").why(error)))
}

pub fn create_dir(dir: &Path) -> Result<(), UserError> {
    let created = fs::DirBuilder::new().mode(0o700).create(dir);
    created.map_err(|error| StartError::file(dir, "create the directory", error).user_error())
}

/// Creates a file that only its owner can read, because one of the files holds the pre-shared key.
fn write(path: &Path, text: &str) -> Result<(), UserError> {
    let file = fs::File::options().write(true).create_new(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| StartError::file(path, "write", error).user_error())
}

fn node_toml_text(index: u8, dir: &Path, socket: &Path, timing: Timing) -> String {
    // A JSON string is also a valid TOML string, so JSON escaping can quote the path.
    let quoted = |path: &Path| Value::String(path.to_string_lossy().into_owned());
    let (data_dir, socket) = (quoted(&dir.join("data")), quoted(socket));
    let (name, link) = (name(index), NodeAddresses::of(index).link);
    let profile = timing.raft.profile;
    format!(
        r#"name      = "{name}"
advertise = "{link}:7400"
data_dir  = {data_dir}

[control]
socket = {socket}
http   = "{HTTP}"

[outside]
device   = "{OUTSIDE_DEVICE}"
address  = ["{SERVICE}/{PREFIX}"]
steering = "announce"

[inside]
device   = "{INSIDE_DEVICE}"
address  = ["{INSIDE}/{PREFIX}"]
steering = "announce"
tun      = "pontoon0"

[timing]
profile = "{profile}"
"#
    )
}

fn gateway_toml() -> String {
    let (address, prefix) = super::net::NET;
    format!(
        r#"version = 1

[pools.staff]
addresses = "{POOL}"

[connections.staff]
local  = {{ id = "{GATEWAY_ID}", auth = "psk" }}
remote = {{ id = "{CLIENTS}", auth = "psk" }}
pool   = "staff"

[connections.staff.children.net]
local_ts = ["{address}/{prefix}"]

[secrets.staff]
ids = ["{CLIENTS}"]
psk = {{ file = "staff.psk" }}
"#
    )
}

#[cfg(test)]
mod tests {
    use node_config::NodeConfig;
    use serde_json::json;

    use super::*;

    #[test]
    fn generated_config_files_are_valid() {
        for name in ["plain", "with \"quotes\" and \\"] {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path().join(name);
            fs::create_dir(&dir).unwrap();
            let text = node_toml_text(2, &dir, &dir.join("edge-3.sock"), Timing::LAN);
            let (config, report) = NodeConfig::parse("node.toml", &text, &dir);
            assert!(report.diagnostics.is_empty(), "{}", report.render(false));
            let config = config.unwrap();
            assert_eq!((config.name.as_str(), config.data_dir), ("edge-3", dir.join("data")));
            write(&dir.join("gateway.toml"), &gateway_toml()).unwrap();
            write(&dir.join("staff.psk"), "0123456789abcdef").unwrap();
            let loaded = GatewaySource::load(&dir.join("gateway.toml")).unwrap();
            assert!(loaded.report.diagnostics.is_empty(), "{}", loaded.report.render(false));
        }
    }

    #[test]
    fn handover_is_selected_by_cause() {
        let event = |cause: &str, kind: &str| {
            let value = json!({"kind": kind, "cause": cause, "segments": 86, "detect_ms": 51.0, "commit_ms": 3.0, "resume_ms": 1.5});
            Handover::from_event(value.as_object().unwrap(), &["failure"])
        };
        let expected = Handover { segments: 86, detect_ms: 51.0, commit_ms: 3.0, resume_ms: 1.5 };
        assert_eq!(event("failure", "handover"), Some(expected));
        assert_eq!(event("join", "handover"), None);
        assert_eq!(event("failure", "raft"), None);
    }
}
