//! `cargo compose`: three gateways, a client and a web server as containers (`testbed/compose/`).
//!
//! ```text
//!   up          creates whatever is missing: images, containers, cluster, tunnel
//!   download    downloads a file through the tunnel and checks its hash
//!   kill-owner  sends SIGKILL to the gateway that owns the tunnel; `up` restarts it
//!   check       all of that, plus a deleted volume and a kill of all gateways; run by `cargo verify`
//! ```
//!
//! Works with `docker compose` and with docker-compose 1.29.2.

mod check;
mod images;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub use check::check;
pub use images::make_images;
use serde_json::Value;
use testbed_support::ensure;
use testbed_support::eventually;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::{exec, root};

/// The compose project name, which separates these containers, networks and volumes from all others.
const PROJECT: &str = "pontoon-compose";
const EDGES: [&str; 3] = ["edge-1", "edge-2", "edge-3"];
/// Time allowed for the containers to form a cluster.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The local container engine and the tool that reads the compose file.
#[derive(Debug)]
pub struct Compose {
    tool: &'static [&'static str],
    file: PathBuf,
}

/// Builds the base images if they are missing. That takes minutes of downloads and does not need `pontoon`.
pub fn prepare() -> Result {
    Compose::find()?;
    images::make_bases()
}

impl Compose {
    /// Finds the compose tool. Returns a skip with the reason if there is none or no engine responds.
    pub fn find() -> Result<Compose> {
        exec::require("docker")?;
        exec::run(Command::new("docker").args(["version", "--format", "{{.Server.Version}}"]))
            .map_err(|_| Stop::Skipped("no container engine responds".into()))?;
        let tools: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
        let works =
            |tool: &&&[&str]| exec::run(Command::new(tool[0]).args(&tool[1..]).arg("version")).is_ok();
        let tool = tools.iter().find(works).ok_or_else(|| {
            Stop::Skipped("neither `docker compose` nor docker-compose is installed".into())
        })?;
        Ok(Compose { tool, file: root().join("testbed/compose/docker-compose.yml") })
    }

    /// Creates whatever is missing, apart from the images, and waits for the tunnel.
    pub fn up(&self) -> Result {
        self.tool(&["up", "--detach", "--no-build"])?;
        let form = self.container("form")?;
        let code = docker(&["wait", &form])?;
        let log = exec::tail(&self.log("form")?, 8);
        ensure!(code.trim() == "0", "the cluster did not form: {log}");
        self.wait_healthy()?;
        self.wait_tunnel()
    }

    /// Returns whether any container of the project exists, running or not.
    fn exists(&self) -> bool {
        ["form", "client", "server"].into_iter().chain(EDGES).any(|service| self.container(service).is_ok())
    }

    /// Removes all containers, networks and volumes.
    pub fn down(&self) -> Result {
        self.tool(&["down", "--volumes", "--remove-orphans", "--timeout", "30"])
    }

    /// Downloads through the tunnel and returns the client's output.
    pub fn download(&self) -> Result<String> {
        self.exec_in("client", &["sh", "/usr/local/bin/download.sh"])
    }

    /// Kills the gateway that owns the tunnel and returns its name.
    pub fn kill_owner(&self) -> Result<String> {
        let owner = self.sa()?["owner"].as_str().context("the tunnel has no owner")?.to_owned();
        docker(&["kill", "--signal", "KILL", &self.container(&owner)?])?;
        Ok(owner)
    }

    /// Returns the status of any running gateway.
    pub fn status(&self) -> Result<String> {
        self.pontoon(&["status"])
    }

    /// Returns the only tunnel, as a running gateway reports it.
    fn sa(&self) -> Result<Value> {
        let document = self.json("sas")?;
        let sas = document["sas"].as_array().context("no list of SAs")?;
        ensure!(sas.len() == 1, "{} tunnels: {document}", sas.len());
        Ok(sas[0].clone())
    }

    fn json(&self, command: &str) -> Result<Value> {
        let text = self.pontoon(&["-o", "json", command])?;
        serde_json::from_str(&text).context(&text)
    }

    /// Runs a pontoon command in the first running gateway.
    fn pontoon(&self, arguments: &[&str]) -> Result<String> {
        let mut last = Stop::Failed("no gateway is running".into());
        for edge in EDGES {
            let args: Vec<&str> = ["pontoon"].iter().chain(arguments).copied().collect();
            match self.exec_in(edge, &args) {
                Ok(text) => return Ok(text),
                Err(stop) => last = stop,
            }
        }
        Err(last)
    }

    fn wait_healthy(&self) -> Result {
        eventually(TIMEOUT, || {
            for service in EDGES.into_iter().chain(["server"]) {
                let health = self.inspect(service, "{{.State.Health.Status}}")?;
                ensure!(health == "healthy", "{service} is {health}: {}", exec::tail(&self.log(service)?, 5));
            }
            Ok(())
        })
    }

    fn wait_tunnel(&self) -> Result {
        eventually(TIMEOUT, || {
            let sas = self.exec_in("client", &["swanctl", "--list-sas"])?;
            ensure!(
                sas.contains("INSTALLED"),
                "the client has no tunnel: {}",
                exec::tail(&self.log("client")?, 8)
            );
            Ok(())
        })
    }

    fn inspect(&self, service: &str, format: &str) -> Result<String> {
        let container = self.container(service)?;
        Ok(docker(&["inspect", "--format", format, &container])?.trim().to_owned())
    }

    fn exec_in(&self, service: &str, args: &[&str]) -> Result<String> {
        let container = self.container(service)?;
        docker(&[&["exec", &container], args].concat())
    }

    /// Returns the ID of a service's container, running or not. Uses labels, because the two tools name containers
    /// differently.
    fn container(&self, service: &str) -> Result<String> {
        let project = format!("label=com.docker.compose.project={PROJECT}");
        let service_is = format!("label=com.docker.compose.service={service}");
        let ids = docker(&["ps", "--all", "--quiet", "--filter", &project, "--filter", &service_is])?;
        ids.lines().next().map(str::to_owned).context(format!("no container for {service}"))
    }

    fn log(&self, service: &str) -> Result<String> {
        let output = Command::new("docker")
            .args(["logs", "--tail", "40", &self.container(service)?])
            .output()
            .context("docker logs")?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr))
    }

    fn tool(&self, arguments: &[&str]) -> Result {
        let mut command = Command::new(self.tool[0]);
        command.args(&self.tool[1..]).arg("--file").arg(&self.file).args(["--project-name", PROJECT]);
        exec::run(command.args(arguments)).map(drop)
    }
}

fn docker(arguments: &[&str]) -> Result<String> {
    exec::run(Command::new("docker").args(arguments))
}
